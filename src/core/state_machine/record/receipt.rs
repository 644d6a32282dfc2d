//! Receipts: the outcomes of recent publishes and removals, for their retries.
//!
//! A receipt is stored under a hash of its user, and nothing in the account refers to it. So it
//! moves in a split, outlasts an erasure, and can belong to a user who does not exist. It is
//! deleted with the idempotency record of its batch.

use oncekey_types::Epoch;
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::{
    command::WriteId,
    digest::{self, IdempotencyTag, UserTag},
    outcome::{Outcome, Published, Refusal},
};

pub(crate) struct ReceiptKey(UserTag, IdempotencyTag);

impl ReceiptKey {
    /// Returns `None` for a write without an idempotency key.
    pub(crate) fn of(write: &WriteId, epoch: Epoch) -> Option<Self> {
        let key = write.idempotency_key.as_ref()?;
        Some(Self(digest::user(&write.user), digest::write(epoch, write.device, key)))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    #[serde(with = "oncekey_types::octets")]
    pub(crate) digest: [u8; 32],
    pub(crate) outcome: Outcome,
}

impl Receipt {
    /// Returns the outcome for a later `write` with the same idempotency key: the saved outcome if
    /// the write is a retry, and a refusal if its content differs.
    pub(crate) fn outcome_for(self, write: &WriteId) -> Outcome {
        if self.digest != write.digest {
            return Outcome::Refused(Refusal::IdempotencyKeyReused);
        }

        match self.outcome {
            Outcome::Published(first) => Outcome::Published(Published { repeated: true, ..first }),
            outcome => outcome,
        }
    }
}

impl BincodeValue for Receipt {
    const KIND: Kind = Kind::Receipt;
}

impl Key for ReceiptKey {
    type Value = Receipt;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&self.0.0);
        bytes.raw(&self.1.0);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(size_of::<UserTag>() + size_of::<IdempotencyTag>()).map(drop)
}
