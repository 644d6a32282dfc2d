//! The decisions and observations of all of this user's devices about one contact.
//!
//! Each device's latest statement on a topic is stored with its source, even while another device's statement outranks
//! it. So when a device is revoked, deleting its statements restores exactly what the other devices had stated.
//!
//! Devices agree without coordination, because the statement with the highest clock wins (a last-writer-wins register).
//! A deliberate decision takes its clock from the wall clock. Any other statement gets at most the highest clock that
//! its device knows, plus one. So it can outrank the known statements, but not a deliberate decision that is still in
//! transit. That is why writing to a contact does not undo an exclusion on another device, and accepting a key does not
//! undo the scan of a code there.

use std::{
    cmp::{Ordering, Reverse},
    collections::BTreeSet,
};

use oncekey_types::{AccessKey, Seq, TimestampMs};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{Approval, Basis, Fact, Fingerprint, Statement, packet::encode};

/// The maximum number of statements about one contact that are sent to a device, or stored from one.
const STATEMENTS_MAX: usize = 256;
/// The minimum by which a deliberate decision advances the clock, so that it wins even if its device's wall clock is
/// behind.
const DECISION_STEP: u64 = 1024;
/// The upper limit for a clock that is taken from the wall clock.
const CLOCK_PLAUSIBLE_MAX: u64 = 1 << 48;

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Statements {
    entries: Vec<Entry>,
    /// This device has stated something that it has not sent to the others.
    pub(super) is_unsynced: bool,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    source: Source,
    clock: u64,
    fact: Fact,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Source {
    ThisDevice,
    /// A relaying sender could have forged the statement, so it is revoked when either the author or the sender is
    /// removed. Usually they are the same device.
    OtherDevice {
        author: Fingerprint,
        sender: Fingerprint,
    },
}

/// Statements on the same topic compete.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Topic {
    Account,
    Device(Fingerprint),
    Lookup,
    Access,
    Block,
    List,
}

impl Statements {
    /// The account key in use. A decision outranks every first use, and this device's first use outranks those of others.
    pub(super) fn account(&self) -> Option<(AccountPublic, Basis)> {
        let accounts = self.entries.iter().filter(|entry| matches!(entry.fact, Fact::Account(..)));
        let decided = accounts.clone().filter(|entry| !is_first_use(&entry.fact));
        let first_used = accounts.min_by_key(|entry| entry.source != Source::ThisDevice);
        match decided.max_by(|one, two| one.rank(two)).or(first_used)?.fact {
            Fact::Account(key, basis) => Some((key, basis)),
            _ => None,
        }
    }

    /// Whether any device has stated an account key other than `key`.
    pub(super) fn has_other_account(&self, key: &AccountPublic) -> bool {
        self.facts().any(|fact| matches!(fact, Fact::Account(stated, _) if stated != *key))
    }

    pub(super) fn has_own_account(&self) -> bool {
        self.own_facts().any(|fact| matches!(fact, Fact::Account(..)))
    }

    pub(super) fn is_rejected(&self, key: &AccountPublic) -> bool {
        let about_key = self.entries.iter().filter(|entry| {
            matches!(entry.fact, Fact::Account(stated, _) | Fact::AccountRejected(stated) if stated == *key)
        });
        let latest = about_key.max_by(|one, two| one.rank(two));
        latest.is_some_and(|entry| matches!(entry.fact, Fact::AccountRejected(_)))
    }

    /// The position of the newest list of `account` that any device knows of, since the last rewind.
    pub(super) fn newest_list(&self, account: &AccountPublic) -> Option<Seq> {
        self.current_lists().filter_map(|entry| position(&entry.fact, account)).max()
    }

    /// Like [`newest_list`](Self::newest_list), but only from the statements of this device.
    pub(super) fn own_newest_list(&self, account: &AccountPublic) -> Option<Seq> {
        position(&self.own_current_list()?, account)
    }

    /// Whether the user has rewound the list, on any device, since this one has pinned it.
    pub(super) fn is_list_rewound(&self) -> bool {
        !matches!(self.own_current_list(), Some(Fact::List(..)))
    }

    /// When the user last rewound the list, by the clock of the device that scanned the code.
    pub(super) fn last_rewind(&self) -> Option<TimestampMs> {
        let clock = self.highest_clock(Topic::List);
        (clock > 0).then_some(TimestampMs(clock))
    }

    fn own_current_list(&self) -> Option<Fact> {
        self.current_lists()
            .find(|entry| entry.source == Source::ThisDevice)
            .map(|entry| entry.fact)
    }

    /// Only a rewind advances the clock of this topic.
    fn current_lists(&self) -> impl Iterator<Item = &Entry> {
        let highest = self.highest_clock(Topic::List);
        self.on(Topic::List).filter(move |entry| entry.clock == highest)
    }

    pub(super) fn approval(&self, device: Fingerprint) -> Option<Approval> {
        match self.latest(Topic::Device(device))? {
            Fact::Device(_, approval) => Some(approval),
            _ => None,
        }
    }

    pub(super) fn rejected_devices(&self) -> BTreeSet<Fingerprint> {
        let devices = self.facts().filter_map(|fact| match fact {
            Fact::Device(device, _) => Some(device),
            _ => None,
        });
        devices.filter(|device| self.approval(*device) == Some(Approval::Rejected)).collect()
    }

    /// The contact's access keys: this device's, and then those of the others, the newest first.
    pub(super) fn access_keys(&self) -> Vec<AccessKey> {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_by_key(|entry| (entry.source != Source::ThisDevice, Reverse(entry.clock)));
        let keys = entries.into_iter().filter_map(|entry| match entry.fact {
            Fact::AccessKey(key) => Some(key),
            _ => None,
        });
        keys.collect()
    }

    pub(super) fn latest(&self, topic: Topic) -> Option<Fact> {
        self.on(topic).max_by(|one, two| one.rank(two)).map(|entry| entry.fact)
    }

    pub(super) fn facts(&self) -> impl Iterator<Item = Fact> {
        self.entries.iter().map(|entry| entry.fact)
    }

    pub(super) fn decision_clocks(&self) -> Vec<u64> {
        let decisions = self.entries.iter().filter(|entry| entry.fact.is_deliberate());
        decisions.map(|entry| entry.clock).collect()
    }

    pub(super) fn own_facts(&self) -> impl Iterator<Item = Fact> {
        let own = self.entries.iter().filter(|entry| entry.source == Source::ThisDevice);
        own.map(|entry| entry.fact)
    }

    /// States `fact` for this device.
    pub(super) fn state(&mut self, fact: Fact, now: TimestampMs) {
        let highest = self.highest_clock(topic_of(&fact));
        let holds = self.latest(topic_of(&fact)) == Some(fact);
        let clock = match fact {
            _ if fact.is_deliberate() => {
                now.0.min(CLOCK_PLAUSIBLE_MAX).max(highest + DECISION_STEP)
            }
            Fact::Account(_, Basis::FirstUse)
            | Fact::Device(_, Approval::Pending)
            | Fact::Identified => 0,
            Fact::AccessKey(_) | Fact::Granted if holds => highest,
            Fact::List(..) => highest,
            _ => highest + 1,
        };
        let is_new = !self.entries.iter().any(|entry| entry.fact == fact && entry.clock == clock);
        self.is_unsynced |= is_new;
        self.insert(Entry { source: Source::ThisDevice, clock, fact });
    }

    /// Makes an accepted device wait for a new decision. Deleting the acceptance would not be enough, because the
    /// device that accepted it would send the acceptance again.
    pub(super) fn suspend_acceptance(&mut self, device: Fingerprint) {
        if self.approval(device) == Some(Approval::Accepted) {
            let clock = self.highest_clock(Topic::Device(device)) + 1;
            let fact = Fact::Device(device, Approval::Pending);
            self.insert(Entry { source: Source::ThisDevice, clock, fact });
        }
    }

    /// Adds a statement that another device of this user has sent.
    pub(super) fn merge(&mut self, sender: Fingerprint, statement: &Statement, now: TimestampMs) {
        let Statement { author, clock, fact } = *statement;
        let kept = self.entries.iter().filter(|entry| entry.source.sender() == Some(sender));
        let is_full = kept.count() >= STATEMENTS_MAX;
        if is_full && is_one_of_many(&fact) {
            return;
        }
        if clock > clock_limit(now) {
            return;
        }
        let source = Source::OtherDevice { author: author.unwrap_or(sender), sender };
        self.insert(Entry { source, clock, fact });
    }

    /// What to tell the other devices: this device's statements, and those that it has from their authors. A statement is
    /// relayed only once, so that its source names every device that could have forged it.
    pub(super) fn to_send(&self) -> Vec<Statement> {
        let mut statements = Vec::new();
        for &Entry { source, clock, fact } in &self.entries {
            let author = match source {
                Source::ThisDevice => None,
                Source::OtherDevice { author, sender } if author == sender => Some(author),
                Source::OtherDevice { .. } => continue,
            };
            let is_repetition = self.entries.iter().any(|own| {
                own.source == Source::ThisDevice && own.fact == fact && own.clock >= clock
            });
            if author.is_none() || !is_repetition {
                statements.push(Statement { author, clock, fact });
            }
        }
        statements.sort_by_key(|statement| {
            (is_one_of_many(&statement.fact), statement.author.is_some(), Reverse(statement.clock))
        });
        statements.truncate(STATEMENTS_MAX);
        statements
    }

    /// Deletes every statement whose author or sender is not among the `listed` devices.
    pub(super) fn retain_sources(&mut self, listed: &[Fingerprint]) {
        self.entries.retain(|entry| match entry.source {
            Source::ThisDevice => true,
            Source::OtherDevice { author, sender } => {
                listed.contains(&author) && listed.contains(&sender)
            }
        });
    }

    pub(super) fn delete(&mut self, is_obsolete: impl Fn(&Fact) -> bool) {
        self.entries.retain(|entry| !is_obsolete(&entry.fact));
    }

    fn insert(&mut self, new: Entry) {
        // A device can state one account key, and reject any number of others.
        let rejected = |entry: &Entry| match entry.fact {
            Fact::AccountRejected(key) => Some(key),
            _ => None,
        };
        let slot = |entry: &Entry| (entry.source, topic_of(&entry.fact), rejected(entry));
        let account = self.account().map(|(key, _)| key);
        match self.entries.iter_mut().find(|entry| slot(entry) == slot(&new)) {
            Some(entry) if entry.version(account) <= new.version(account) => *entry = new,
            Some(_) => {}
            None => self.entries.push(new),
        }
    }

    fn highest_clock(&self, topic: Topic) -> u64 {
        self.on(topic).map(|entry| entry.clock).max().unwrap_or(0)
    }

    fn on(&self, topic: Topic) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| topic_of(&entry.fact) == topic)
    }
}

impl Entry {
    /// Orders the statements of one source, which can arrive out of order. Statements about lists share a clock, so
    /// their sequence number decides. But a new account key may start from 1, so lists of the `account` in use come last.
    fn version(&self, account: Option<AccountPublic>) -> (u64, bool, Option<Seq>) {
        match (self.source, self.fact) {
            (Source::OtherDevice { .. }, Fact::List(signer, seq)) => {
                (self.clock, Some(signer) == account, Some(seq))
            }
            _ => (self.clock, false, None),
        }
    }

    /// The encoding breaks a tie in the same way on every device.
    fn rank(&self, other: &Self) -> Ordering {
        self.clock.cmp(&other.clock).then_with(|| encode(&self.fact).cmp(&encode(&other.fact)))
    }
}

impl Source {
    fn sender(self) -> Option<Fingerprint> {
        match self {
            Self::ThisDevice => None,
            Self::OtherDevice { sender, .. } => Some(sender),
        }
    }
}

fn topic_of(fact: &Fact) -> Topic {
    match fact {
        Fact::Account(..) | Fact::AccountRejected(_) => Topic::Account,
        Fact::Device(device, _) => Topic::Device(*device),
        Fact::AccessKey(_) | Fact::Identified | Fact::IdentifiedDespiteKey => Topic::Lookup,
        Fact::Granted | Fact::Excluded => Topic::Access,
        Fact::Blocked | Fact::Unblocked => Topic::Block,
        Fact::List(..) | Fact::ListRewound(..) => Topic::List,
    }
}

fn is_first_use(fact: &Fact) -> bool {
    matches!(fact, Fact::Account(_, Basis::FirstUse))
}

/// Whether one device can state this for any number of keys.
fn is_one_of_many(fact: &Fact) -> bool {
    matches!(fact, Fact::Device(..) | Fact::AccountRejected(_))
}

fn position(fact: &Fact, account: &AccountPublic) -> Option<Seq> {
    match fact {
        Fact::List(signer, seq) | Fact::ListRewound(signer, seq) if signer == account => Some(*seq),
        _ => None,
    }
}

/// The highest clock that is accepted from another device. If the limit were fixed, a stolen device could use exactly
/// that value, and no later decision could outrank it. So the limit grows with time, much faster than decisions advance
/// a clock.
fn clock_limit(now: TimestampMs) -> u64 {
    now.0.saturating_mul(DECISION_STEP).clamp(CLOCK_PLAUSIBLE_MAX, 1 << 63)
}
