//! The client library: publish, fetch, handshake.
//!
//! A device has a [`Client`]: its long-term keys, a [key store](keystore) and a way to reach the
//! servers. Bob publishes; Alice fetches, gets one bundle for each of Bob's devices, and sends a
//! first message to each; Bob's devices open theirs.
//!
//! ```no_run
//! # async fn story() -> Result<(), Box<dyn std::error::Error>> {
//! use oncekey_client::{
//!     Client, FetchOptions, NewDevice, Received, SqliteKeyStore, Unlock,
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
//! What you can rely on:
//!
//! * A fetch uses at most one one-time prekey of each device, however often it is retried, at any node.
//! * A write is stored before it is sent, and sent again byte for byte until it is answered. So the servers
//!   never have a key whose secret was lost in a crash.
//! * A message is delivered at most once. Its one-time prekey's secret is erased in the transaction that
//!   stores the session; a message that cannot be decrypted erases nothing.
//! * Secrets are encrypted in the key store, with a passphrase or a key kept elsewhere.
//! * The application learns of every change of trust and must answer it; see [`trust`].
//!
//! [`machine`] decides without any I/O, [`keystore`] stores, [`http`] retries, and [`Client`] calls them in the
//! right order. The feature `ratchet` continues from a [`Session`] with a Double Ratchet.

mod check;
#[cfg(test)]
mod fake_server;
mod flows;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod keystore;
mod protocol;
#[cfg(feature = "ratchet")]
pub mod ratchet;
mod transport;

pub use check::Unconfirmed;
pub use flows::{
    BundleRefused, CheckedBundle, Client, Config, DeviceBundle, DeviceOutcome, FanOut, FetchError,
    FetchOptions, Fetched, InitiateError, ListError, MaintenanceResult, NewDevice, Outgoing,
    ParsePresetError, Preset, ReceiveError, Received, Reports, SafetyNumberError, SendError,
    StatusReport, UserFetched, WriteError,
};
pub use keystore::{
    Export, KeyStoreError, KeysErased, MissingPreKey, Passphrase, Peer, Role, Session, SessionId,
    SqliteKeyStore, StoreKey, Unlock,
};
#[cfg(feature = "qr")]
pub use protocol::qr;
pub use protocol::{
    AccountChanged, BundleMalformed, Change, Contradiction, Demand, DeviceListRefused,
    DevicesChanged, IdentityChanged, Lifetimes, ListContradiction, LogContradiction, NewDevices,
    PairingCode, PairingCodeError, PinnedDeviceList, PlanError, PoolPlan, PoolPlanSteps, StartOver,
    TrustDecision, TrustEvent, TrustEventId, UnconfirmedList, UnlistedDevices,
};
pub use transport::{Attempt, AttemptFailure, Attempts, CallError, Route, Verdict, http};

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
