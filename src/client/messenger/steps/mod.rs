//! The rules of a messenger. Each method of [`Step`] runs inside one transaction.
//!
//! On the way out, `sending` puts messages into the outbox, `outbox` turns them into envelopes, `retransmission` decides what
//! is sent again, and `outcomes` ends deliveries. On the way in, `admission` decides whether an envelope is read,
//! held or refused, `receiving` reads it, and `inbox` shows it.
//! Both ways use the ratchets in `sessions`, and `receipts` connects them. `own`
//! keeps the user's devices informed, `access_key` has the user's access key, and `upkeep` ends what is too old.

mod access_key;
mod admission;
mod inbox;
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

pub(super) use access_key::Action;
pub(super) use admission::{Admission, HeldKeys, Processed};
pub(super) use step::{PAGE_MAX, Step, StepContext};
