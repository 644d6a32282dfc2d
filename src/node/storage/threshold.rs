//! Sizes at which a node changes course: it ends a batch, flushes, evicts or pushes back.
//!
//! The code behind a threshold of megabytes never runs in a simulation, whose load is small. So the
//! simulator lowers such thresholds, as FoundationDB's does. A threshold decides how work is
//! divided and paced, and when a caller must try again, but never what a command does. Limits on
//! input and the rules of the state machine are therefore plain constants.

use std::sync::OnceLock;

/// Returns the value of a threshold for this process.
type Chooser = Box<dyn Fn(&Threshold) -> usize + Send + Sync>;

static CHOOSER: OnceLock<Chooser> = OnceLock::new();

/// A size that is constant while the process runs. Declare it as a `static`.
#[derive(Debug)]
pub struct Threshold {
    /// Distinguishes it from all other thresholds.
    pub name: &'static str,
    /// Its value outside simulations.
    pub standard: usize,
    /// The least value with which a simulated cluster must keep all its promises.
    pub least: usize,
    value: OnceLock<usize>,
}

impl Threshold {
    pub const fn new(name: &'static str, standard: usize) -> Self {
        Self { name, standard, least: standard, value: OnceLock::new() }
    }

    /// Lets a simulation lower the threshold down to `least`.
    #[must_use]
    pub const fn lowered_to(mut self, least: usize) -> Self {
        self.least = least;
        self
    }

    pub fn get(&self) -> usize {
        *self.value.get_or_init(|| CHOOSER.get().map_or(self.standard, |choose| choose(self)))
    }
}

/// Lets `choose` decide the value of each threshold when that is first used. Only the first call in
/// a process has an effect, and it must precede the start of any node.
pub fn vary(choose: impl Fn(&Threshold) -> usize + Send + Sync + 'static) {
    CHOOSER.get_or_init(|| Box::new(choose));
}
