//! The async runtime and the life of the process.

use std::{future::Future, num::NonZero};

use anyhow::{Context, Result, bail};
use rustix::{
    fs::Mode,
    process::{Resource, Rlimit, getrlimit, setrlimit, umask},
};

/// The environment variable that sets tokio's number of worker threads.
const WORKER_THREADS: &str = "TOKIO_WORKER_THREADS";

/// Creates the async runtime. If `TOKIO_WORKER_THREADS` or the machine allows only one thread, this
/// is tokio's single-threaded runtime, which needs less CPU.
///
/// # Errors
///
/// Fails if the operating system refuses the resources that the runtime needs.
pub fn new() -> Result<tokio::runtime::Runtime> {
    let threads = std::env::var(WORKER_THREADS).ok().and_then(|threads| threads.parse().ok());
    let threads = threads.or_else(|| std::thread::available_parallelism().ok());
    let mut builder = match threads.map(NonZero::get) {
        Some(1) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder.enable_all().build().context("cannot start the async runtime")
}

/// Runs `work` until it completes or the user presses Ctrl-C.
///
/// # Errors
///
/// Returns the error of `work`, or "interrupted" after Ctrl-C.
pub async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}

/// Raises the limit of open files as far as the system allows. Nodes need a file for each
/// connection, and so do the proxies of a local cluster.
pub fn raise_open_files_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // Try the hard limit first, and then 10,240, which is the most that macOS allows whatever the
    // hard limit.
    for current in [maximum, Some(10_240)] {
        let raised = setrlimit(Resource::Nofile, Rlimit { current, maximum });
        if raised.is_ok() {
            return;
        }
    }
}

/// Makes all files and folders that this process creates from now on private to its user, including
/// those that libraries create. Data and backups show users' names, and who has contacted whom.
pub fn create_files_private() {
    umask(Mode::RWXG | Mode::RWXO);
}

/// Disables core dumps, because the memory of this process contains keys and tokens.
pub fn disable_core_dumps() {
    // Fails in a sandbox that sets a limit of its own, such as `LimitCORE=0` of systemd.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
}

/// Marks the process as not dumpable on Linux, because a program that collects core dumps may
/// ignore the limit that [`disable_core_dumps`] sets. This also hides parts of `/proc` from other
/// processes of the same user.
pub fn make_undumpable() {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{DumpableBehavior, set_dumpable_behavior};
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    }
}

/// Asks the kernel to kill this process when the process `parent` ends, which must be its parent.
///
/// # Errors
///
/// Fails if the kernel refuses, or if `parent` has already ended.
#[cfg(target_os = "linux")]
pub fn die_with(parent: i32) -> Result<()> {
    use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
    set_parent_process_death_signal(Some(Signal::KILL)).context("--parent")?;
    // The parent may have exited before the signal was set up.
    if getppid() != Pid::from_raw(parent) {
        bail!("the parent {parent} is gone");
    }
    Ok(())
}

/// Other systems have no such signal, so there the parent stops its nodes itself.
#[cfg(not(target_os = "linux"))]
#[expect(clippy::unnecessary_wraps, reason = "as on Linux")]
pub fn die_with(_parent: i32) -> Result<()> {
    Ok(())
}
