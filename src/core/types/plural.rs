//! Numbers with their nouns, for messages that people read.

use alloc::{format, string::String};
use core::fmt::Display;

/// Writes `count` with its noun, which is given in the singular: `1 user`, `0 users`,
/// `2 log entries`.
///
/// The last word of `noun` must have a regular English plural.
pub fn plural(count: impl Display, noun: &str) -> String {
    let count = format!("{count}");
    if count == "1" {
        return format!("1 {noun}");
    }

    if let Some(stem) = noun.strip_suffix('y')
        && !stem.ends_with(['a', 'e', 'o', 'u'])
    {
        return format!("{count} {stem}ies");
    }

    let is_sibilant = ["s", "x", "sh", "tch"].iter().any(|ending| noun.ends_with(ending));
    let ending = if is_sibilant { "es" } else { "s" };
    format!("{count} {noun}{ending}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_takes_the_singular() {
        assert_eq!(
            [0, 1, 11].map(|count| plural(count, "user")),
            ["0 users", "1 user", "11 users"]
        );
        assert_eq!(
            ["log entry", "key", "witness", "fetch", "epoch"].map(|noun| plural(2, noun)),
            ["2 log entries", "2 keys", "2 witnesses", "2 fetches", "2 epochs"]
        );
    }
}
