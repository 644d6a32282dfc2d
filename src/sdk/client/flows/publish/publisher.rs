//! Publishes the device's keys, and keeps them up to date.
//!
//! A *maintenance* reads the device's status from the servers, rotates the signed prekey, refills
//! the pools of one-time prekeys, and deletes old secrets. That takes several requests, so an idle
//! device first makes a *poll*: one request that shows whether anything has changed.

use std::{ops::Range, time::Duration};

use oncekey_api::{event::Event, keys::KeyCounts};
use oncekey_http::{
    Backoff,
    runtime::{Instant, sleep, sleep_until},
};
use oncekey_trust::is_day_over;
use oncekey_types::{Epoch, OneTimePreKeyId, SignedPreKeyId, TimestampMs};
use parking_lot::Mutex;

use super::{
    WriteError,
    events::{self, Events, Wakeups},
    own_list,
    pools::{self, Pools},
    registration, report, reset,
    status::{self, StatusReport},
    write::{Intent, Listing, Writer},
};
use crate::{
    flows::{Core, Directory, Flow},
    keystore::{KeyStoreError, SignedPreKeyRecord},
};

/// How many one-time prekeys a messenger uploads with its registration. The request then has 6 kB,
/// which takes only seconds even on the slowest link.
const FIRST_PREKEYS: usize = 16;
/// The longest time between two maintenance runs.
const POLL_EVERY: Duration = Duration::from_secs(6 * 60 * 60);
/// The shortest time between the starts of two maintenance runs.
const RUN_EVERY: Duration = Duration::from_secs(1);
/// Pauses before a maintenance that has failed is tried again.
pub(super) const AFTER_FAILURE: Backoff =
    Backoff { first: Duration::from_secs(5), cap: Duration::from_secs(10 * 60) };
/// If a sync follows the previous one within this range, it counts as the routine hourly call, for
/// which a poll is enough. Other syncs run a full maintenance. An application that syncs sooner
/// probably knows of a change. A device that syncs later is rarely online, and should use the
/// opportunity.
const ROUTINE_PAUSE: Range<Duration> = Duration::from_secs(30 * 60)..Duration::from_secs(90 * 60);

/// When the signed prekey is rotated.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Rotation {
    WhenDue,
    Now,
}

/// What one run of [`maintain`](crate::handshake::Client::maintain) has done, and when the next one
/// is due.
#[derive(Debug)]
pub struct MaintenanceResult {
    /// The new signed prekey, if this run has rotated it.
    pub rotated: Option<SignedPreKeyId>,
    /// By how many one-time prekeys the pool for X25519 has grown.
    pub added: u32,
    /// The servers' new epoch, when they were restored from a backup since the last maintenance.
    /// The device has published again what they had lost.
    pub restored: Option<Epoch>,
    /// The device's pools on the servers after the run.
    pub pools: Pools,
    /// Time until the signed prekey is due, and at most six hours.
    pub next_run_after: Duration,
    /// The count on which this run has acted.
    pub(crate) counts: KeyCounts,
}

/// What a sync has left to do after a poll.
pub(crate) enum PollOutcome {
    /// There is nothing to do until the signed prekey is due.
    Unchanged { due_in: Duration },
    /// The user's account is unchanged, and the keys have got the maintenance that they needed.
    Maintained(Result<Duration, WriteError>),
    /// Both the keys and the account must be checked.
    Inconclusive,
}

/// Makes all changes of a device on the servers. The methods that it shares with
/// [`Client`](crate::handshake::Client) are documented there.
pub(crate) struct Publisher {
    pub(super) core: Core,
    write_lock: tokio::sync::Mutex<()>,
    /// Set while polls can take the place of a maintenance.
    idle: Mutex<Option<Idle>>,
    wakeups: Mutex<Wakeups>,
}

impl Publisher {
    pub(crate) fn new(core: Core) -> Self {
        let write_lock = tokio::sync::Mutex::default();
        Self { core, write_lock, idle: Mutex::default(), wakeups: Mutex::default() }
    }

    /// Waits until no other task writes to the servers.
    pub(super) async fn writer(&self) -> Result<Writer<'_>, KeyStoreError> {
        self.core.store.check_process()?;
        Ok(Writer { core: &self.core, _lock: self.write_lock.lock().await })
    }

    pub(crate) async fn publish(&self, one_time_prekeys: usize) -> Result<Pools, WriteError> {
        let writer = self.writer().await?;
        let pools = registration::publish(&writer, one_time_prekeys, Listing::AddToNewest).await?;

        // Fetch a first proof from the transparency log now. Later proofs are compared with it, so
        // from here on the device notices if a forged list of its user is logged.
        Directory::new(&self.core).check_lists().await?;
        Ok(pools)
    }

    /// Registers the device with a few one-time prekeys, unless it is registered. The caller must
    /// just have read this user's device list, and fills the pools next. Returns the pools if the
    /// device had never generated a signed prekey before.
    pub(crate) async fn register(&self) -> Result<Option<Pools>, WriteError> {
        let writer = self.writer().await?;
        let is_new = self.core.state().await?.highest_signed_prekey == SignedPreKeyId(0);

        let one_time_prekeys = self.core.pool_target().min(FIRST_PREKEYS);
        let pools = registration::ensure(&writer, one_time_prekeys, Listing::AddToPinned).await?;
        Ok(is_new.then_some(pools))
    }

    /// Fills the pools of a device that has just registered, and returns the time until the signed
    /// prekey is due for rotation. This saves reading the status: the registration has returned the
    /// `pools`.
    ///
    /// Returns `None` if the device has made further writes since. It then needs a full
    /// maintenance.
    pub(crate) async fn fill_new_pools(
        &self,
        pools: Pools,
    ) -> Result<Option<Duration>, WriteError> {
        let writer = self.writer().await?;
        let state = self.core.state().await?;
        if state.registered != Some(state.written()) {
            return Ok(None);
        }

        own_list::restore(&self.core, state.epoch).await?;
        pools::maintain(&writer, pools, OneTimePreKeyId(0)).await?;
        Ok(Some(self.due_in(state.current).await?))
    }

    pub(crate) async fn rotate(&self) -> Result<SignedPreKeyId, WriteError> {
        let writer = self.writer().await?;
        writer.resend_or_drop_pending().await?;
        registration::status_before_write(&self.core).await?;

        writer.write(Intent::Rotate).await?;
        self.core.drop_expired_secrets().await?;
        Ok(self.core.state().await?.current.ok_or(KeyStoreError::Stale)?)
    }

    pub(crate) async fn replenish(&self, target: usize) -> Result<Pools, WriteError> {
        let writer = self.writer().await?;
        writer.resend_pending().await?;
        let shown = registration::status_before_write(&self.core).await?;
        pools::fill(&writer, Pools::among(&shown.server.pools), target).await
    }

    pub(crate) async fn discard_prekeys(&self) -> Result<(), KeyStoreError> {
        let _writer = self.writer().await?;
        self.core.run_on_store(|store| store.discard_prekeys()).await
    }

    pub(crate) async fn remove(&self) -> Result<(), WriteError> {
        let writer = self.writer().await?;
        writer.resend_or_drop_pending().await?;
        writer.write(Intent::Remove).await.map(drop)
    }

    /// Removes the registration that belongs to this key store, if there is one. No other task can
    /// register the device again while the caller holds the returned lock.
    pub(crate) async fn unregister(&self) -> Result<Writer<'_>, WriteError> {
        let writer = self.writer().await?;
        writer.resend_or_drop_pending().await?;
        if registration::exists(&self.core).await? {
            writer.write(Intent::Remove).await?;
        }
        Ok(writer)
    }

    pub(crate) async fn maintain(&self) -> Result<Option<MaintenanceResult>, WriteError> {
        let Some(result) = self.maintain_keys(Rotation::WhenDue).await? else {
            return Ok(None);
        };
        Directory::new(&self.core).check_lists().await?;
        report::send_if_due(&self.core).await;
        Ok(Some(result))
    }

    /// Brings this device's keys on the servers up to date, or returns `None` if the device is not
    /// registered. Unlike [`maintain`](Self::maintain), it makes no request about other users.
    pub(crate) fn maintain_keys(
        &self,
        rotation: Rotation,
    ) -> Flow<'_, Option<MaintenanceResult>, WriteError> {
        let core = &self.core;
        Box::pin(async move {
            let writer = self.writer().await?;

            // Erase expired secrets first, so that no server error can prevent the erasure.
            core.drop_expired_secrets().await?;

            // Finish the write that an earlier call has left pending. If it is an upload for which
            // the servers have no space, it would block all later writes, so drop it if a rotation
            // is due.
            let before = core.state().await?;
            if before.pending.is_some() && before.registered.is_some() {
                // Other errors can be ignored, because the requests below run into them, too.
                let shown = Box::pin(registration::status_before_write(core)).await;
                if let Err(error @ WriteError::Store(_)) = shown {
                    return Err(error);
                }
            }
            if rotation == Rotation::Now || self.due_in(before.current).await?.is_zero() {
                writer.resend_or_drop_pending().await?;
            } else {
                writer.resend_pending().await?;
            }

            // Read the status, and repair the effects of a restore or a rollback of the cluster, or
            // of an interrupted reset of the account key.
            let Some(shown) = registration::repaired_status(&writer, before.epoch).await? else {
                return Ok(None);
            };
            let restored = (shown.epoch != before.epoch).then_some(shown.epoch);
            let result = Box::pin(self.act_on(&writer, shown, rotation)).await?;
            Ok(Some(MaintenanceResult { restored, ..result }))
        })
    }

    /// Rotates and refills what the status that the servers have `shown` calls for.
    async fn act_on(
        &self,
        writer: &Writer<'_>,
        shown: StatusReport,
        rotation: Rotation,
    ) -> Result<MaintenanceResult, WriteError> {
        let core = &self.core;
        let StatusReport { server: counts, epoch, .. } = registration::accept(core, shown).await?;
        Box::pin(reset::finish_interrupted(core, &counts)).await?;
        own_list::restore(core, epoch).await?;

        // Rotate the signed prekey if it is due, or if the servers have lost the current one. That
        // is a request of its own, because servers with a full disk refuse one-time prekeys.
        let mut rotated = None;
        let is_lost = counts.signed_prekey_id < core.state().await?.current;
        let is_due = self.due_in(counts.signed_prekey_id).await?.is_zero();
        if rotation == Rotation::Now || is_lost || is_due {
            writer.write(Intent::Rotate).await?;
            rotated = core.state().await?.current;
        }

        // Erase expired secrets, and replace the pools that still offer their keys. Erasing needs a
        // second source for the time, which a newly started process only has now that the servers
        // have replied.
        core.drop_expired_secrets().await?;
        let expired = core.run_on_store(|store| store.progress()).await?.expired;
        let before = Pools::among(&counts.pools);
        let count = before.x25519.count;
        let pools = pools::maintain(writer, before, expired).await?;

        let due = self.due_in(rotated.or(counts.signed_prekey_id)).await?;
        Ok(MaintenanceResult {
            rotated,
            added: pools.x25519.count.saturating_sub(count),
            restored: None,
            pools,
            next_run_after: due.min(POLL_EVERY),
            counts,
        })
    }

    /// The time until the signed prekey `id` is due for rotation, or zero if we have no such key.
    async fn due_in(&self, id: Option<SignedPreKeyId>) -> Result<Duration, KeyStoreError> {
        let Some(id) = id else { return Ok(Duration::ZERO) };
        Ok(match self.core.run_on_store(move |store| store.signed_prekey(id)).await? {
            SignedPreKeyRecord::Held(spk) => {
                self.core.config.lifetimes.due_in(&spk, self.core.now())
            }
            SignedPreKeyRecord::Gone(_) => Duration::ZERO,
        })
    }

    pub(crate) async fn run_maintenance(
        &self,
        mut done: impl FnMut(MaintenanceResult),
    ) -> Result<(), WriteError> {
        let mut events = Events::new();
        let mut failed = 0;
        loop {
            let started = Instant::now();
            let next_run_after = match self.maintain().await {
                Ok(Some(result)) => {
                    failed = 0;
                    let next_run_after = result.next_run_after;
                    done(result);
                    next_run_after
                }
                Ok(None) => return Ok(()),
                Err(error) if error.is_retryable() => {
                    tracing::debug!(%error, "maintenance of the device failed");
                    failed += 1;
                    AFTER_FAILURE.jittered(failed - 1)
                }
                Err(error) => return Err(error),
            };

            let due = started + next_run_after.max(RUN_EVERY);
            events::wait(&self.core, &mut events, due).await?;
            sleep_until(started + RUN_EVERY).await;
        }
    }

    /// Opens an event stream, and returns at the first event that calls for a maintenance. A new
    /// stream repeats all events that still apply, so none is lost between two calls or when the
    /// future is dropped.
    pub(crate) async fn wait_until_woken(&self) {
        let pause = self.wakeups.lock().pause_left();
        sleep(pause).await;

        let mut events = Events::new();

        // Every stream begins with the `seq` of the device list, so skip the events that only name
        // the pinned list.
        while let Event::DeviceListChanged { seq } = events.next(&self.core).await {
            // If the key store fails, the maintenance that follows reports it.
            let is_known =
                own_list::pinned_seq(&self.core).await.is_ok_and(|pinned| pinned == Some(seq));
            if !is_known {
                break;
            }
        }

        self.wakeups.lock().count();
    }

    /// Remembers the `counts` on which a maintenance has just acted, so that later calls of
    /// [`poll`](Self::poll) can compare with it.
    pub(crate) fn begin_polling(&self, counts: KeyCounts) {
        let now = self.core.now();
        *self.idle.lock() = Some(Idle { counts, since: now, last_poll: now });
    }

    /// Checks with a single request whether an idle device can skip its hourly maintenance. That is
    /// so if the device's status has not changed since the last maintenance. If only its pools have
    /// changed, they are maintained without another count.
    ///
    /// Makes no request if the device already knows that it needs a maintenance.
    pub(crate) async fn poll(&self) -> Result<PollOutcome, KeyStoreError> {
        let core = &self.core;
        let now = core.now();
        let idle = self.idle.lock().take();
        let Some(idle) = idle.filter(|idle| idle.is_poll_enough(now)) else {
            return Ok(PollOutcome::Inconclusive);
        };

        let writer = self.writer().await?;
        core.drop_expired_secrets().await?;
        let state = core.state().await?;
        let due_in = self.due_in(state.current).await?;
        if due_in.is_zero() || state.pending.is_some() || state.last_write != idle.counts.last_write
        {
            return Ok(PollOutcome::Inconclusive);
        }

        // An error is ignored here, because the full maintenance will run into it and report it.
        let Ok(shown) = status::compare(core).await else {
            return Ok(PollOutcome::Inconclusive);
        };
        let is_sound = shown.epoch == state.epoch && !shown.is_cluster_rolled_back;
        if !is_sound || !idle.is_same_apart_from_pools(&shown.server) {
            return Ok(PollOutcome::Inconclusive);
        }

        let outcome = if shown.server.pools == idle.counts.pools {
            *self.idle.lock() = Some(Idle { last_poll: now, ..idle });
            PollOutcome::Unchanged { due_in }
        } else {
            let maintained = Box::pin(self.act_on(&writer, shown, Rotation::WhenDue)).await;
            PollOutcome::Maintained(maintained.map(|result| result.next_run_after))
        };
        drop(writer);

        Directory::new(core).check_lists().await?;
        report::send_if_due(core).await;
        Ok(outcome)
    }
}

/// A period without changes, which began with the last full maintenance.
struct Idle {
    counts: KeyCounts,
    since: TimestampMs,
    last_poll: TimestampMs,
}

impl Idle {
    fn is_poll_enough(&self, now: TimestampMs) -> bool {
        ROUTINE_PAUSE.contains(&now.since(self.last_poll)) && !is_day_over(self.since, now)
    }

    fn is_same_apart_from_pools(&self, shown: &KeyCounts) -> bool {
        let KeyCounts { pools, signed_prekey_age_ms, .. } = self.counts.clone();
        KeyCounts { pools, signed_prekey_age_ms, ..shown.clone() } == self.counts
    }
}
