//! What has really happened in a run. The oracle compares the messengers with this, and never looks
//! into a key store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_client::{Address, Delivered, Received, TrustEvent, Undelivered, Verification};
use oncekey_types::{Seq, TimestampMs};
use oncekey_x3dh::keys::AccountPublic;

use crate::packet::{Ciphertext, MessageId, Packet, SessionId};

pub(crate) type User = &'static str;
/// The number of an installation in a run. A reinstalled device has the same address and another
/// number.
pub(crate) type Id = usize;

#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) messages: BTreeMap<String, Written>,
    pub(crate) envelopes: Vec<Posted>,
    /// What each user has done or suffered that justifies a trust event.
    pub(crate) causes: BTreeSet<(User, Cause)>,
    /// When the mailbox has lost or damaged an envelope from one device to another.
    pub(crate) losses: BTreeMap<(Id, Id), Vec<TimestampMs>>,
    /// The true, the false and the replaced ones.
    pub(crate) account_keys: Vec<AccountPublic>,
    /// What each message key has encrypted, and how often its sender had been restored by then.
    pub(crate) ciphertexts: BTreeMap<Vec<u8>, Vec<(Ciphertext, u32)>>,
    /// The session in which each message first went to each device.
    pub(crate) first_sessions: BTreeMap<(MessageId, Id), SessionId>,
    /// The first session that has begun with each one-time prekey of a device.
    pub(crate) prekey_sessions: BTreeMap<(Id, u32), SessionId>,
    /// The restored devices whose discarded prekeys the servers may still hand out.
    pub(crate) stale_prekeys: BTreeSet<Id>,
    /// The ids of the signed prekeys that a device had published when it was restored from a backup.
    pub(crate) discarded_prekeys: BTreeSet<(Id, u32)>,
    /// The sessions that one of their devices has ended, or had when it was restored, and those
    /// whose prekey is discarded or has begun another.
    pub(crate) lost_sessions: BTreeSet<SessionId>,
    /// The sessions that an attacker has begun with a leaked identity key.
    pub(crate) forged_sessions: BTreeSet<SessionId>,
    /// The devices that may hold a message in the name of a user. They look that user up for the
    /// message's sake.
    pub(crate) held: BTreeSet<(Id, User)>,
    /// The first receipt that the sender of each message has got from each user.
    pub(crate) first_receipts: BTreeMap<(String, User), Receipt>,
    /// When each user was last erased.
    pub(crate) erasures: BTreeMap<User, TimestampMs>,
    /// The users whose device list the servers may have shown in an old version.
    pub(crate) rolled_back: BTreeSet<User>,
    /// The users who have reset their account key since the last backup of the cluster.
    pub(crate) reset_since_backup: BTreeSet<User>,
    /// Those of them whose old key a restore has brought back.
    pub(crate) lost_resets: BTreeSet<User>,
    relations: BTreeMap<(User, User), Relation>,
}

impl Ledger {
    pub(crate) fn relation(&self, user: User, peer: User) -> Relation {
        self.relations.get(&(user, peer)).cloned().unwrap_or_default()
    }

    pub(crate) fn relation_mut(&mut self, user: User, peer: User) -> &mut Relation {
        self.relations.entry((user, peer)).or_default()
    }

    pub(crate) fn message_mut(&mut self, message: &str) -> &mut Written {
        self.messages.get_mut(message).unwrap()
    }

    /// The delivery that an envelope belongs to, if it carries a message.
    pub(crate) fn delivery_mut(&mut self, posted: &Posted) -> Option<&mut Delivery> {
        self.message_mut(posted.message.as_ref()?).deliveries.get_mut(&posted.to)
    }

    pub(crate) fn find(&self, bytes: &[u8]) -> Option<usize> {
        self.envelopes.iter().position(|posted| posted.bytes == bytes)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    NewAccountKey,
    /// The device was restored, or has ended sessions.
    LostSessions(Id),
    /// Its folder was replaced by an old copy, so it cannot tell which side has broken a session.
    OldFolder(Id),
    /// The thief of an identity key has made the device `to` give up its true session with `from`.
    ForgedSession {
        from: Id,
        to: Id,
    },
    /// The servers have lied about the user, or somebody has written in the user's name.
    Attack,
}

#[derive(Clone, Copy)]
pub(crate) struct Receipt {
    /// The device list that it names.
    pub(crate) list: Seq,
    /// The number of its envelope.
    pub(crate) envelope: usize,
    /// `receive` has applied it at once.
    pub(crate) is_taken: bool,
    /// Its device had departed, and `receive` has not taken it.
    pub(crate) may_be_void: bool,
}

/// A call of `block` or `unblock`. The default stands for a user who has made neither.
#[derive(Clone, Copy, Default)]
pub(crate) struct BlockDecision {
    pub(crate) at: TimestampMs,
    pub(crate) is_blocked: bool,
}

/// The user has accepted, scanned or verified an account key on this device.
#[derive(Clone, Copy)]
pub(crate) struct Acceptance {
    pub(crate) at: TimestampMs,
    pub(crate) on: Id,
}

/// How far the application is told to trust a user's keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownTrust {
    pub(crate) level: Verification,
    pub(crate) is_unconfirmed: bool,
}

/// What any device of a user has done or was told about a peer. It may have reached the user's
/// other devices.
#[derive(Clone, Default)]
pub(crate) struct Relation {
    /// The servers have shown false keys that a device may trust on first use.
    pub(crate) may_be_deceived: bool,
    pub(crate) has_accepted_false_keys: bool,
    /// The user has accepted or rejected a changed account key.
    pub(crate) has_resolved: bool,
    pub(crate) has_verified: bool,
    pub(crate) has_rejected: bool,
    /// A device has forgotten the peer during a block, and so cannot pass that block on.
    pub(crate) has_forgotten_block: bool,
    pub(crate) acceptances: Vec<Acceptance>,
    pub(crate) blocks: Vec<BlockDecision>,
    /// The application has named the peer on a device that may lack the peer's access key.
    pub(crate) may_look_up_identified: bool,
}

/// What a device must have in its folder. It goes back when an older copy is restored.
#[derive(Clone, Default)]
pub(crate) struct Memory {
    pub(crate) has_pairing_proof: bool,
    /// The users whose true account key it has from a code, or has written to.
    pub(crate) pinned: BTreeSet<User>,
    /// The users whose access key it has from a code.
    pub(crate) anonymous: BTreeSet<User>,
    /// The users whom it has shown as verified. That may rest on another device, and end with its
    /// removal.
    pub(crate) verified: BTreeSet<User>,
    /// The latest decision about each user that it has made or shown.
    pub(crate) blocks: BTreeMap<User, BlockDecision>,
    /// When it has last asked its user about a changed account key.
    pub(crate) key_changes: BTreeMap<User, TimestampMs>,
    /// When its user has last accepted an account key on it.
    pub(crate) accepted: BTreeMap<User, TimestampMs>,
    /// The users of whom the servers have refused it an access key.
    pub(crate) refused_keys: BTreeSet<String>,
    /// The users whose false keys it has used.
    pub(crate) deceived_about: BTreeSet<User>,
    pub(crate) known_removed: BTreeSet<Id>,
    /// The devices to which it has written in a true session that it has not ended.
    pub(crate) sessions: BTreeSet<Id>,
    /// The devices that it has accepted as their users' own, by writing to them or reading them.
    pub(crate) met: BTreeSet<Id>,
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
    pub(crate) lifetime: Duration,
    /// The users for whom an outbox has returned it.
    pub(crate) sent_to: BTreeSet<User>,
    /// The devices for which an outbox has returned it.
    pub(crate) readers: BTreeSet<Id>,
    /// The true account keys of the recipients whom its sender had pinned when it was written.
    pub(crate) account_keys: BTreeMap<User, AccountPublic>,
    /// The recipients of whom its sender knew nothing but an impostor's key. Their true accounts
    /// look like the next owner of the name, so they must not get it.
    pub(crate) for_impostors: BTreeSet<User>,
    /// The recipients for whom its sender has withdrawn it, with `cancel` or `forget`.
    pub(crate) cancelled_for: BTreeSet<User>,
    /// It is owed to each device that its recipients and its sender had when `send` took it.
    pub(crate) deliveries: BTreeMap<Id, Delivery>,
}

/// The history of one message on its way to one device.
#[derive(Default, Debug)]
pub(crate) struct Delivery {
    pub(crate) first_sent: Option<TimestampMs>,
    /// The session of its last transmission.
    pub(crate) session: Option<SessionId>,
    /// What `receive` has last done with an intact envelope.
    pub(crate) received: Option<Received>,
    pub(crate) received_at: TimestampMs,
    /// The sending device showed the recipient as blocked when its user wrote the message.
    pub(crate) is_blocked_by_sender: bool,
    /// One side has lost the session in which the message was sent.
    pub(crate) has_lost_session: bool,
    /// The receiving device has logged out since the message was written. It may have returned.
    pub(crate) has_met_logout: bool,
    /// It went to an impostor's keys.
    pub(crate) is_attacked: bool,
    /// How often the application has shown and acknowledged it.
    pub(crate) times_read: u32,
}

/// An envelope that the mailbox has got.
#[derive(Clone)]
pub(crate) struct Posted {
    pub(crate) from: Id,
    /// The installation whose identity key opens it.
    pub(crate) to: Id,
    pub(crate) message: Option<String>,
    pub(crate) packet: Packet,
    pub(crate) bytes: Vec<u8>,
}
