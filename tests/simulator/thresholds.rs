//! Lowers the nodes' [thresholds](oncekey_storage::threshold), so that the small load of a run
//! reaches them.

use std::io::{self, Write as _};

use oncekey_storage::threshold::{self, Threshold};
use rand::RngExt as _;

use crate::plan;

/// One run in so many keeps the standard value of every threshold.
const STANDARD_EVERY: u32 = 4;

/// Lowers each threshold in two of three cases, and says so on the standard error. Others stay, so
/// that one low threshold does not always hide the next.
pub(crate) fn vary(seed: u64) {
    if plan::rng(seed, "thresholds").random_ratio(1, STANDARD_EVERY) {
        return;
    }

    threshold::vary(move |&Threshold { name, standard, least, .. }| {
        let mut rng = plan::rng(seed, name);
        if rng.random_ratio(1, 3) {
            return standard;
        }

        let value = rng.random_range(least..=standard.min(2 * least));
        // If standard error is closed, nobody wants to know.
        let _ = writeln!(io::stderr(), "seed {seed}: {name} is {value} instead of {standard}");
        value
    });
}
