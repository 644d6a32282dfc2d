//! Keeps all that a device must remember. Whatever has to change together is one method of [`SqliteKeyStore`], and
//! so one transaction; no SQL exists outside this folder.
//!
//! * `store` opens the file, `db` is an open transaction, and `schema.sql` has the tables. `schema` migrates them.
//! * `lock` encrypts the data key under a passphrase, and `seal` encrypts each secret under the data key.
//!   `reseal` encrypts them all again, under a new data key.
//! * `account` has the account key and its successor, and `expiry` erases old prekeys.
//! * `device` has the device's own keys and writes, and `handshake` its sessions, whose types are in `record`.
//!   `prekeys` has its one-time KEM prekeys.
//! * `events` has the changes of trust, encoded by `change`; `log_check` has what the transparency log has said; and
//!   `pin` has the trusted keys. `check` and `decision` change all three at once, after servers or the user have
//!   answered.
//! * `queues/` has the tables of a messenger, which combines their changes into transactions itself.
//! * `export` makes a backup of the identity, and `export_file` locks it.

mod account;
pub(crate) mod change;
mod check;
mod db;
mod decision;
mod device;
mod error;
mod events;
mod expiry;
pub(crate) mod export;
mod export_file;
mod handshake;
mod lock;
mod log_check;
mod pin;
mod prekeys;
pub(crate) mod queues;
mod record;
mod reseal;
mod schema;
mod seal;
mod store;

pub use error::KeyStoreError;
pub(crate) use expiry::Clock;
pub use export::Export;
pub use lock::{Passphrase, StoreKey, Unlock};
pub(crate) use prekeys::KemPreKeyRecord;
pub use record::{MissingPreKey, Peer, Role, Session, SessionId};
pub(crate) use record::{OneTimePreKeyRecord, Started};
#[cfg(test)]
pub(crate) use store::CrashPoint;
pub use store::SqliteKeyStore;

#[cfg(test)]
mod tests;
