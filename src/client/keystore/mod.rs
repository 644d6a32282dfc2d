//! The key store: all keys, sessions and trust decisions of a device, in one SQLite file.
//!
//! Each method is one transaction, which is on disk when the method returns (write-ahead log,
//! `synchronous = FULL`). Tasks and processes may share a file; they take turns. Secrets and pins are
//! sealed under a random data key, which a passphrase or a key kept elsewhere unlocks. An erased secret
//! is overwritten in the file and gone from the log (`secure_delete`, then a checkpoint that truncates the
//! log).
//!
//! Anyone who reads the file learns who the peers are, and how many handshakes there were and when. A file
//! system or a flash translation layer may keep copies of blocks that were overwritten; they hold sealed
//! secrets. A file that is replaced by an older copy of itself opens; see
//! [`Client::discard_prekeys`](crate::Client::discard_prekeys).

pub(crate) mod change;
mod check;
mod db;
mod decision;
mod device;
mod error;
mod events;
pub(crate) mod export;
mod handshake;
mod lock;
mod log_check;
mod pin;
mod record;
mod schema;
mod seal;
mod store;

pub use error::KeyStoreError;
pub use export::Export;
pub use lock::{Passphrase, StoreKey, Unlock};
pub use record::{KeysErased, MissingPreKey, Peer, Role, Session, SessionId};
pub(crate) use record::{OneTimePreKeyRecord, Started};
#[cfg(test)]
pub(crate) use store::CrashPoint;
pub use store::SqliteKeyStore;

#[cfg(test)]
mod tests;
