//! Lets a follower commit an entry as soon as it and the leader have it on disk, so that it can
//! answer a write after one round trip (ADR 38).
//!
//! Among three voters, the leader and any follower are a majority. The follower need not wait for
//! the leader to hear of that majority and report back:
//!
//! ```text
//! follower ── commands, ticket ──▶ leader
//!          ◀── entry ────────────
//!          ◀── announcement ─────  "I have synced the entry, and your commands are here in it"
//!          syncs, commits, applies, answers its client
//! ```
//!
//! # Why that is safe
//!
//! Raft commits an entry that a leader has stored on a majority in its own term. openraft believes
//! any commit index that it is given, so this module establishes each part of that rule:
//!
//! 1. **The leader has synced the entry.** Only the callback of its sync starts an announcement. An
//!    append proves nothing, because openraft replicates entries before they are on its own disk.
//! 2. **The follower has synced it.** Only an append that has succeeded counts.
//! 3. **The follower has accepted it from the leader that wrote it.** An entry that comes from a
//!    later leader can still be overwritten (figure 8 of the Raft paper). So both sides name whole
//!    log ids, which must have the same leader.
//! 4. **The two are a majority of each voter set.** The leader checks that in openraft's own state,
//!    and announces nothing while a change of the members is uncommitted.
//!
//! Then every later leader has the entry, whatever happens to these two nodes. No clock is
//! involved.
//!
//! # Reads
//!
//! A write can now be acknowledged before the leader knows that it is committed. So the leader
//! records each entry before it announces it, and its [read index](crate::group::read_index) and
//! its read points include [that entry](Group::announced). A restart loses the record, but also
//! ends the leadership. Announcements go to all followers, so that none has to wait for the
//! leader's commit before it reads. Any replica can treat the leader's own commit like an
//! announcement, and gets it with its read index.

use std::sync::{Arc, Weak};

use oncekey_types::{NodeId, ShardId};
use openraft::{RaftState, raft::AppendEntriesRequest};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::{
    environment::poll::poll_once,
    group::raft_group::Group,
    replication::{
        log_store::SyncedClaims,
        types::{Claim, LogId, TypeConfig, Vote, is_quorum},
    },
};

/// Tells a follower that the leader has `entry` on disk, and that the two of them are a quorum.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Announce {
    pub(crate) shard: ShardId,
    pub(crate) entry: LogId,
    pub(crate) claims: Vec<Claim>,
}

impl Group {
    /// Announces the entries with claims from now on, whenever this node leads.
    pub(crate) fn start_announcing(self: &Arc<Self>) {
        tokio::spawn(announce_in_order(Arc::downgrade(self), self.log.synced_claims()));
    }

    /// The last entry that this node has announced. A follower may have acknowledged it.
    ///
    /// Compare it as a whole log id: if it is of an earlier term, it may have been overwritten.
    pub(super) fn announced(&self) -> Option<LogId> {
        self.early_commit.lock().announced
    }

    async fn announce(&self, entry: LogId, claims: Vec<Claim>) {
        let me = self.me;
        let partners = self.raft.with_raft_state(move |state| partners(state, me, entry)).await;
        let partners = partners.unwrap_or_default();
        if partners.is_empty() {
            return;
        }

        self.early_commit.lock().announced = Some(entry);
        let announcement = Announce { shard: self.id, entry, claims };
        for follower in partners {
            self.pool.notify(follower, announcement.clone());
        }
    }

    /// Handles a leader's announcement. It waits for nothing, so that the claims on an entry are
    /// known before a later announcement commits it.
    pub(crate) fn note_announcement(&self, Announce { entry, claims, .. }: Announce) {
        self.applier.claims.place(entry, claims);
        self.note_committable(entry);
    }

    /// Notes an `entry` that its leader has announced to this node, or has already committed.
    pub(crate) fn note_committable(&self, entry: LogId) {
        let mut known = self.early_commit.lock();
        known.synced_by_leader = known.synced_by_leader.max(Some(entry));
        drop(known);
        self.commit_early();
    }

    /// Whether this follower has synced an entry of the leader with this `vote`, so that it can
    /// commit what that leader names.
    pub(crate) fn has_synced_from(&self, vote: Vote) -> bool {
        self.early_commit.lock().synced_here.is_some_and(|here| here.leader_id == vote.leader_id)
    }

    /// Notes that this follower has the log of `leader` on disk, up to the entry `last`.
    pub(super) fn note_synced(&self, leader: Vote, last: Option<LogId>) {
        let of_own_term = last.filter(|last| last.leader_id == leader.leader_id);
        let mut known = self.early_commit.lock();
        known.synced_here = known.synced_here.max(of_own_term);
        drop(known);
        self.commit_early();
    }

    /// Commits what both the leader and this follower have synced.
    fn commit_early(&self) {
        let known = *self.early_commit.lock();
        let Some((by_leader, here)) = known.synced_by_leader.zip(known.synced_here) else { return };
        let entry = by_leader.min(here);
        if by_leader.leader_id != here.leader_id || Some(entry) <= self.log.committed() {
            return;
        }
        let Some(_permit) = self.replica.permit_append() else { return };

        // This is the append that the leader would send a round trip later. If openraft's queue is
        // full, the commit waits for that one.
        let commit = AppendEntriesRequest {
            vote: Vote { leader_id: entry.leader_id, committed: true },
            prev_log_id: Some(entry),
            entries: Vec::new(),
            leader_commit: Some(entry),
        };
        let _ = poll_once(self.raft.append_entries(commit));
    }
}

/// Announces each entry that is `synced`, until the group has stopped.
async fn announce_in_order(group: Weak<Group>, mut synced: mpsc::UnboundedReceiver<SyncedClaims>) {
    while let Some((entry, claims)) = synced.recv().await {
        let Some(group) = group.upgrade() else { return };
        group.announce(entry, claims).await;
    }
}

/// The followers that can each commit `entry` together with its leader `me`.
fn partners(state: &RaftState<TypeConfig>, me: NodeId, entry: LogId) -> Vec<NodeId> {
    let members = state.membership_state.effective();
    let still_leads =
        state.server_state.is_leader() && state.vote_ref().leader_id == entry.leader_id;
    let are_members_committed = members.log_id().as_ref() <= state.local_committed();
    if !still_leads || !are_members_committed {
        return Vec::new();
    }

    let voter_sets = members.membership().get_joint_config();
    let is_partner = |follower: &NodeId| {
        *follower != me && is_quorum(|voter| voter == me || voter == *follower, voter_sets)
    };
    members.voter_ids().filter(is_partner).collect()
}
