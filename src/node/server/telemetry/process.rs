//! Reads process statistics from `/proc`. All functions return `None` on systems without it.

use std::{fmt::Display, fs, sync::atomic::AtomicU64, time::Duration};

/// The number of log lines that could not be written to standard error. The program's logger
/// increments it, and the node exports it as a metric.
pub static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// CPU time, user and system, of the process `id`, which may be `"self"`.
pub fn cpu_time(id: impl Display) -> Option<Duration> {
    cpu(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
}

/// Adds `utime` and `stime`, which are fields 14 and 15 of `stat` in proc(5). The second field is
/// the process name in parentheses, and may contain any character, so we count from the last `)`.
fn cpu(stat: &str) -> Option<Duration> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let ticks: u64 = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    Some(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second().max(1)))
}

pub(crate) fn resident_bytes() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(pages * u64::try_from(rustix::param::page_size()).ok()?)
}

pub(crate) fn open_files() -> Option<u64> {
    // The folder that is being read is open, too.
    let files = fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1);
    u64::try_from(files).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_time_is_found_after_a_name_with_spaces_and_brackets() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 300 100 0 0 20 0 9 0 5 6 7";
        let per_second = rustix::param::clock_ticks_per_second();
        assert_eq!(cpu(stat), Some(Duration::from_millis(400_000 / per_second)));
        assert_eq!(cpu("7 (a"), None);
    }
}
