//! Stores everything that a device must remember. Changes that must be atomic are one method of
//! [`SqliteKeyStore`], which runs one transaction. There is no SQL outside this folder.
//!
//! * `store` opens the file, `db` is an open transaction, and `schema.sql` has the tables. `schema`
//!   migrates them.
//! * `lock` encrypts the data key under a passphrase, and `seal` encrypts each secret under the
//!   data key. `hide` encrypts the names and keys of peers, so that queries still find them.
//!   `reseal` encrypts them all again, under a new data key.
//! * `account` has the account key and its successor, and `expiry` erases old prekeys.
//! * `device` has the device's own keys and writes, and `handshake` its sessions, whose types are
//!   in `record`. `prekeys` has its one-time KEM prekeys, and `ratchet` seals a ratchet with its
//!   peer.
//! * `clock` keeps the confirmed time, and corrects timestamps that were written while the clock
//!   was wrong.
//! * `trust` has the trust record of each user, and `tombstone` what remains of a forgotten user.
//! * `queues/` has the tables of a messenger, which combines their changes into transactions
//!   itself. `new_devices` extends its open deliveries when a device list changes.
//! * `export` makes a backup of the identity, and `export_file` locks it.

mod account;
mod cache;
mod clock;
mod db;
mod device;
mod durability;
mod error;
mod expiry;
pub(crate) mod export;
mod export_file;
mod handshake;
mod hide;
mod lock;
mod new_devices;
mod prekeys;
pub(crate) mod queues;
mod ratchet;
mod record;
mod reseal;
mod schema;
mod seal;
mod store;
mod tombstone;
mod trust;

pub(crate) use durability::Durability;
pub use error::KeyStoreError;
pub use export::Export;
pub use lock::{Passphrase, StoreKey, StoreSecret};
pub use oncekey_trust::protocol::SessionId;
pub(crate) use prekeys::{KemPreKeyRecord, PreKeysLeft};
pub use record::{MissingPreKey, Peer, Role, Session};
pub(crate) use record::{OneTimePreKeyRecord, SignedPreKeyRecord, Started};
#[cfg(test)]
pub(crate) use store::CrashPoint;
pub use store::SqliteKeyStore;
pub(crate) use trust::is_account_confirmed;

#[cfg(test)]
mod tests;
