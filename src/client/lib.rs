//! The client library of Oncekey: start with [`Messenger`].

#![deny(missing_docs)]

mod check;
#[cfg(test)]
mod fake_server;
mod flows;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
mod keystore;
mod messenger;
mod protocol;
mod transport;

pub use flows::{Config, Preset};
pub use keystore::{KeyStoreError, Passphrase, StoreKey, Unlock};
pub use messenger::{
    DeviceInfo, Envelope, Error, Item, LeftOut, Message, Messenger, Question, QuestionKind,
    Received, SessionInfo, Undelivered, Unreadable,
};
pub use oncekey_types::{DeviceId, TimestampMs, UserId};
pub use oncekey_x3dh::{Address, SafetyNumber};
#[cfg(feature = "qr")]
pub use protocol::qr;
pub use protocol::{
    ContactCode, ContactCodeError, PairingCode, PairingCodeError, Reason, TrustDecision,
};
pub use transport::http;

/// The types of the fields of [`Config`]. Most applications take a [`Preset`] and need none of them.
pub mod config {
    pub use oncekey_tlog::TlogPolicy;

    pub use crate::{
        flows::Reports,
        protocol::{Demand, Lifetimes, NewDevices, PoolPlan},
    };
}

/// What only Oncekey's own tools and tests use: single calls, other transports, and writes without a key store. It may
/// change in any version, as may the methods that are hidden from the documentation.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        protocol::{
            Device, DeviceState, ListChange, Method, PreparedWrite, SignatureFields, Signer,
            Signing,
        },
        transport::{
            Attempt, AttemptFailure, Attempts, Call, Credentials, EventSource, Response, Route,
            SignedEpoch, Subscribe, Transport, Verdict, decode_reply,
            http::{connect::Connector, events::EventStream},
        },
    };
}
