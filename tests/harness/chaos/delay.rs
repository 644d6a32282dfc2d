//! Holds back packets in a queue of a namespace, each for a random time, so they may also be
//! reordered. A rule of iptables sends packets there.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    ops::RangeInclusive,
    os::fd::AsFd as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use nfq::{Message, Queue, Verdict};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Time between two looks at the queue.
const TICK: Duration = Duration::from_millis(1);
/// Packets that may wait; the kernel drops what comes on top.
const WAITING_MAX: u32 = 8192;

/// Holds packets back until this is dropped; those that wait are let through then.
#[derive(Debug)]
pub(super) struct Delay {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Delay {
    /// Begins to hold back what comes into the queue `number` of `namespace`, for one of these
    /// `times`.
    pub(super) fn start(
        namespace: String,
        number: u16,
        times: RangeInclusive<Duration>,
        seed: u64,
    ) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = mpsc::sync_channel(1);
        let stopped = Arc::clone(&stop);
        let thread = thread::Builder::new().name("delay".to_owned()).spawn(move || {
            match open(&namespace, number) {
                Ok(queue) => {
                    let _ = ready.send(Ok(()));
                    hold(queue, &times, SmallRng::seed_from_u64(seed), &stopped);
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        })?;
        is_ready.recv()?.context("packets cannot be held back")?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // It does not panic.
            let _ = thread.join();
        }
    }
}

/// Moves this thread, which must not be used for anything else, into `namespace`.
fn open(namespace: &str, number: u16) -> io::Result<Queue> {
    let file = File::open(namespace)?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
    let mut queue = Queue::open()?;
    queue.bind(number)?;
    queue.set_queue_max_len(number, WAITING_MAX)?;
    queue.set_nonblocking(true);
    Ok(queue)
}

fn hold(mut queue: Queue, times: &RangeInclusive<Duration>, mut rng: SmallRng, stop: &AtomicBool) {
    let mut held: BTreeMap<(Instant, u64), Message> = BTreeMap::new();
    let mut number = 0;
    loop {
        let is_stopped = stop.load(Ordering::Relaxed);
        while let Ok(packet) = queue.recv() {
            number += 1;
            held.insert((Instant::now() + rng.random_range(times.clone()), number), packet);
        }
        let now = Instant::now();
        while let Some(first) = held.first_entry()
            && (is_stopped || first.key().0 <= now)
        {
            let mut packet = first.remove();
            packet.set_verdict(Verdict::Accept);
            // A packet that is lost instead is no worse.
            let _ = queue.verdict(packet);
        }
        if is_stopped {
            return;
        }
        thread::sleep(TICK);
    }
}
