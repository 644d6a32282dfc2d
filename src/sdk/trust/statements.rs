//! What the devices of one user tell each other about a contact.
//!
//! There are two kinds of statement. *Decisions*, such as a block, are plain values: the last
//! writer wins, and its identity is not recorded. A *vouch* is one device's assertion of the
//! contact's account key and newest device list. A stolen device could vouch for a false key in
//! order to intercept messages. So each vouch is stored with the device that it came from, and is
//! withdrawn when that device is removed.

use oncekey_types::{Seq, TimestampMs};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{Fingerprint, SharedAccessKey, encoding};

/// All that a device tells the other devices of its user about one contact.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Statements {
    pub(crate) decisions: Decisions,
    pub(crate) access_key: Option<SharedAccessKey>,
    /// The sender's own vouch.
    pub(crate) own: Vouch,
    /// The vouches of other devices that the sender has received directly from their authors. A
    /// vouch is relayed over at most one hop, so only its author and the sender could have forged
    /// it.
    pub(crate) relayed: Vec<(Fingerprint, Vouch)>,
    /// A new account key that the servers have shown to the sender, and that the local user has yet
    /// to accept or reject. The clock is that of the last decision about the account key that the
    /// sender knows of.
    pub(crate) question: Option<Register<ListPosition>>,
}

impl Statements {
    /// The sender's choice of the account key in use.
    pub(crate) fn choice(&self) -> Option<Choice> {
        let relayed = self.relayed.iter().filter_map(|(_, vouch)| vouch.choice);
        Choice::latest(self.own.choice.into_iter().chain(relayed))
    }
}

/// A hybrid logical clock: the time in milliseconds, but above every earlier value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(crate) struct HybridClock(pub(crate) u64);

impl HybridClock {
    /// The upper limit for a value that is taken from the wall clock.
    const WALL_MAX: u64 = 1 << 48;

    pub(crate) fn next(self, now: TimestampMs) -> Self {
        Self(now.0.min(Self::WALL_MAX).max(self.0 + 1))
    }

    /// The highest clock value that is accepted from another device. The limit grows with time. If
    /// it were fixed, a stolen device could use exactly that value, and no later decision could
    /// ever outrank that device's.
    pub(crate) fn limit(now: TimestampMs) -> Self {
        Self(now.0.saturating_mul(1024).clamp(Self::WALL_MAX, 1 << 63))
    }
}

/// A last-writer-wins register. The value breaks a tie in the same way on every device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(crate) struct Register<T> {
    pub(crate) clock: HybridClock,
    pub(crate) value: T,
}

impl<T: Ord + Copy> Register<T> {
    pub(crate) fn set(&mut self, value: T, now: TimestampMs) {
        *self = Self { clock: self.clock.next(now), value };
    }

    fn merge(&mut self, other: Self, now: TimestampMs) {
        if other.clock <= HybridClock::limit(now) {
            *self = other.max(*self);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Decisions {
    pub(crate) blocked: Register<bool>,
    /// The account key that the user has rejected.
    pub(crate) rejected: Register<Option<[u8; 32]>>,
    /// The user has written to the contact, or has added the contact's code.
    pub(crate) is_contact: bool,
}

impl Decisions {
    pub(crate) fn merge(&mut self, other: &Self, now: TimestampMs) {
        self.blocked.merge(other.blocked, now);
        self.rejected.merge(other.rejected, now);
        self.is_contact |= other.is_contact;
    }
}

/// One device's assertion of a contact's account key and newest device list.
#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Vouch {
    pub(crate) choice: Option<Choice>,
    pub(crate) newest_list: Option<ListPosition>,
}

/// The account key that a device takes to be the contact's.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Choice {
    #[serde(with = "encoding")]
    pub(crate) key: AccountPublic,
    pub(crate) basis: Basis,
    pub(crate) clock: HybridClock,
    /// The key that the local user was being prompted about when making this choice. Another device
    /// that shows a prompt can tell from this whether the choice answers that prompt, or was made
    /// without knowing of it.
    #[serde(with = "encoding")]
    pub(crate) answers: Option<AccountPublic>,
}

/// Why a device has chosen an account key, from the weakest reason to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Basis {
    /// Trust on first use: it is the first key that servers have shown.
    FirstUse,
    /// The local user has accepted the key without comparing safety numbers.
    Accepted,
    /// A contact code, a safety number or a pairing has proved the key, or the device holds the
    /// private key.
    Verified,
}

impl Choice {
    /// Whether the key was accepted or verified, and not merely trusted on first use.
    pub(crate) fn is_decision(&self) -> bool {
        self.basis != Basis::FirstUse
    }

    /// Returns the latest decision among `choices`; ties are broken in the same way on every
    /// device. If all choices are trust on first use, returns the first of them.
    fn latest(mut choices: impl Iterator<Item = Self> + Clone) -> Option<Self> {
        let decisions = choices.clone().filter(Self::is_decision);
        let rank = |choice: &Self| {
            let answers = choice.answers.map(|key| *key.as_bytes());
            (choice.clock, choice.basis, *choice.key.as_bytes(), answers)
        };
        decisions.max_by_key(rank).or_else(|| choices.next())
    }
}

/// Identifies a device list by the account key that has signed it and by its sequence number.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListPosition {
    #[serde(with = "encoding")]
    pub(crate) account: AccountPublic,
    pub(crate) seq: Seq,
}

impl Vouch {
    /// Keeps the newer of the known list and `new`. The sequence numbers of a new account key may
    /// start again from 1, so a list of the key `in_use` outranks the lists of all other keys.
    pub(crate) fn note_list(&mut self, new: Option<ListPosition>, in_use: Option<AccountPublic>) {
        let both = self.newest_list.into_iter().chain(new);
        self.newest_list = both.max_by_key(|list| (Some(list.account) == in_use, list.seq));
    }
}

/// The latest vouch of each of the local user's devices. An outranked vouch is kept too, because it
/// counts again if the winning vouch is withdrawn.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Vouches {
    pub(crate) own: Vouch,
    others: Vec<(Source, Vouch)>,
}

/// The device that made a vouch, and the device that sent it here. They differ if it was relayed.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Source {
    author: Fingerprint,
    sender: Fingerprint,
}

impl Vouches {
    /// The winning choice, which determines the account key in use. It is the key that the local
    /// user has most recently accepted or verified on any device. If there is none, the key that
    /// this device has trusted on first use takes precedence over those of other devices.
    pub(crate) fn choice(&self) -> Option<Choice> {
        Choice::latest(self.all().filter_map(|vouch| vouch.choice))
    }

    /// Whether any device vouches for an account key other than `key`.
    pub(crate) fn has_other_account(&self, key: &AccountPublic) -> bool {
        self.all().filter_map(|vouch| vouch.choice).any(|choice| choice.key != *key)
    }

    pub(crate) fn newest_list(&self, account: &AccountPublic) -> Option<Seq> {
        let lists = self.all().filter_map(|vouch| vouch.newest_list);
        lists.filter(|list| list.account == *account).map(|list| list.seq).max()
    }

    /// The vouches that came directly from their authors. Only these are passed on.
    pub(crate) fn to_relay(&self) -> Vec<(Fingerprint, Vouch)> {
        let direct = self.others.iter().filter(|(source, _)| source.author == source.sender);
        direct.map(|(source, vouch)| (source.author, *vouch)).collect()
    }

    /// Stores the vouches in the `statements` of `sender`. A relayed vouch is ignored unless its
    /// author is among the `listed` devices of the local user.
    pub(crate) fn merge(
        &mut self,
        sender: Fingerprint,
        statements: &Statements,
        listed: &[Fingerprint],
        now: TimestampMs,
    ) {
        let mut received = vec![(sender, statements.own)];
        received.extend(statements.relayed.iter().filter(|(author, _)| listed.contains(author)));

        for &(author, vouch) in &received {
            let new = vouch.choice.filter(|choice| choice.clock <= HybridClock::limit(now));
            let stored = self.entry(Source { author, sender });
            stored.choice = Choice::latest(stored.choice.into_iter().chain(new));
        }

        // Merge the newest lists only after all choices, because `note_list` prefers a list of the
        // key in use, and the choices may have changed that key.
        let in_use = self.choice().map(|choice| choice.key);
        for (author, vouch) in received {
            self.entry(Source { author, sender }).note_list(vouch.newest_list, in_use);
        }
    }

    /// Updates the vouches after a change of the local user's device list. `successor` maps each
    /// device to itself, to the new installation that inherits its vouches, or to `None` if it was
    /// removed. A vouch is deleted if its author or its sender was removed.
    pub(crate) fn reassign(&mut self, successor: impl Fn(Fingerprint) -> Option<Fingerprint>) {
        let kept = self.others.iter().filter_map(|&(Source { author, sender }, vouch)| {
            Some((Source { author: successor(author)?, sender: successor(sender)? }, vouch))
        });
        self.others = kept.collect();
    }

    fn entry(&mut self, source: Source) -> &mut Vouch {
        let index = self.others.iter().position(|(stored, _)| *stored == source);
        let index = index.unwrap_or_else(|| {
            self.others.push((source, Vouch::default()));
            self.others.len() - 1
        });
        &mut self.others[index].1
    }

    fn all(&self) -> impl Iterator<Item = &Vouch> + Clone {
        std::iter::once(&self.own).chain(self.others.iter().map(|(_, vouch)| vouch))
    }
}
