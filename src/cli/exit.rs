//! Maps errors to exit codes. The codes must not change, because scripts and service managers act
//! on them.

use std::process::ExitCode;

use oncekey_server::{RunError, StartError, config};

/// The command line is invalid. Clap uses the same code.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// Someone's keys have changed, and the user has not accepted them.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} needs your decision: see `oncekey device trust`, or after a rejection, \
     `oncekey device safety-number` and `oncekey device trust account`"
)]
pub(crate) struct Undecided(pub(crate) &'static str);

/// A message is stored, and a later command sends it to the devices that it has not reached.
#[derive(Debug, thiserror::Error)]
#[error(
    "the message is stored, but has not gone to every device yet; `oncekey device sync` tries again"
)]
pub(crate) struct MessageWaits;

/// An import has read its whole file, and has not imported every line.
#[derive(Debug, thiserror::Error)]
#[error("some lines were refused; they are listed on standard output")]
pub(crate) struct LinesRefused;

/// The status of a cluster was shown, and it lists alarms.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has alarms; they are listed on standard output")]
pub(crate) struct HasAlarms;

/// The code for a command that failed with `error`.
pub(crate) fn code(error: &anyhow::Error) -> ExitCode {
    let start = error.downcast_ref::<StartError>();
    let is_usage = error.downcast_ref::<config::Error>().is_some_and(|error| !error.is_transient)
        || error.is::<Usage>()
        || start.is_some_and(StartError::is_misconfiguration);
    let is_fault = matches!(error.downcast_ref(), Some(RunError::Fault(fault)) if !fault.is_transient)
        || matches!(error.downcast_ref(), Some(RunError::DiskHangs))
        || start.is_some_and(StartError::is_fault);

    ExitCode::from(if is_usage {
        2
    } else if is_fault {
        3
    } else if error.is::<Undecided>() {
        4
    } else if error.is::<LinesRefused>() {
        5
    } else if error.is::<MessageWaits>() {
        6
    } else if error.is::<HasAlarms>() {
        7
    } else {
        1
    })
}
