//! The lines of a history file, as `docs/internals/histories.md` describes them.

use std::{collections::BTreeMap, fmt};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::{
    keys,
    prekey::{PreKey, SignedPreKey},
};
use oncekey_types::{
    DeviceId, IdempotencyKey, InstallationId, LogIndex, NodeId, OneTimePreKeyId, PreKeyKind,
    ShardId, SignedPreKeyId, TimestampMs, UserId,
    key::{IdentityKey, IdentityKind},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub const FORMAT: &str = "oncekey-history";
/// The only version that is written and read.
pub const VERSION: u32 = 2;

/// One line: `{"kind": {…}}`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// The first line.
    Begin(Begin),
    Invoke(Invoke),
    Return(Return),
    Event(Event),
    Replica(Replica),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Begin {
    pub format: String,
    pub version: u32,
    /// What recorded the history, for people.
    pub source: String,
    /// Repeats the run, if anything does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
}

/// Nanoseconds since the history began, by a monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct At(pub u64);

impl At {
    /// Later than everything.
    pub const NEVER: Self = Self(u64::MAX);
    pub const START: Self = Self(0);
}

/// Number of a call, unique in its history.
pub type CallNumber = u64;

/// A call is about to be sent. Written before the first byte leaves, so that a crash of the harness
/// loses no call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invoke {
    pub op: CallNumber,
    pub at_ns: At,
    pub client: String,
    pub call: Call,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Call {
    Fetch {
        user: UserId,
        request: IdempotencyKey,
        /// Only these devices; all when absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        devices: Option<Vec<DeviceId>>,
        /// In ascending order; only `x25519` when absent.
        #[serde(default = "only_x25519", skip_serializing_if = "is_only_x25519")]
        kinds: Vec<PreKeyKind>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        require_opk: bool,
    },
    Publish(Publish),
    Remove {
        user: UserId,
        device: DeviceId,
        time: TimestampMs,
    },
    /// A linearizable read of a device's pools.
    Count {
        user: UserId,
        device: DeviceId,
    },
    /// A linearizable read of a user's devices.
    Lookup {
        user: UserId,
    },
}

/// No two publishes of a device have the same time, or a one-time prekey in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Publish {
    pub user: UserId,
    pub device: DeviceId,
    pub time: TimestampMs,
    pub identity: Digest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spk: Option<Spk>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<Upload>,
}

/// The part of a publish for one pool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upload {
    #[serde(default, skip_serializing_if = "is_x25519")]
    pub kind: PreKeyKind,
    /// Whether the keys take the place of those in the pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    pub opks: Vec<Opk>,
}

fn only_x25519() -> Vec<PreKeyKind> {
    vec![PreKeyKind::X25519]
}

fn is_only_x25519(kinds: &[PreKeyKind]) -> bool {
    kinds == [PreKeyKind::X25519]
}

fn is_x25519(kind: &PreKeyKind) -> bool {
    *kind == PreKeyKind::X25519
}

/// A call has ended for its client. A call without this line has no known outcome.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Return {
    pub op: CallNumber,
    pub at_ns: At,
    /// The node asked last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    pub attempts: u32,
    pub outcome: Outcome,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    Fetched {
        /// Where the fetch was first committed, or where a shard has imported it with its user.
        at: Place,
        /// One for each device and kind, in the order of the device ids and then of the kinds.
        bundles: Vec<Bundle>,
    },
    /// A replica without a quorum answered. The fetch may be committed or not.
    Unavailable {
        bundles: Vec<Bundle>,
    },
    Published {
        /// Where this attempt was committed. A retry has a place of its own.
        at: Place,
        /// The number of one-time prekeys that this attempt has added.
        added: u32,
        /// Right after this attempt.
        counts: Counts,
    },
    Removed {
        at: Place,
    },
    Counted {
        /// The last entry that the answer reflects.
        at: Place,
        identity: Digest,
        spk: SignedPreKeyId,
        last_write: TimestampMs,
        counts: Counts,
        /// The ids in the pools as closed ranges, oldest first, if the answer lists them.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        ids: BTreeMap<PreKeyKind, Vec<(OneTimePreKeyId, OneTimePreKeyId)>>,
    },
    LookedUp {
        /// The last entry that the answer reflects.
        at: Place,
        /// The identity key of each device.
        devices: BTreeMap<DeviceId, Digest>,
    },
    /// The call changed nothing. A lookup that is marked as possibly stale counts as refused.
    Refused {
        why: String,
    },
    /// The call may have been carried out or not.
    Unknown {
        why: String,
    },
}

/// Where in the log an answer comes from, as far as it is known.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Place {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<ShardId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<LogIndex>,
    /// Public address of the shard's leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
}

/// What a fetch got from one pool of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bundle {
    pub device: DeviceId,
    pub installation: InstallationId,
    pub identity: Digest,
    pub spk: Spk,
    #[serde(default, skip_serializing_if = "is_x25519")]
    pub kind: PreKeyKind,
    pub opk: Issue,
}

/// The one-time prekey of a bundle, or why there is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Issue {
    Issued(Opk),
    Exhausted,
    /// A limit was reached.
    Withheld,
    /// There was no quorum.
    Unavailable,
}

/// The number of keys in each pool of a device that is not empty.
pub type Counts = BTreeMap<PreKeyKind, u32>;

/// A one-time prekey: `[id, digest]`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Opk(pub OneTimePreKeyId, pub Digest);

/// A signed prekey: `[id, digest]`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Spk(pub SignedPreKeyId, pub Digest);

/// Something was done to a node, the network or a disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    pub at_ns: At,
    /// For the reader, apart from [`START`], [`KILL`], [`POWER_CUT`] and [`SHORT_RETRY_WINDOW`].
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

/// A node was started; the note is its public address.
pub const START: &str = "start";
/// A node was killed with SIGKILL.
pub const KILL: &str = "kill";
pub const POWER_CUT: &str = "power_cut";
/// The cluster forgets fetches before they are sent again, so the checkers of idempotence and
/// linearizability do not apply.
pub const SHORT_RETRY_WINDOW: &str = "short_retry_window";
/// The nodes require tokens, signatures and the backend key.
pub const AUTHENTICATED: &str = "authenticated";
/// A messenger has accepted a message.
pub const MESSAGE_SENT: &str = "message_sent";
/// It could not encrypt that message for all recipients at once.
pub const MESSAGE_DEFERRED: &str = "message_deferred";
/// A message has reached the inbox of one device.
pub const MESSAGE_SHOWN: &str = "message_shown";
/// A group of users has got all its messages, and no false alarm.
pub const CONVERSATION_FINISHED: &str = "conversation_finished";
/// A backend has got the right replies to some concurrent requests, and to late writes.
pub const BACKEND_STEP: &str = "backend_step";

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    pub at_ns: At,
    pub node: NodeId,
    pub shard: ShardId,
    /// The last entry applied.
    pub applied: LogIndex,
    /// Digest of the whole state.
    pub state: String,
}

/// Represents the bytes of a key: the first 16 bytes of a SHA-256 over its parts. Base64url in
/// JSON.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(pub [u8; 16]);

impl Digest {
    pub fn of(parts: &[&[u8]]) -> Self {
        let mut hash = Sha256::new();
        for part in parts {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let mut digest = [0; 16];
        digest.copy_from_slice(&hash.finalize()[..16]);
        Self(digest)
    }
}

impl TryFrom<String> for Digest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut digest = [0; 16];
        match URL_SAFE_NO_PAD.decode_slice(text, &mut digest) {
            Ok(16) => Ok(Self(digest)),
            _ => Err("a digest is 16 bytes in base64url without padding"),
        }
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        URL_SAFE_NO_PAD.encode(digest.0)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}

impl From<&IdentityKey> for Digest {
    fn from(key: &IdentityKey) -> Self {
        let kind: &[u8] = match key.kind {
            IdentityKind::Ed25519 => b"ed25519",
            IdentityKind::Curve25519 => b"curve25519",
            IdentityKind::P256 => b"p256",
            IdentityKind::P384 => b"p384",
            IdentityKind::P521 => b"p521",
            IdentityKind::Ed448 => b"ed448",
            IdentityKind::MlDsa44 => b"ml-dsa-44",
            IdentityKind::MlDsa65 => b"ml-dsa-65",
            IdentityKind::MlDsa87 => b"ml-dsa-87",
            IdentityKind::Opaque => b"opaque",
            IdentityKind::Other => b"other",
        };
        Self::of(&[kind, &key.key.0])
    }
}

impl From<&SignedPreKey> for Spk {
    fn from(spk: &SignedPreKey) -> Self {
        let times = spk.created.into_iter().chain(spk.expires);
        let times: Vec<_> = times.flat_map(|time| time.0.to_be_bytes()).collect();
        Self(spk.id, Digest::of(&[&spk.key.0, &times, &spk.signature.0]))
    }
}

impl From<&keys::SignedPreKey> for Spk {
    fn from(spk: &keys::SignedPreKey) -> Self {
        let keys::SignedPreKey { id, key, signature, created, expires } = spk.clone();
        (&SignedPreKey { id, key, created, expires, signature }).into()
    }
}

impl From<&keys::PoolKeys> for Upload {
    fn from(pool: &keys::PoolKeys) -> Self {
        let opk = |prekey: &keys::PreKey| {
            let keys::PreKey { id, key, signature } = prekey.clone();
            Opk::from(&PreKey { id: OneTimePreKeyId(id.unwrap_or(0)), key, signature })
        };
        let opks = pool.one_time_prekeys.iter().map(opk).collect();
        Self { kind: pool.kind, replace: pool.replace, opks }
    }
}

impl From<&PreKey> for Opk {
    fn from(opk: &PreKey) -> Self {
        Self(opk.id, Digest::of(&[&opk.key.0, &opk.signature.0]))
    }
}

impl Call {
    pub fn user(&self) -> &UserId {
        match self {
            Self::Fetch { user, .. }
            | Self::Publish(Publish { user, .. })
            | Self::Remove { user, .. }
            | Self::Count { user, .. }
            | Self::Lookup { user } => user,
        }
    }

    pub fn is_read(&self) -> bool {
        matches!(self, Self::Count { .. } | Self::Lookup { .. })
    }

    /// The device that writes or is read; none for a fetch or a lookup.
    pub fn device(&self) -> Option<DeviceId> {
        match self {
            Self::Fetch { .. } | Self::Lookup { .. } => None,
            Self::Publish(Publish { device, .. })
            | Self::Remove { device, .. }
            | Self::Count { device, .. } => Some(*device),
        }
    }
}

impl Outcome {
    /// Where the call was committed, or none when it was not, as far as its client knows.
    pub fn place(&self) -> Option<&Place> {
        match self {
            Self::Fetched { at, .. }
            | Self::Published { at, .. }
            | Self::Removed { at }
            | Self::Counted { at, .. }
            | Self::LookedUp { at, .. } => Some(at),
            Self::Unavailable { .. } | Self::Refused { .. } | Self::Unknown { .. } => None,
        }
    }

    /// What a fetch got, with or without a quorum.
    pub fn bundles(&self) -> &[Bundle] {
        match self {
            Self::Fetched { bundles, .. } | Self::Unavailable { bundles } => bundles,
            _ => &[],
        }
    }

    /// The one-time prekeys that a fetch got, with their devices.
    pub fn issued(&self) -> impl Iterator<Item = (DeviceId, Opk)> {
        self.bundles().iter().filter_map(|bundle| match bundle.opk {
            Issue::Issued(opk) => Some((bundle.device, opk)),
            _ => None,
        })
    }

    /// Whether this is the answer to an attempt that has put keys into a pool.
    pub fn has_added_keys(&self) -> bool {
        matches!(self, Self::Published { added: 1.., .. })
    }

    /// Whether a call of this kind can have this outcome.
    pub fn answers(&self, call: &Call) -> bool {
        match self {
            Self::Fetched { .. } | Self::Unavailable { .. } => matches!(call, Call::Fetch { .. }),
            Self::Published { .. } => matches!(call, Call::Publish(_)),
            Self::Removed { .. } => matches!(call, Call::Remove { .. }),
            Self::Counted { .. } => matches!(call, Call::Count { .. }),
            Self::LookedUp { .. } => matches!(call, Call::Lookup { .. }),
            Self::Refused { .. } | Self::Unknown { .. } => true,
        }
    }
}
