//! What has really happened in a run. The oracle compares the messengers with this, and never looks into a key store.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_client::{Address, Delivered, TrustEvent, Undelivered, Verification};
use oncekey_types::{AccessKey, TimestampMs};
use oncekey_x3dh::keys::AccountPublic;

use crate::packet::{Ciphertext, MessageId, Packet, SessionId};

pub(crate) type User = &'static str;
/// The number of an installation in a run. A reinstalled device has the same address and another number.
pub(crate) type Id = usize;

#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) messages: BTreeMap<String, Written>,
    pub(crate) envelopes: Vec<Posted>,
    /// The recipients of each message whom its sender has forgotten since, which erases the outcome.
    pub(crate) forgotten_recipients: BTreeMap<String, BTreeSet<User>>,
    /// The users for whom an outbox has returned each message.
    pub(crate) sent_to: BTreeMap<String, BTreeSet<User>>,
    /// The true, the false and the replaced ones.
    pub(crate) account_keys: Vec<AccountPublic>,
    /// What each message key has encrypted, and how often its sender had been restored by then.
    pub(crate) ciphertexts: BTreeMap<Vec<u8>, Vec<(Ciphertext, u32)>>,
    /// The session in which each message first went to each device.
    pub(crate) first_sessions: BTreeMap<(MessageId, Id), SessionId>,
    /// The sessions that an attacker has begun with a leaked identity key.
    pub(crate) forged_sessions: BTreeSet<SessionId>,
    /// The devices that may hold a message in the name of a user. They look that user up for the message's sake.
    pub(crate) held: BTreeSet<(Id, User)>,
    /// The users whose device list the servers may have shown in an old version.
    pub(crate) rolled_back: BTreeSet<User>,
    /// The users who have reset their account key since the last backup of the cluster.
    pub(crate) reset_since_backup: BTreeSet<User>,
    /// Those of them whose old key a restore has brought back.
    pub(crate) lost_resets: BTreeSet<User>,
    /// Something has happened after which a message may be reported instead of delivered.
    pub(crate) may_give_up: bool,
    relations: BTreeMap<(User, User), Relation>,
}

impl Ledger {
    pub(crate) fn relation(&self, user: User, peer: User) -> Relation {
        self.relations.get(&(user, peer)).cloned().unwrap_or_default()
    }

    pub(crate) fn relation_mut(&mut self, user: User, peer: User) -> &mut Relation {
        self.relations.entry((user, peer)).or_default()
    }

    pub(crate) fn find(&self, bytes: &[u8]) -> Option<usize> {
        self.envelopes.iter().position(|posted| posted.bytes == bytes)
    }
}

/// How far the application is told to trust a user's keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownTrust {
    pub(crate) level: Verification,
    pub(crate) is_unconfirmed: bool,
}

/// What any device of a user has done or was told about a peer. It may have reached the user's other devices.
#[derive(Clone, Default)]
pub(crate) struct Relation {
    /// The servers have shown false keys that a device may trust on first use.
    pub(crate) may_be_deceived: bool,
    pub(crate) has_accepted_false_keys: bool,
    pub(crate) has_accepted_account: bool,
    pub(crate) has_verified: bool,
    /// The user has rejected or blocked something of the peer.
    pub(crate) has_refused: bool,
    pub(crate) has_blocked: bool,
    /// The application has named the peer on a device that may lack the peer's access key.
    pub(crate) may_look_up_identified: bool,
    /// The user's access keys that the peer must not get.
    pub(crate) withheld_keys: Vec<AccessKey>,
}

/// What a device must have in its folder. It goes back when an older copy is restored.
#[derive(Clone, Default)]
pub(crate) struct Memory {
    /// The users whose true account key it has from a code, or has written to.
    pub(crate) pinned: BTreeSet<User>,
    /// The users whose access key it has from a code.
    pub(crate) anonymous: BTreeSet<User>,
    /// The users whom it has shown as verified. That may rest on another device, and end with its removal.
    pub(crate) verified: BTreeSet<User>,
    pub(crate) blocked: BTreeSet<User>,
    /// The users whose false keys it has used.
    pub(crate) deceived_about: BTreeSet<User>,
    pub(crate) known_removed: BTreeSet<Id>,
    pub(crate) rejected: BTreeSet<Id>,
    /// The devices to which it has written in a true session that it has not ended.
    pub(crate) sessions: BTreeSet<Id>,
    pub(crate) used_prekeys: BTreeMap<u32, SessionId>,
    pub(crate) written: BTreeSet<String>,
    /// Its messages that are cancelled or have expired.
    pub(crate) withdrawn: BTreeSet<String>,
    pub(crate) acknowledged: BTreeSet<String>,
}

/// What an application has shown to its user.
#[derive(Default)]
pub(crate) struct Screen {
    pub(crate) messages: BTreeSet<String>,
    pub(crate) delivered: Vec<Delivered>,
    pub(crate) silent_devices: Vec<Address>,
    pub(crate) undelivered: Vec<Undelivered>,
    pub(crate) events: Vec<TrustEvent>,
    pub(crate) trust: BTreeMap<User, Option<ShownTrust>>,
    /// How many messages and reports have come from the unknown sender.
    pub(crate) from_unknown_sender: usize,
}

pub(crate) struct Written {
    pub(crate) from: Id,
    pub(crate) to: BTreeSet<User>,
    pub(crate) body: Vec<u8>,
    pub(crate) at: TimestampMs,
    /// The devices that its sender had to know.
    pub(crate) expected: Vec<Id>,
}

/// An envelope that the mailbox has got.
#[derive(Clone)]
pub(crate) struct Posted {
    pub(crate) from: Id,
    /// The installation whose identity key opens it.
    pub(crate) to: Id,
    pub(crate) packet: Packet,
    pub(crate) bytes: Vec<u8>,
}
