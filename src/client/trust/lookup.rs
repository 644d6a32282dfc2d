//! Whether a request about a user is anonymous or identified.
//!
//! A request with this device's token and another user's name shows the servers who talks to whom. Every request about
//! another user takes its credentials from a [`Lookup`], and only the record makes one. So no retry, no check of the log and
//! no refusal by a server can fall back to the token.

use std::sync::Arc;

use oncekey_types::{AccessKey, Seq, UserId};
use oncekey_x3dh::keys::AccountPublic;

use super::{
    record::{Failure, Offer, TrustRecord},
    statements::Topic,
};
use crate::protocol::{Fact, PeerDevice, PinnedDeviceList};

/// The maximum number of access keys from this user's devices that are tried. Each costs a request while the servers refuse them.
const STATED_KEYS_MAX: usize = 3;

/// The permission to ask the servers about one user with one credential: an access key, or the token.
#[derive(Clone)]
pub(crate) struct Lookup {
    user: UserId,
    pub(super) via: Via,
    pub(super) baseline: Arc<Baseline>,
}

/// What the record had before the request. Concurrent lookups are answered in any order, so an honest response is at least
/// as new as this, but may be older than the record to which it is applied.
pub(super) struct Baseline {
    pub(super) account: Option<AccountPublic>,
    pub(super) list_seq: Option<Seq>,
    pub(super) access_key: Option<AccessKey>,
    pub(super) offer: Option<Offer>,
    pub(super) failure: Option<Failure>,
}

#[derive(Clone)]
pub(super) enum Via {
    Token,
    Key(AccessKey),
    EnvelopeKey(Box<EnvelopeKey>),
    /// The access key that came with an account key other than the one in use.
    KeyOfOfferedAccount(AccessKey),
}

/// The access key in an envelope whose sender may not be who it claims to be.
#[derive(Clone)]
pub(crate) struct EnvelopeKey {
    pub(crate) key: AccessKey,
    pub(crate) sender: PeerDevice,
}

impl Lookup {
    pub(crate) fn user(&self) -> &UserId {
        &self.user
    }

    /// None if the request is identified.
    pub(crate) fn access_key(&self) -> Option<AccessKey> {
        match &self.via {
            Via::Token => None,
            Via::Key(key) | Via::KeyOfOfferedAccount(key) => Some(*key),
            Via::EnvelopeKey(offered) => Some(offered.key),
        }
    }
}

impl TrustRecord {
    /// The way to make a single request: with the token while identified lookups are allowed, otherwise with the access key.
    pub(crate) fn lookup(&self) -> Option<Lookup> {
        if self.allows_identified_lookup() {
            return Some(self.via(Via::Token));
        }
        self.access_key_in_use().map(|key| self.via(Via::Key(key)))
    }

    pub(super) fn access_key_in_use(&self) -> Option<AccessKey> {
        self.statements.access_keys().first().copied()
    }

    /// All ways to ask about the user, to be tried in turn while the servers refuse the access key.
    pub(crate) fn lookups(&self, offered: &[EnvelopeKey]) -> Vec<Lookup> {
        let mut stated = self.statements.access_keys();
        stated.dedup();
        stated.truncate(STATED_KEYS_MAX);
        let known = stated.iter().chain(&self.spare_access_keys).map(|key| Via::Key(*key));
        let of_offer =
            self.offer.as_ref().and_then(|offer| offer.access_key).map(Via::KeyOfOfferedAccount);
        let offered = offered.iter().map(|key| Via::EnvelopeKey(Box::new(key.clone())));
        let mut candidates = Vec::from_iter(known.chain(of_offer).chain(offered));
        if self.allows_identified_lookup() {
            candidates.push(Via::Token);
        }

        let mut lookups: Vec<Lookup> = Vec::new();
        for via in candidates {
            let lookup = self.via(via);
            if lookups.iter().all(|earlier| earlier.access_key() != lookup.access_key()) {
                lookups.push(lookup);
            }
        }
        lookups
    }

    pub(super) fn allows_identified_lookup(&self) -> bool {
        match self.statements.latest(Topic::Lookup) {
            Some(Fact::IdentifiedDespiteKey) => true,
            Some(Fact::Identified) => self.statements.access_keys().is_empty(),
            _ => false,
        }
    }

    fn via(&self, via: Via) -> Lookup {
        let baseline = Baseline {
            account: self.account(),
            list_seq: self.list().map(PinnedDeviceList::seq),
            access_key: self.access_key_in_use(),
            offer: self.offer.clone(),
            failure: self.failure,
        };
        Lookup { user: self.user.clone(), via, baseline: Arc::new(baseline) }
    }
}
