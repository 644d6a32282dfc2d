//! What a task returns when it has passed.

/// The parts of a task that were left out, each with the reason.
pub(crate) type NotRun = Vec<String>;
