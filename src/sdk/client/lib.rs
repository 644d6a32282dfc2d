//! The client library of Oncekey: end-to-end encrypted conversations between all devices of users.
//! It assumes that any server may crash, become unreachable or lie.
//!
//! Each device has a [`Messenger`]. It keeps keys, sessions and trust in a folder, and gives the
//! application two queues:
//!
//! ```no_run
//! # use oncekey_client::{Address, Config, Messenger, StoreSecret, http::HttpTransport};
//! # mod mailbox {
//! #     pub fn put(_: &oncekey_client::Address, _: &[u8]) {}
//! #     pub fn list() -> Vec<Vec<u8>> { Vec::new() }
//! #     pub fn delete(_: &[u8]) {}
//! # }
//! # async fn run(secret: StoreSecret, transport: HttpTransport)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! let chat =
//!     Messenger::open("keys", secret, transport, "alice/1".parse()?, Config::default()).await?;
//! let sync_again_after = chat.sync().await?;
//! chat.send("message 1", &["bob"], "hello").await?;
//!
//! let envelopes = mailbox::list();
//! chat.receive_all(&envelopes).await?;
//! for envelope in envelopes {
//!     mailbox::delete(&envelope);
//! }
//! while let page @ [_, ..] = &chat.outbox().await?[..] {
//!     for envelope in page {
//!         mailbox::put(&envelope.to, &envelope.bytes);
//!     }
//!     chat.mark_all_sent(page).await?;
//! }
//! while let page @ [_, ..] = &chat.inbox().await?[..] {
//!     for item in page {
//!         println!("{item}");
//!     }
//!     chat.acknowledge_all(page).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The application provides the mailbox and the logins. `docs/build/messenger.md` has a complete
//! program. The guides beside it explain how to pair devices and how to handle trust events. If you
//! have your own ratchet, use [`handshake`].
//!
//! # What you can rely on
//!
//! * A message reaches each trusted device of its recipients exactly once, or its sender gets a
//!   report. The mailbox may delay, reorder, duplicate and lose envelopes, and the process may end
//!   at any moment.
//! * Only devices on their user's signed list can send and receive messages. A sender stops writing
//!   to a removed device as soon as it learns of the removal, and at the latest after
//!   [`Config::max_list_age`].
//! * Every message says how well its sender is [verified](Verification), and no server can replace
//!   a key unnoticed.
//! * Sessions begin with PQXDH and continue with the Double Ratchet. A broken session is repaired,
//!   and messages that could not be decrypted are sent again.
//! * An [`Envelope`] hides its sender (sealed sender). If a conversation begins with a
//!   [`ContactCode`], no request to the servers identifies both users, unless the servers refuse
//!   the access key and the device [falls back](Config::token_fallback) to its token.
//! * Secrets and messages are encrypted on disk, and erased when they are no longer needed.
//!
//! # The folders
//!
//! [`oncekey_trust`] decides what is trusted about a user, and [`oncekey_http`] carries calls to
//! the servers. Each folder imports only from those listed before it.
//!
//! | folder | what it does |
//! |---|---|
//! | `platform/` | has the files and locks of an operating system, or of WebAssembly |
//! | `protocol/` | builds write requests; parses packets and pairing codes; no I/O |
//! | `keystore/` | keeps keys, sessions, trust records and queues in SQLite |
//! | `flows/` | publishes, fetches and runs handshakes, in an order that survives a crash |
//! | `messenger/` | moves messages between the queues and the ratchets |
//!
//! # How a message travels
//!
//! 1. `send` stores it, with a *delivery* to each recipient and to this device's own user
//!    (`messenger/steps/sending.rs`).
//! 2. `messenger/api/lookups.rs` looks up each user whose device list is older than ten minutes.
//!    The delivery to a user then becomes one to each device that [`oncekey_trust::Gate`] allows.
//! 3. `messenger/api/delivery.rs` fetches bundles for the devices without a session; for a first
//!    contact, it does so concurrently with step 2. One transaction starts the sessions, saves
//!    their ratchets and fills the outbox.
//! 4. The recipient opens the envelope, and holds it until it has checked the sender's device list
//!    as in step 2. One transaction erases the one-time prekeys, saves the ratchet and fills the
//!    inbox (`messenger/steps/receiving.rs`).
//! 5. The recipient's next outbox has a receipt, which ends the delivery. Without one, the delivery
//!    is due again.

#![deny(missing_docs)]

#[cfg(test)]
mod fake_server;
mod flows;
#[cfg(feature = "test-util")]
pub mod fuzzing;
pub mod handshake;
mod keystore;
mod messenger;
mod platform;
mod protocol;

pub use flows::{Config, Preset, SafetyNumbers};
pub use keystore::{KeyStoreError, Passphrase, StoreKey, StoreSecret};
pub use messenger::{
    Cancellation, ContactInfo, Delivered, DeviceInfo, Envelope, Error, FormerDeviceMessage, Item,
    Message, Messenger, Received, SessionInfo, SilentDevice, UnconfirmedDelivery, Undelivered,
    Unreadable, UnsentRecipient,
};
pub use oncekey_http::NetworkError;
pub use oncekey_trust::{
    Lookups, TrustEvent, TrustEventKind, Verification,
    protocol::{ContactCode, ContactCodeError, Reason, TrustDecision},
};
pub use oncekey_types::{DeviceId, TimestampMs, UserId};
pub use oncekey_x3dh::{Address, SafetyNumber};
#[cfg(feature = "qr")]
pub use protocol::qr;
pub use protocol::{PairingCode, PairingCodeError};

/// Calls over HTTP, to a load balancer or to any node that answers. [`oncekey_http`] describes
/// retries, timeouts, proxies and TLS.
pub mod http {
    pub use oncekey_http::{
        Backoff, CallerId, Endpoint, EndpointError, HttpConfig, HttpConfigError, HttpTransport,
        OperatorPublic, Token, TokenError, TokenFile, TokenFuture, TokenSource,
    };
    #[cfg(not(target_family = "wasm"))]
    pub use oncekey_http::{Dial, Dialing, NodeConnection};
    #[cfg(feature = "tls")]
    pub use oncekey_http::{PemError, Tls, TlsError};
}

/// The types of the fields of [`Config`]. Most applications use a [`Preset`] and need none of them.
pub mod config {
    pub use oncekey_tlog::TlogPolicy;

    pub use crate::{
        flows::Reports,
        protocol::{Demand, Lifetimes, PoolPlan},
    };
}

/// Items that only Oncekey's own tools and tests use: single calls, other transports, and writes
/// without a key store. It may change in any version, as may the methods that are hidden from the
/// documentation.
#[doc(hidden)]
pub mod internal {
    pub use oncekey_http::{
        Attempt, AttemptFailure, AttemptVerdict, Attempts, Backend, Call, Credentials, Decoder,
        EventStream, Method, Patience, Response, ResponseRoute, Sending, SignatureFields,
        SignedEpoch, Signer, Subscribing, Transport, decode_reply,
    };
    #[cfg(not(target_family = "wasm"))]
    pub use oncekey_http::{Connector, runtime::run_blocking_work_inline};
    pub use oncekey_trust::protocol::{Fingerprint, ListChange};

    pub use crate::protocol::{
        Device, DeviceState, PoolRefill, PreparedWrite, Refill, Registration, Signing,
    };
}

/// Compiles the program in the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/build/messenger.md")]
struct Guide;
