//! Pings the other nodes, and keeps a link to each.
//!
//! Pings are pipelined: a ping does not wait for the reply to the previous one. So replies arrive
//! at the same rate from any distance, and a node counts as lost when they stop, not when one of
//! them is slow. The time for connecting does not count as silence.
//!
//! One ping each second has [`Padding`], and so has its reply. If either is lost, TCP holds back
//! all later ones.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesOrdered};
use oncekey_types::NodeId;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};

use crate::{
    liveness::{
        detector::Liveness,
        messages::{Leads, Ping, Pong},
        round_trip::RoundTrip,
    },
    transport::{
        link::{CallError, Link},
        pool::{PeerPool, REDIAL},
        wire::Padding,
    },
};

/// Maximum number of pings to one node that wait for their replies.
const PINGS_MAX: usize = 64;
/// Time between two pings that are padded. Padding all of them would cost twenty times the traffic.
const PAD_EVERY: Duration = Duration::from_secs(1);
/// Extra time for the first reply on a link, because the round trip is not known yet.
const FIRST_REPLY_TIME: Duration = Duration::from_secs(2);
/// Pause between attempts to replace a link through other nodes with a direct one.
const TRY_DIRECT_EVERY: Duration = Duration::from_secs(5);
/// A direct link may connect and then fail, as on a path that loses many packets. Each time a
/// new direct link lasts less than this, [`TRY_DIRECT_EVERY`] is doubled, up to this same limit.
const TRY_DIRECT_EVERY_MAX: Duration = Duration::from_secs(80);

/// Called for each reply to a ping, with the node that replied, the groups that it leads, and the
/// time at which the ping was sent.
pub(crate) type Contact = Arc<dyn Fn(NodeId, &Leads, Instant) + Send + Sync>;

/// Pings all nodes that `pool` knows.
pub(crate) async fn run(pool: Arc<PeerPool>, liveness: Arc<Liveness>, contact: Contact) {
    let mut ticks = pool.ticks.every(liveness.timing.heartbeat());
    let mut pinged = BTreeMap::<NodeId, AbortHandle>::new();
    let mut tasks = JoinSet::new();
    loop {
        ticks.tick().await;
        let others = pool.others();
        liveness.note_members(&others);
        liveness.report();

        // Keep exactly one task for each of the other nodes.
        for (_, task) in pinged.iter().filter(|(node, _)| !others.contains_key(node)) {
            task.abort();
        }
        pinged.retain(|node, _| others.contains_key(node));
        while tasks.try_join_next().is_some() {}
        for node in others.into_keys() {
            pinged.entry(node).or_insert_with(|| {
                let pool = Arc::clone(&pool);
                let liveness = Arc::clone(&liveness);
                tasks.spawn(Pinger { node, pool, liveness, contact: Arc::clone(&contact) }.run())
            });
        }
    }
}

struct Pinger {
    node: NodeId,
    pool: Arc<PeerPool>,
    liveness: Arc<Liveness>,
    contact: Contact,
}

impl Pinger {
    /// Connects to the node and pings it, and connects again whenever the link ends.
    async fn run(self) {
        let mut pause = TRY_DIRECT_EVERY;
        let mut was_relayed = false;
        loop {
            match self.pool.link(self.node).await {
                Ok(link) if link.route.is_empty() => {
                    let opened = Instant::now();
                    self.ping(&link).await;

                    // Back off if this direct link replaced a relayed one and then failed soon.
                    let was_short_lived = opened.elapsed() < TRY_DIRECT_EVERY_MAX;
                    pause = if was_relayed && was_short_lived {
                        (2 * pause).min(TRY_DIRECT_EVERY_MAX)
                    } else {
                        TRY_DIRECT_EVERY
                    };
                    was_relayed = false;
                }
                Ok(link) => {
                    was_relayed = true;
                    self.ping_relayed(&link, pause).await;
                }
                Err(error) => {
                    self.liveness.note_unreachable(self.node, error.to_string());
                    sleep(REDIAL).await;
                }
            }
        }
    }

    /// Pings on a `link` through other nodes until it closes or a direct link replaces it. Tries to
    /// connect directly after each `pause`.
    async fn ping_relayed(&self, link: &Link, pause: Duration) {
        let try_direct = async {
            loop {
                sleep(pause).await;
                self.pool.try_direct(self.node).await;
            }
        };
        tokio::select! {
            biased;
            () = self.ping(link) => {}
            () = try_direct => {}
        }
    }

    /// Pings on `link` until it closes, and closes it if the replies stop.
    async fn ping(&self, link: &Link) {
        let Self { node, pool, liveness, contact } = self;
        let mut ticks = pool.ticks.every(liveness.timing.heartbeat());
        let mut pings = FuturesOrdered::new();
        let mut estimate = None::<RoundTrip>;
        // Ticks are counted instead of time, so that a pause of this process does not look like
        // silence.
        let mut silence = Duration::ZERO;
        let mut padded_at = Instant::now();

        loop {
            tokio::select! {
                biased;
                Some((sent, reply)) = pings.next() => match reply {
                    Ok(Pong { leads, progress, neighbours, fitness, is_in_reserve, .. }) => {
                        let sample = Instant::elapsed(&sent);
                        let round_trip =
                            estimate.map_or(RoundTrip::new(sample), |last| last.with(sample));
                        estimate = Some(round_trip);
                        silence = Duration::ZERO;

                        pool.note_progress(*node, progress);
                        link.note_neighbours(neighbours, round_trip.mean);
                        contact(*node, &leads, sent);
                        liveness.note_disk(*node, is_in_reserve);
                        liveness.note_reply(*node, &link.route, round_trip, leads, fitness);
                    }
                    Err(CallError::Closed) => return,
                    Err(_) => {}
                },
                _ = ticks.tick() => {
                    let extra = estimate.map_or(FIRST_REPLY_TIME, |_| Duration::ZERO);
                    if silence > liveness.peers().link_timeout(*node) + extra {
                        return link.close_silent();
                    }

                    silence += ticks.period();
                    if pings.len() < PINGS_MAX {
                        let sent = Instant::now();
                        let mut ping = Ping(Padding::default());
                        if sent >= padded_at + PAD_EVERY {
                            ping = Ping(Padding::full_packet());
                            padded_at = sent;
                        }
                        pings.push_back(async move { (sent, link.call(ping, Duration::MAX).await) });
                    }
                }
            }
        }
    }
}
