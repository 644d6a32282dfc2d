//! The client library of Oncekey: it keeps a device's keys, publishes them, fetches those of other users, and starts
//! sessions with PQXDH. It treats every server as one that may crash, be cut off or lie.
//!
//! A device has a [`Client`]: its long-term keys, a [key store](SqliteKeyStore) and a [`Transport`] to the servers. Bob
//! publishes; Alice fetches, gets one bundle for each of Bob's devices, and sends a first message to each; Bob's
//! devices receive theirs. `docs/client-guide.md` says what an application has to call when, and what to ask its users.
//!
//! ```no_run
//! # async fn story() -> Result<(), Box<dyn std::error::Error>> {
//! use oncekey_client::{
//!     Client, FetchOptions, NewDevice, handshake::Received, SqliteKeyStore, Unlock,
//!     http::{HttpTransport, Config},
//! };
//!
//! # fn deliver(_: &[u8]) -> Vec<u8> { Vec::new() }
//! let endpoints = vec!["127.0.0.1:8081".parse()?, "127.0.0.1:8082".parse()?];
//! let nodes = HttpTransport::new(Config::new(endpoints, "alice/1".parse()?)?);
//!
//! // Once for each device. Later: `Client::open`.
//! let unlock = Unlock::passphrase("correct horse battery staple")?;
//! let store = SqliteKeyStore::open("alice", &unlock)?;
//! let alice = Client::create(store, nodes.clone(), NewDevice::new("alice".parse()?, 1))?;
//! let store = SqliteKeyStore::open("bob", &unlock)?;
//! let bob = Client::create(store, nodes, NewDevice::new("bob".parse()?, 1))?;
//!
//! alice.publish(100).await?;
//! bob.publish(100).await?;
//!
//! let fetched = alice.fetch(&"bob".parse()?, &FetchOptions::default()).await?;
//! for device in fetched.bundles {
//!     let outgoing = alice.initiate(device.bundle?, b"hello", b"")?;
//!     match bob.receive(&deliver(&outgoing.message), b"").await? {
//!         Received::New { payload, session } => {
//!             // Anybody can claim to be alice: show a name only when it is verified.
//!             assert_eq!(session.peer.verified(), Some(alice.address()));
//!             assert_eq!(payload.as_bytes(), b"hello");
//!             assert_eq!(session.id, outgoing.session.id);
//!         }
//!         Received::Duplicate { .. } => {} // delivered before: nothing to show
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # What you can rely on
//!
//! * A fetch uses at most one one-time prekey of each device, however often it is retried, at any node.
//! * A write is stored before it is sent, and sent again byte for byte until it is answered. So the servers never have
//!   a key whose secret was lost in a crash.
//! * A message is delivered at most once. Its one-time prekey's secret is erased in the transaction that stores the
//!   session; a message that cannot be decrypted erases nothing.
//! * Secrets are encrypted in the key store, with a passphrase or a key kept elsewhere.
//! * The key store *pins* the keys of a peer when it first trusts them. Whatever contradicts a pin becomes a
//!   [`TrustEvent`], and takes no effect before the application has [answered](Client::answer) it.
//!
//! # The folders
//!
//! Each folder imports only from those listed before it.
//!
//! | folder | what it does |
//! |---|---|
//! | `protocol/` | makes writes, parses bundles and device lists, defines the changes of trust; no I/O |
//! | `check/` | decides whether to believe what servers say about a user; no I/O |
//! | `transport/` | carries a call to some node, and tries others if that fails |
//! | `keystore/` | keeps keys, sessions and pins in SQLite, one transaction for each method |
//! | `ratchet.rs` | continues a session with a Double Ratchet (feature `ratchet`) |
//! | `flows/` | the methods of [`Client`], which call all of these in an order that survives a crash |
//!
//! # How a publish works
//!
//! 1. `flows/publish/write.rs` first sends again the write that an earlier call has left without an answer, if any, and
//!    `flows/publish/status.rs` asks what the servers have of a registered device.
//! 2. `protocol/device.rs` generates and signs the missing keys. The write gets the device's next sequence number, by
//!    which the servers recognize it if it arrives twice.
//! 3. `keystore/device.rs` stores the write together with the new secrets.
//! 4. `flows/ask.rs` sends it until two nodes acknowledge it, because one could acknowledge it and drop it.
//! 5. `keystore/device.rs` stores the outcome. If the servers found the write out of date, it is made again with higher
//!    numbers. If the outcome is unknown, the write stays stored for step 1.
//!
//! # How a fetch works
//!
//! 1. `flows/sessions/fetch.rs` chooses an idempotency key, and `transport/http/client.rs` sends the same bytes to one
//!    node after the other until one answers. The key makes them all hand out the same one-time prekeys.
//! 2. Meanwhile `flows/contacts/users.rs` asks two nodes for the user's devices and signed device list, unless the pins
//!    may be enough. Both requests run at once, so that a first contact takes one round trip to the leader. With
//!    [`Config::require_tlog`], the user is checked before the fetch, which takes one more.
//! 3. `keystore/check.rs` runs `check/` on what the nodes have said. It compares that with the pins and with the
//!    transparency log, and stores the new list, or a question for the user, in the same transaction.
//! 4. `fetch.rs` verifies the signatures of each bundle, and that its identity key is one of that user's. If a bundle
//!    is refused, it asks other nodes, under the same idempotency key.
//! 5. The application passes each [`CheckedBundle`] to `flows/sessions/initiate.rs`, which runs the handshake of the
//!    crate `oncekey-x3dh` and stores the session and the first message before it returns them.
//!
//! # How a receive works
//!
//! 1. `flows/sessions/receive.rs` loads the prekeys that the message names, looks whether it is a replay, and decrypts
//!    it. Nothing has changed so far.
//! 2. Anybody can claim any name, so `flows/sessions/sender.rs` asks two nodes whether the sender's identity key is
//!    registered for it. Their answers go through the same check as for a fetch. If no server answers, the session will
//!    be [unverified](Peer::Unverified).
//! 3. `keystore/handshake.rs` remembers the handshake, erases the one-time prekey's secret and stores the session, in
//!    one transaction. Only then does the application get the plaintext.
//!
//! # Why it is built this way
//!
//! **The client stores first and acts afterwards,** because a phone ends a process at any moment. Every step can be
//! repeated, and *unknown* is an outcome of its own: a timeout never counts as a refusal.
//!
//! **It does not believe a single node.** Raft protects against crashes, not against a node that an attacker controls.
//! So a second node must confirm what one says about a user, unless a signature or a fresh proof of the transparency
//! log proves it. One module, `check/`, makes that decision for senders and receivers alike, and only it can make the
//! value for which the key store marks a session as verified.
//!
//! **The key store is SQLite and not a trait,** because the guarantees above are its transactions. Methods that are not
//! `async` block until theirs is on disk. The `async` ones commit on a blocking thread of tokio, except for
//! [`send_to_all`](Client::send_to_all), which calls [`initiate`](Client::initiate), and for
//! [`receive`](Client::receive). On another thread, its commit would go on after the future was dropped, and the payload
//! would be lost.
//!
//! # What it leaves out
//!
//! * It does not deliver messages. The application carries the bytes from Alice to Bob, and sends them again until Bob
//!   answers.
//! * It does not store plaintext. If the process ends between a receive and the application's own storage, that payload
//!   is lost.
//! * It does not log users in: tokens come from the operator's account system.
//! * It has no groups, and it refuses the bundles of devices that use libsignal or MLS.
//! * It believes two nodes that lie together about a new contact, and the only node of a device that knows only one.
//!   A transparency log or a [safety number](Client::safety_number) detects that; see `docs/threat-model.md`.

#![deny(missing_docs)]

mod check;
#[cfg(test)]
mod fake_server;
mod flows;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod keystore;
mod messenger;
mod protocol;
mod transport;

pub use check::Unconfirmed;
pub use flows::{
    BundleRefused, CheckedBundle, Client, Config, DeviceBundle, DeviceOutcome, FanOut, FetchError,
    FetchOptions, Fetched, InitiateError, ListError, MaintenanceResult, NewDevice, Outgoing,
    ParsePresetError, Preset, ReceiveError, Reports, SafetyNumberError, SendError, StatusReport,
    UserFetched, WriteError,
};
pub use keystore::{
    Export, KeyStoreError, KeysErased, MissingPreKey, Passphrase, Peer, Role, Session, SessionId,
    SqliteKeyStore, StoreKey, Unlock,
};
pub use messenger::{
    DeviceInfo, Envelope, Error, Item, LeftOut, Message, Messenger, Question, QuestionKind,
    Received, SessionInfo, Undelivered, Unreadable,
};
#[cfg(feature = "qr")]
pub use protocol::qr;
pub use protocol::{
    AccountChanged, BundleMalformed, Change, Contradiction, Demand, DeviceListRefused,
    DevicesChanged, IdentityChanged, Lifetimes, ListContradiction, LogContradiction, NewDevices,
    PairingCode, PairingCodeError, PinnedDeviceList, PlanError, PoolPlan, PoolPlanSteps, StartOver,
    TrustDecision, TrustEvent, TrustEventId, UnconfirmedList, UnlistedDevices,
};
pub use protocol::{ContactCode, ContactCodeError, Reason};
pub use transport::{Attempt, AttemptFailure, Attempts, CallError, Route, Verdict, http};

/// The handshake alone, for applications with a ratchet of their own.
pub mod handshake {
    pub use crate::flows::Received;
}

// For a transport of your own.
pub use protocol::{Method, SignatureFields, Signer};
pub use transport::{
    Call, Credentials, EventSource, Response, SignedEpoch, Subscribe, Transport, decode_reply,
};

// For programs that make writes without a key store, such as load generators.
pub use protocol::{
    Device, DeviceState, HeldSignedPreKey, ListChange, PendingWrite, PreparedWrite, Signing,
    WriteKind,
};

// The types of our other crates that appear in the signatures above, so that an application needs only this crate.
pub use oncekey_api::{
    Code, Problem,
    bundle::OneTimePreKeyStatus,
    device::{Pool, Registered, Status},
    event::Event,
    report::Report,
};
pub use oncekey_tlog::{Listed, Proof, ProofError, TlogPolicy};
pub use oncekey_types::{
    CallerId, DeviceId, Epoch, IdempotencyKey, LogIndex, OneTimePreKeyId, RegistrationId, Seq,
    ShardId, SignedPreKeyId, Slot, TimestampMs, UnixSeconds, UserId, key::DeviceList,
};
pub use oncekey_x3dh::{
    Address, Bundle, Failure, LocalDevice, SafetyNumber, SessionKeys, Suite,
    bundle::BundleError,
    device_list::{DeviceListError, ListedDevice, SuccessionError, VerifiedDeviceList},
    initiator::{KeyAgreementError, PayloadTooLong},
    keys::{
        AccountKeyPair, AccountPublic, AuthenticationKeyPair, IdentityKeyPair, IdentityPublic,
        KemPreKeyPair, KeyError, OneTimePreKeyPair, OperatorKeyPair, OperatorPublic, Signature,
        SignedPreKeyPair,
    },
    pairing::{PairingData, PairingDataError},
    responder::{MessageRefused, OpenError, Payload},
    schedule::AppAdTooLong,
};
