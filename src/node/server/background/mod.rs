//! Background tasks, which run for as long as the server does.

pub(crate) mod failures;
pub(crate) mod reload;
pub(crate) mod tlog;
