//! Lets a follower recognize the commands that it has forwarded, and take their outcomes from its
//! own replica. `group/early_commit.rs` says why.
//!
//! Forwarded commands carry a [`Ticket`]. The leader announces where it has put them, and the apply
//! thread hands their outcomes to whoever waits for that ticket.

use std::{collections::HashMap, ops::Range};

use oncekey_state_machine::outcome::Outcome;
use oncekey_types::LogIndex;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::replication::types::{Claim, LogId, Ticket};

/// The outcomes of the commands with one ticket, and the index of their entry.
pub(crate) type Redeemed = (Vec<Outcome>, LogIndex);

/// The tickets whose outcomes somebody expects from this replica.
#[derive(Default)]
pub(crate) struct Claims(Mutex<HashMap<Ticket, Waiting>>);

struct Waiting {
    /// The entry with the commands, and their positions in it, once the leader has announced them.
    place: Option<(LogId, Range<usize>)>,
    reply: oneshot::Sender<Redeemed>,
}

/// The claims on an entry that is being applied.
#[derive(Default)]
pub(crate) struct Claimed {
    /// The positions of each claim's commands.
    pub(super) commands: Vec<Range<usize>>,
    replies: Vec<oneshot::Sender<Redeemed>>,
}

impl Claims {
    /// Waits until this replica has applied the commands with `ticket`. That may never happen, so
    /// the caller needs another source of the outcomes.
    pub(crate) async fn redeem(&self, ticket: Ticket) -> Option<Redeemed> {
        let (reply, outcomes) = oneshot::channel();
        self.0.lock().insert(ticket, Waiting { place: None, reply });
        let _forget = Forget(self, ticket);
        outcomes.await.ok()
    }

    /// Notes the `claims` that a leader has announced for `entry`. Those of other nodes are
    /// ignored.
    pub(crate) fn place(&self, entry: LogId, claims: Vec<Claim>) {
        let mut waiting = self.0.lock();
        for Claim { ticket, commands } in claims {
            if let Some(waiting) = waiting.get_mut(&ticket) {
                waiting.place = Some((entry, commands));
            }
        }
    }

    /// Removes the claims on `entry`. Its whole id must match, because a later leader may have put
    /// other commands at the announced index.
    pub(super) fn take(&self, entry: LogId) -> Claimed {
        let is_in_entry = |_: &Ticket, waiting: &mut Waiting| {
            waiting.place.as_ref().is_some_and(|(announced, _)| *announced == entry)
        };
        let mut waiting = self.0.lock();
        let taken = waiting.extract_if(is_in_entry);
        let taken = taken.filter_map(|(_, Waiting { place, reply })| Some((place?.1, reply)));
        let (commands, replies) = taken.unzip();
        Claimed { commands, replies }
    }
}

impl Claimed {
    /// Gives each claim its part of the `outcomes` of the entry `index`.
    pub(super) fn answer(self, outcomes: &[Outcome], index: LogIndex) {
        for (commands, reply) in self.commands.into_iter().zip(self.replies) {
            if let Some(own) = outcomes.get(commands) {
                // The leader's reply may have come first.
                let _ = reply.send((own.to_vec(), index));
            }
        }
    }
}

/// Removes a ticket when its caller stops waiting.
struct Forget<'a>(&'a Claims, Ticket);

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::NodeId;
    use tokio_test::{assert_pending, assert_ready, task};

    use super::*;
    use crate::replication::types::Vote;

    #[test]
    fn a_ticket_gets_only_its_own_outcomes_from_exactly_the_announced_entry() {
        let entry = |term| LogId::new(Vote::new(term, NodeId(1)).leader_id, 7);
        let outcomes = [Outcome::AccessKeyPut, Outcome::DeviceRemoved, Outcome::AccessKeyPut];
        let claims = Claims::default();
        let own = Claim { ticket: Ticket::random(), commands: 1..2 };
        let foreign = Claim { ticket: Ticket::random(), commands: 2..3 };
        let mut redeeming = task::spawn(claims.redeem(own.ticket));
        assert_pending!(redeeming.poll());

        claims.place(entry(1), vec![foreign, own]);
        claims.take(entry(2)).answer(&outcomes, LogIndex(7));
        assert_pending!(redeeming.poll());
        claims.take(entry(1)).answer(&outcomes, LogIndex(7));
        let expected = (vec![Outcome::DeviceRemoved], LogIndex(7));
        assert_eq!(assert_ready!(redeeming.poll()), Some(expected));
    }

    #[test]
    fn a_ticket_that_nobody_waits_for_is_forgotten() {
        let claims = Claims::default();
        assert_pending!(task::spawn(claims.redeem(Ticket::random())).poll());
        assert!(claims.0.lock().is_empty());
    }
}
