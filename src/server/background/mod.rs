//! Tasks that run as long as the server does, without a request that causes them.

pub(crate) mod failures;
pub(crate) mod tlog;
