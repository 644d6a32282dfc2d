//! Parts of the sentences in alarms.

use std::fmt::Display;

use oncekey_types::ShardId;

/// A longer list is cut off, and ends with "N more". There may be 256 shards.
const LISTED_MAX: usize = 8;

/// Replaces line breaks and other control characters, because an alarm is one line in a terminal.
pub(crate) fn printable(message: &str) -> String {
    message.replace(char::is_control, " ")
}

/// Makes "a, b and c", or "a, b or c", depending on the `conjunction`.
pub(super) fn list(items: impl IntoIterator<Item: Display>, conjunction: &str) -> String {
    let mut items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if items.len() > LISTED_MAX + 1 {
        let more = items.split_off(LISTED_MAX).len();
        items.push(format!("{more} more"));
    }
    match items.split_last() {
        None => String::new(),
        Some((only, [])) => only.clone(),
        Some((last, others)) => format!("{} {conjunction} {last}", others.join(", ")),
    }
}

/// Makes "node 1", or "nodes 1 and 2".
pub(super) fn named(noun: &str, items: &[impl Display]) -> String {
    format!("{noun}{} {}", plural(items.len(), "", "s"), list(items, "and"))
}

/// Chooses the word that agrees with `count`.
pub(super) fn plural(count: usize, one: &'static str, many: &'static str) -> &'static str {
    if count == 1 { one } else { many }
}

/// Makes "shards 0 and 1 and the membership group". None stands for the membership group.
pub(super) fn groups(ids: &[Option<ShardId>]) -> String {
    let shards: Vec<_> = ids.iter().flatten().collect();
    let membership = ids.contains(&None).then(|| "the membership group".to_owned());
    let shards = (!shards.is_empty()).then(|| named("shard", &shards));
    list(shards.into_iter().chain(membership), "and")
}
