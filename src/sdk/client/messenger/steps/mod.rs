//! The protocol logic of a messenger. A [`Step`] is an open transaction on the key store, and all
//! its methods run inside that transaction.
//!
//! **A ratchet never leaves its transaction.** It is loaded, advanced and saved together with the
//! envelope that it has encrypted or the message that it has decrypted. So a crash can neither
//! reuse a message key nor lose a message. And because no ratchet stays in memory, a session cannot
//! be used after the key store has ended it (`docs/adr/0021-messenger.md`).
//!
//! A *delivery* tracks one message on its way to one recipient device. The *gate*
//! ([`oncekey_trust::Gate`]) says which devices of a user may be written to and read from.
//!
//! A file calls only the files above it in this table.
//!
//! | file | what it does |
//! |---|---|
//! | `step` | has the transaction, the time, the trust records and the stored payloads |
//! | `own` | keeps the user's devices and contacts informed |
//! | `access_key` | agrees on the user's access key |
//! | `sessions` | begins and replaces sessions, and runs their ratchets |
//! | `deliveries` | decides when a delivery is retransmitted or given up, and reports the outcome |
//! | `receipts` | writes and applies receipts and resend requests |
//! | `sending` | moves messages to the outbox |
//! | `outbox` | turns them into envelopes |
//! | `announce` | tells everybody when the user's devices have changed |
//! | `receiving` | reads the envelopes of trusted devices |
//! | `former` | reads the messages of devices that their users no longer have |
//! | `admission` | decides whether an envelope is read, held or refused |
//! | `mailbox` | admits a page of envelopes |
//! | `inbox` | shows what has arrived |
//! | `upkeep` | erases what is too old |

mod access_key;
mod admission;
mod announce;
mod deliveries;
mod former;
mod inbox;
mod mailbox;
mod outbox;
mod own;
mod receipts;
mod receiving;
mod sending;
mod sessions;
mod step;
mod upkeep;

pub(super) use admission::{Admission, HeldKey, Processed};
pub(super) use step::{PAGE_MAX, Step, StepContext};
