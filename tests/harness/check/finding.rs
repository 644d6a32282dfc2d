//! The invariants, and what the checker of one of them has found.

use std::fmt;

use clap::ValueEnum;

/// Violations of one invariant that are kept; the others are counted.
pub(super) const KEPT_MAX: usize = 20;

/// What a history must satisfy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Invariant {
    /// No key goes to two requests
    Unique,
    /// A retry gets the same answer
    Idempotence,
    /// Replicas agree at the same applied index (needs `replica` records)
    Replicas,
    /// The order of the log explains every answer, and no key is lost (needs log indexes)
    Linearizability,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// What the checker of one invariant found.
#[derive(Clone, Debug)]
pub struct Finding {
    pub invariant: Invariant,
    /// How much was checked: keys, answers, accounts or replicas.
    pub checked: u64,
    pub violated: u64,
    /// The first violations.
    pub violations: Vec<String>,
    /// What could not be checked, and why.
    pub not_checked: Vec<String>,
}

impl Finding {
    pub(super) fn new(invariant: Invariant) -> Self {
        let (violations, not_checked) = (Vec::new(), Vec::new());
        Self { invariant, checked: 0, violated: 0, violations, not_checked }
    }

    pub(super) fn violation(&mut self, message: String) {
        self.violated += 1;
        if self.violations.len() < KEPT_MAX {
            self.violations.push(message);
        }
    }

    /// Whether there was something to check, and nothing was left out.
    pub fn is_complete(&self) -> bool {
        self.checked > 0 && self.not_checked.is_empty()
    }
}
