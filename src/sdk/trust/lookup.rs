//! A contact's access key, and the credentials of a request about that contact.
//!
//! A request with the contact's access key is anonymous. A request with this device's token shows
//! the servers who talks to whom. So that no code sends the token by accident, every request about
//! another user takes its credential from a [`Lookup`], which only `Gate::lookups` can create.

use std::{sync::Arc, time::Duration};

use oncekey_types::{AccessKey, Seq, TimestampMs, UserId};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{PeerDevice, SharedAccessKey, retry_at};

/// The longest pause after a request that has failed.
const RETRY_MAX: Duration = Duration::from_secs(5 * 60);

/// Whether the servers learn who asks for a user's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookups {
    /// Requests carry the user's access key, so the servers do not learn who asks.
    Anonymous,
    /// No access key of the user is known, so requests carry this device's token.
    Identified,
    /// The servers have refused or rate-limited the access key, and this device has used its token.
    /// This lasts until an access key works again.
    FellBack,
}

/// The permission to ask the servers about one user with one credential.
#[derive(Clone)]
pub struct Lookup {
    pub(crate) user: UserId,
    pub(crate) via: Via,
    /// Whether the token may be used if the servers accept no access key.
    pub(crate) has_fallback: bool,
    pub(crate) baseline: Arc<Baseline>,
    /// The refusal of the stored access key that was known before the request.
    pub(crate) refusal: Option<Backoff>,
}

/// A copy of the trust record's account keys and list number at the start of a request.
///
/// Concurrent lookups are answered in any order, so even an honest response can contradict a record
/// that has changed meanwhile. A contradiction counts as an attack only if the record still matches
/// the request's baseline.
#[derive(PartialEq)]
pub(crate) struct Baseline {
    pub(crate) account: Option<AccountPublic>,
    pub(crate) offered: Option<AccountPublic>,
    pub(crate) list: Option<Seq>,
}

/// The credential of a request.
#[derive(Clone)]
pub(crate) enum Via {
    Token,
    StoredKey(AccessKey),
    EnvelopeKey(Box<EnvelopeKey>),
}

/// An access key from an envelope whose sender has not been checked against a device list yet.
#[derive(Clone)]
pub struct EnvelopeKey {
    pub key: SharedAccessKey,
    pub sender: PeerDevice,
}

impl Lookup {
    pub fn user(&self) -> &UserId {
        &self.user
    }

    /// The access key to send, or `None` if the request carries this device's token instead.
    pub fn access_key(&self) -> Option<AccessKey> {
        match &self.via {
            Via::Token => None,
            Via::StoredKey(key) => Some(*key),
            Via::EnvelopeKey(held) => Some(held.key.key),
        }
    }
}

/// The contact's newest known access key, and whether the servers accept it.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Access {
    pub(crate) shared: Option<SharedAccessKey>,
    /// Set while the servers refuse the key; says when to try it again.
    pub(crate) refusal: Option<Backoff>,
    /// Whether this device has fallen back to its token since an access key last worked.
    pub(crate) has_fallen_back: bool,
    /// The application allows the token until an access key works again.
    pub(crate) allows_token: bool,
}

impl Access {
    pub(crate) fn key(&self) -> Option<AccessKey> {
        self.shared.map(|shared| shared.key)
    }

    /// The stored key, unless the servers have refused it.
    pub(crate) fn usable(&self) -> Option<SharedAccessKey> {
        self.shared.filter(|_| self.refusal.is_none())
    }

    /// The key for the local user's other devices. They also get a refused key, because a device
    /// without any key asks with its token. But it gets the lowest rank, so that it displaces no
    /// key that works.
    pub(crate) fn to_sync(&self) -> Option<SharedAccessKey> {
        self.usable().or(self.key().map(lowest_rank))
    }

    pub(crate) fn is_older_than(&self, new: SharedAccessKey) -> bool {
        let rank = |shared: SharedAccessKey| (shared.list, shared.version, *shared.key.as_bytes());
        self.shared.map(rank) < Some(rank(new))
    }

    /// Stores `new` if it is newer than the stored key. A key that the servers have refused is
    /// replaced by any different key, even an older one.
    pub(crate) fn merge(&mut self, new: SharedAccessKey) {
        let is_different_key = self.key() != Some(new.key);
        if self.is_older_than(new) || (is_different_key && self.refusal.is_some()) {
            self.shared = Some(new);
            if is_different_key {
                self.refusal = None;
            }
        }
    }
}

/// Ranks `key` so that any key from a listed device replaces it.
pub(crate) fn lowest_rank(key: AccessKey) -> SharedAccessKey {
    SharedAccessKey { key, list: Seq(0), version: 0 }
}

/// When a series of failed requests began, and when to try again.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Backoff {
    since: TimestampMs,
    pub(crate) retry_at: TimestampMs,
}

impl Backoff {
    pub(crate) fn after(earlier: Option<Self>, now: TimestampMs) -> Self {
        let since = earlier.map_or(now, |earlier| earlier.since);
        Self { since, retry_at: retry_at(since, now, RETRY_MAX) }
    }

    pub(crate) fn is_paused(self, now: TimestampMs) -> bool {
        // A retry time beyond the limit was written while the clock was ahead, and is ignored.
        now < self.retry_at && self.retry_at <= now.plus(RETRY_MAX)
    }
}
