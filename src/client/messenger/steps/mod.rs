//! The rules of a messenger. Each method of [`Step`] runs inside one transaction.
//!
//! A file calls only the files above it in this table.
//!
//! | file | what it does |
//! |---|---|
//! | `step` | has the transaction, the time and the trust records |
//! | `messages` | stores notices and sync messages, and reads payloads |
//! | `own` | keeps the user's devices and contacts informed |
//! | `access_key` | agrees on the user's access key |
//! | `sessions` | begins and replaces sessions, and runs their ratchets |
//! | `retransmission` | decides what is sent again, and for how long |
//! | `outcomes` | ends deliveries, and reports them |
//! | `receipts` | writes and applies receipts and resend requests |
//! | `sending` | moves messages to the outbox |
//! | `outbox` | turns them into envelopes |
//! | `receiving` | reads the envelopes of trusted devices |
//! | `admission` | decides whether an envelope is read, held or refused |
//! | `inbox` | shows what has arrived |
//! | `upkeep` | erases what is too old |

mod access_key;
mod admission;
mod inbox;
mod messages;
mod outbox;
mod outcomes;
mod own;
mod receipts;
mod receiving;
mod retransmission;
mod sending;
mod sessions;
mod step;
mod upkeep;

pub(super) use admission::{Admission, HeldKey, Processed};
pub(super) use step::{PAGE_MAX, Step, StepContext};
