//! Admits many envelopes in one transaction, which saves a checkpoint for each of the others.
//!
//! Each envelope is treated as if it came alone, and those of one user keep their order. So an
//! envelope is left for a later transaction if an earlier one of its user waits for a lookup, or if
//! it begins a session after another: its handshake is opened outside the transaction, against the
//! prekeys that the earlier handshake has left.

use std::{collections::VecDeque, ops::ControlFlow};

use oncekey_trust::{Traffic, protocol::Reason};
use oncekey_types::UserId;

use super::{
    admission::{Admission, Incoming, unseal},
    step::{Result, Step, StepContext},
};
use crate::keystore::SqliteKeyStore;

/// The most users who are looked up after one transaction. Their envelopes are held meanwhile, and
/// take at most half of the room for those of strangers.
const LOOKUPS_MAX: usize = 16;

/// The envelopes of a page that have yet to be admitted.
pub(in crate::messenger) struct Unread(VecDeque<Pending>);

struct Pending {
    /// Its position in the page.
    position: usize,
    bytes: Vec<u8>,
    incoming: std::result::Result<Incoming, Reason>,
}

/// What a transaction has done with the envelopes at these positions of the page.
pub(in crate::messenger) type Admitted = Vec<(usize, Admission)>;

impl Unread {
    pub(in crate::messenger) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl StepContext {
    pub(in crate::messenger) fn unseal_page(&self, envelopes: Vec<Vec<u8>>) -> Unread {
        let pending = envelopes.into_iter().enumerate().map(|(position, bytes)| Pending {
            position,
            incoming: unseal(&self.device, &bytes),
            bytes,
        });
        Unread(pending.collect())
    }

    /// Admits the first of the `unread` envelopes and as many more as it can, and returns the rest.
    pub(in crate::messenger) fn admit_some(
        &self,
        store: &SqliteKeyStore,
        mut unread: Unread,
    ) -> Result<(Admitted, Unread)> {
        for incoming in unread.0.iter_mut().filter_map(|pending| pending.incoming.as_mut().ok()) {
            self.open_handshake(store, incoming)?;
            if incoming.begins_session() {
                break;
            }
        }
        self.transact(store, |step| step.admit_some(unread.0))
    }
}

impl Step<'_> {
    fn admit_some(&self, mut unread: VecDeque<Pending>) -> Result<(Admitted, Unread)> {
        let mut admitted = Admitted::new();
        let mut left = VecDeque::new();
        let mut waiting = Vec::<UserId>::new();

        while waiting.len() < LOOKUPS_MAX
            && let Some(Pending { position, bytes, incoming }) = unread.pop_front()
        {
            let admission = match incoming {
                Err(reason) => Admission::Done(self.refuse(Traffic::Payload, reason)?.into()),
                Ok(incoming) if waiting.contains(incoming.user()) => {
                    left.push_back(Pending { position, bytes, incoming: Ok(incoming) });
                    continue;
                }
                Ok(incoming) => match self.admit(&incoming, &bytes)? {
                    ControlFlow::Break(admission) => admission,
                    ControlFlow::Continue(_) if incoming.has_unopened_handshake() => {
                        left.push_back(Pending { position, bytes, incoming: Ok(incoming) });
                        break;
                    }
                    ControlFlow::Continue(gate) => {
                        Admission::Done(self.read_incoming(incoming, &gate)?)
                    }
                },
            };

            if let Admission::NeedsLookup(user, _) = &admission {
                waiting.push(user.clone());
            }
            admitted.push((position, admission));
        }

        // The prekeys may change before the next transaction.
        left.append(&mut unread);
        let unsealed = left.iter_mut().filter_map(|pending| pending.incoming.as_mut().ok());
        unsealed.for_each(Incoming::close_handshake);
        Ok((admitted, Unread(left)))
    }
}
