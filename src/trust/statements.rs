//! What the devices of one user tell each other about a contact.
//!
//! *Decisions* are plain values: the last writer wins, and nobody remembers who that was. A *vouch*
//! is one device's word for the contact's account key and device list. A stolen device could use it
//! to intercept messages, so it keeps its source, and is withdrawn when that device is removed.

use oncekey_types::{Seq, TimestampMs};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{Fingerprint, SharedAccessKey, encoding};

/// All that a device tells the other devices of its user about one contact.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Statements {
    pub(crate) decisions: Decisions,
    pub(crate) access_key: Option<SharedAccessKey>,
    pub(crate) own: Vouch,
    /// The vouches that the sender has from their authors. They are relayed only once, so that
    /// author and sender are the only devices that could have forged them.
    pub(crate) relayed: Vec<(Fingerprint, Vouch)>,
    /// The key that the sender asks its user about, with the clock of the last decision before.
    pub(crate) question: Option<Register<SignedPosition>>,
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

    /// The highest value that is accepted from another device. If the limit were fixed, a stolen
    /// device could use exactly that value, and the user could never decide again.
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

#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Vouch {
    pub(crate) choice: Option<Choice>,
    pub(crate) newest_list: Option<SignedPosition>,
}

/// The account key that a device takes to be the contact's.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Choice {
    #[serde(with = "encoding")]
    pub(crate) key: AccountPublic,
    pub(crate) basis: Basis,
    pub(crate) clock: HybridClock,
    /// The offered or withdrawn key that the user was asked about. It tells the answer to a
    /// question from a decision that was made without knowing of it.
    #[serde(with = "encoding")]
    pub(crate) answers: Option<AccountPublic>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Basis {
    /// Trust on first use: it is the first key that servers have shown.
    FirstUse,
    /// The user has accepted it without a comparison.
    Accepted,
    /// A contact code, a safety number or a pairing has proved it, or the device has its secret.
    Verified,
}

impl Choice {
    pub(crate) fn is_decision(&self) -> bool {
        self.basis != Basis::FirstUse
    }

    /// The user's latest decision. Without any, it is the first of `choices`.
    fn latest(mut choices: impl Iterator<Item = Self> + Clone) -> Option<Self> {
        let decisions = choices.clone().filter(Self::is_decision);
        let rank = |choice: &Self| {
            let answers = choice.answers.map(|key| *key.as_bytes());
            (choice.clock, choice.basis, *choice.key.as_bytes(), answers)
        };
        decisions.max_by_key(rank).or_else(|| choices.next())
    }
}

/// Says that `account` has signed a list at this position. Older lists may have removed devices.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct SignedPosition {
    #[serde(with = "encoding")]
    pub(crate) account: AccountPublic,
    pub(crate) seq: Seq,
}

impl Vouch {
    /// A new account key may start from 1, so a list of the key `in_use` outranks all others.
    pub(crate) fn note_list(&mut self, new: Option<SignedPosition>, in_use: Option<AccountPublic>) {
        let both = self.newest_list.into_iter().chain(new);
        self.newest_list = both.max_by_key(|list| (Some(list.account) == in_use, list.seq));
    }
}

/// The latest vouch of each device. One that is outranked is kept, because the other one may be
/// withdrawn.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Vouches {
    pub(crate) own: Vouch,
    others: Vec<(Source, Vouch)>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Source {
    author: Fingerprint,
    sender: Fingerprint,
}

impl Vouches {
    /// The choice that holds.
    pub(crate) fn choice(&self) -> Option<Choice> {
        Choice::latest(self.all().filter_map(|vouch| vouch.choice))
    }

    pub(crate) fn has_other_account(&self, key: &AccountPublic) -> bool {
        self.all().filter_map(|vouch| vouch.choice).any(|choice| choice.key != *key)
    }

    pub(crate) fn newest_list(&self, account: &AccountPublic) -> Option<Seq> {
        let lists = self.all().filter_map(|vouch| vouch.newest_list);
        lists.filter(|list| list.account == *account).map(|list| list.seq).max()
    }

    pub(crate) fn to_relay(&self) -> Vec<(Fingerprint, Vouch)> {
        let direct = self.others.iter().filter(|(source, _)| source.author == source.sender);
        direct.map(|(source, vouch)| (source.author, *vouch)).collect()
    }

    /// Adds the vouches of `listed` devices that `sender` has sent.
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

        let in_use = self.choice().map(|choice| choice.key);
        for (author, vouch) in received {
            self.entry(Source { author, sender }).note_list(vouch.newest_list, in_use);
        }
    }

    /// Attributes each vouch to the successors of its devices, and deletes it if one has none.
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
