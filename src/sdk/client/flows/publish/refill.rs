//! Refills the pools of one-time prekeys when incoming handshakes have drained them. A background
//! task does this, so that no call waits for an upload.
//!
//! An incoming handshake usually makes this device look up the sender anonymously. A refill request
//! identifies this device. If it followed at once, a node could link the two requests by their
//! timing, and learn who talks to whom. So the task first waits for a random time. A burst of
//! handshakes ends the wait early, because it would otherwise empty the pools, and its lookups
//! concern several senders anyway.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use oncekey_http::{
    Backoff,
    runtime::{spawn, timeout},
};
use tokio::sync::watch;

use super::{Publisher, Rotation, WriteError, pools, publisher::AFTER_FAILURE};
use crate::{flows::ListError, keystore::PreKeysLeft};

const DELAY_MIN: Duration = Duration::from_secs(5);
/// The random part of the delay. It grows while refills fail.
const DELAY: Backoff = Backoff { first: Duration::from_secs(25), ..AFTER_FAILURE };
/// This many handshakes end the delay early. It is also the smallest refill: if fewer keys are
/// missing, they are left to the regular maintenance.
const BURST: u32 = 4;

/// The handle of the background task. It starts the task at the first request, and the task ends
/// when the handle is dropped.
#[derive(Default)]
pub(crate) struct Refiller {
    /// How often a refill has been requested.
    requests: watch::Sender<u64>,
}

impl Refiller {
    /// Requests a refill if the keys that are `left` after a handshake have fallen to a pool's low
    /// watermark.
    pub(crate) fn note(&self, publisher: &Arc<Publisher>, left: PreKeysLeft) {
        let is_low = |count: u32, watermark: u32, target: u32| {
            count <= watermark && target.saturating_sub(count) >= BURST
        };

        let config = &publisher.core.config;
        if is_low(left.x25519, config.pool.watermark, config.pool.target)
            || is_low(left.kem, pools::kem_watermark(&publisher.core), config.one_time_kem_prekeys)
        {
            self.request(publisher);
        }
    }

    pub(crate) fn request(&self, publisher: &Arc<Publisher>) {
        // The channel is closed while it has no receiver, which means that no task is running. The
        // closure holds the channel's lock, so two callers cannot both start a task.
        self.requests.send_modify(|requests| {
            if self.requests.is_closed() {
                drop(spawn(run(Arc::clone(publisher), self.requests.subscribe(), *requests)));
            }
            *requests += 1;
        });
    }
}

/// Runs [`serve`] until the [`Refiller`] is dropped, which also cancels a refill in progress.
async fn run(publisher: Arc<Publisher>, requests: watch::Receiver<u64>, served: u64) {
    let mut owner = requests.clone();
    let dropped = pin!(async { while owner.changed().await.is_ok() {} });
    select(dropped, Box::pin(serve(&publisher, requests, served))).await;
}

/// Refills the pools after each request, and retries with a backoff. `served` counts the requests
/// that an earlier refill has covered.
async fn serve(publisher: &Publisher, mut requests: watch::Receiver<u64>, mut served: u64) {
    while requests.wait_for(|count| *count > served).await.is_ok() {
        for failures in 0.. {
            let burst = requests.wait_for(|count| *count >= served + u64::from(BURST));
            drop(timeout(DELAY_MIN + DELAY.jittered(failures), burst).await);
            served = *requests.borrow();

            let Err(error) = publisher.maintain_keys(Rotation::WhenDue).await else { break };
            tracing::debug!(%error, "the prekeys were not refilled");
            // Give up on errors that a retry cannot fix. The next sync runs into them, too, and
            // reports them.
            if !error.is_retryable() || lacks_token(&error) {
                break;
            }
        }
    }
}

/// Whether the refill failed for lack of a token. In the bindings for other languages, the
/// application can supply a token only during one of its own calls, so a background task would
/// retry in vain.
fn lacks_token(error: &WriteError) -> bool {
    match error {
        WriteError::Call(error) | WriteError::DeviceList(ListError::Call(error)) => {
            error.lacks_token()
        }
        _ => false,
    }
}
