//! Imports a file with one device in each line, as `docs/operate/import.md` describes it.
//!
//! The client keeps no state: the nodes recognize lines that they have already imported, so an
//! import is resumed by running it again. Each line is one request, and the nodes do all
//! validation. Only a dry run must remember earlier lines, because the nodes do not.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufRead},
    thread,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use oncekey_api::{
    Code, Problem, convert,
    import::{Importable, Imported},
    path,
};
use oncekey_state_machine::{DryRunAccount, Footprint};
use oncekey_types::limits::{POOL_MAX, PUBLISH_MAX_BYTES};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use crate::{
    lines::{self, Lines},
    nodes::{Admin, AdminError},
};

/// The number of concurrent requests for each endpoint. An admin listener allows 32 connections, so
/// a node has room to take over the requests of another node that is down.
const REQUESTS_PER_NODE: usize = 12;
/// The number of lines that can be queued for each worker. The devices of one user usually follow
/// each other in the file and go to the same worker. Without a buffer, the thread that reads the
/// file would block on that worker, and the other workers would sit idle.
const QUEUED_LINES: usize = 4;
/// The most commas and brackets in a line. Parsing takes up to 700 bytes of memory for each, and a
/// key has three or four.
const PUNCTUATION_MAX: usize = 400_000;

/// Why an import has stopped before the end of its file.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot read the file: {0}")]
    Read(io::Error),
    #[error("line {line}: {reason}")]
    Nodes { line: u64, reason: LineError },
}

/// Why a line has neither been accepted nor refused.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("a node runs another release; make the dry run with the program that the nodes run")]
    OtherRelease,
}

/// Whether an import changes the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportMode {
    Apply,
    /// Only validates the lines.
    DryRun,
}

/// The outcome of one line.
#[derive(Debug)]
pub struct LineReport {
    /// The line number, starting at 1.
    pub number: u64,
    /// The length of the line in the file.
    pub bytes: usize,
    /// The number of one-time prekeys that did not fit into the request.
    pub left_out: usize,
    pub result: Result<Imported, Problem>,
}

struct Line {
    number: u64,
    bytes: usize,
    /// `None` if the line names no user. A node will report what is wrong with it.
    user: Option<String>,
    left_out: usize,
    /// `None` if the line is too long.
    text: Option<Bytes>,
}

/// Imports the lines of `file`, or only checks them, and calls `report` for each one that is not
/// blank. Lines of the same user are sent in their order, and others concurrently.
///
/// # Errors
///
/// If the file cannot be read, no node answers, or the nodes refuse a request for a reason other
/// than its content, such as the operator's credentials. A line that is refused for its content is
/// only reported, and the import goes on.
pub async fn import(
    admin: &Admin,
    file: impl BufRead + Send + 'static,
    mode: ImportMode,
    report: impl Fn(LineReport),
) -> Result<(), ImportError> {
    // Each worker has its own queue, and sends one line at a time. The workers are spread evenly
    // over the nodes.
    let report = &report;
    let mut queues = Vec::new();
    let mut workers = Vec::new();
    for position in (0..REQUESTS_PER_NODE).flat_map(|_| 0..admin.endpoint_count()) {
        let node = admin.beginning_at(position);
        let (queue, mut lines) = mpsc::channel::<Line>(QUEUED_LINES);
        queues.push(queue);
        workers.push(async move {
            let mut users = HashMap::new();
            while let Some(Line { number, bytes, user, left_out, text }) = lines.recv().await {
                let result = match mode {
                    ImportMode::Apply => {
                        send(&node, path::IMPORT, text).await.map_err(LineError::from)
                    }
                    ImportMode::DryRun => {
                        rehearse(&node, text, users.entry(user).or_default()).await
                    }
                };
                let result =
                    result.map_err(|reason| ImportError::Nodes { line: number, reason })?;
                report(LineReport { number, bytes, left_out, result });
            }
            Ok(())
        });
    }

    // The reader is a plain thread, because the runtime would wait for a blocking task at shutdown,
    // even one that is stuck on an idle pipe.
    let (done, read) = oneshot::channel();
    thread::spawn(move || done.send(distribute(file, &queues)));
    try_join_all(workers).await?;
    read.await.map_err(io::Error::other).flatten().map_err(ImportError::Read)
}

/// Reads the lines into the workers' queues, until the file ends or a queue is closed. All lines of
/// a user go to the same queue, which keeps them in order.
fn distribute(file: impl BufRead, queues: &[mpsc::Sender<Line>]) -> io::Result<()> {
    let hasher = RandomState::new();
    let mut lines = Lines::new(file);
    while let Some(line) = lines.next()? {
        let line = fit(line);
        let place = hasher.hash_one(&line.user) % queues.len() as u64;
        if queues[usize::try_from(place).unwrap_or_default()].blocking_send(line).is_err() {
            break;
        }
    }
    Ok(())
}

/// Shrinks a line to fit into a request, where that is possible.
fn fit(lines::Line { number, bytes, text }: lines::Line) -> Line {
    let too_long = Line { number, bytes, user: None, left_out: 0, text: None };
    let punctuation = |text: &[u8]| text.iter().filter(|byte| b",[{".contains(byte)).count();
    let Some(mut text) = text.filter(|text| punctuation(text) <= PUNCTUATION_MAX) else {
        return too_long;
    };

    let mut device: Value = serde_json::from_slice(&text).unwrap_or_default();
    let user = device["user"].as_str().map(str::to_owned);
    let left_out = truncate_pools(&mut device);
    // Encode the line again if we have dropped keys, or if it is too long, which may be due to
    // whitespace alone.
    if device.is_object() && (left_out > 0 || text.len() > PUBLISH_MAX_BYTES) {
        text = device.to_string().into();
    }
    // A node would refuse it, and many such lines in the queues would fill the memory.
    if text.len() > PUBLISH_MAX_BYTES {
        return too_long;
    }
    Line { number, bytes, user, left_out, text: Some(text.into()) }
}

/// Drops one-time prekeys until `device` fits into one request and no pool exceeds its limit, and
/// returns how many were dropped. It keeps the last keys of each pool, because the app is most
/// likely to still have their private keys.
fn truncate_pools(device: &mut Value) -> usize {
    let mut bytes = device.to_string().len();
    let pools = device.get_mut("pools").and_then(Value::as_array_mut).into_iter().flatten();
    let pools = pools.filter_map(|pool| pool.get_mut("one_time_prekeys")?.as_array_mut());
    let mut pools: Vec<_> = pools.collect();

    // A fetch takes a key of each kind, so all pools get the same limit. Lowering it by one saves
    // one key of each pool that is long enough.
    let mut savings = vec![0; pools.iter().map(|keys| keys.len()).max().unwrap_or(0)];
    for keys in &pools {
        for (saving, key) in savings.iter_mut().zip(keys.iter().rev()) {
            *saving += key.to_string().len();
        }
    }
    while savings.len() > POOL_MAX || bytes > PUBLISH_MAX_BYTES {
        let Some(saving) = savings.pop() else { break };
        bytes -= saving;
    }

    let limit = savings.len();
    pools.iter_mut().map(|keys| keys.drain(..keys.len().saturating_sub(limit)).len()).sum()
}

/// Tries a line against the cluster, and then against the `earlier` lines of its user.
async fn rehearse(
    admin: &Admin,
    text: Option<Bytes>,
    earlier: &mut DryRunAccount,
) -> Result<Result<Imported, Problem>, LineError> {
    let Importable { repeated, footprint } = match send(admin, path::IMPORT_DRY_RUN, text).await? {
        Ok(importable) => importable,
        Err(problem) => return Ok(Err(problem)),
    };

    let footprint = Footprint::from_bytes(&footprint.0).map_err(|_| LineError::OtherRelease)?;
    Ok(match earlier.add(footprint) {
        _ if repeated => Ok(Imported { repeated }),
        Ok(repeated) => Ok(Imported { repeated }),
        Err(refusal) => Err(convert::import_refusal(refusal)),
    })
}

/// Returns a node's answer for one line. Unlike an [`AdminError`], a refusal does not stop the
/// import.
async fn send<T: DeserializeOwned>(
    admin: &Admin,
    path: &str,
    text: Option<Bytes>,
) -> Result<Result<T, Problem>, AdminError> {
    let Some(text) = text else {
        let detail = "the line is too long for a device; export fewer keys";
        return Ok(Err(Problem::new(Code::BodyTooLarge, detail)));
    };

    match admin.post_json(path, text).await {
        Err(AdminError::Refused { problem, .. })
            if matches!(problem.code.status(), 400 | 409 | 413 | 422) =>
        {
            Ok(Err(problem))
        }
        answer => answer.map(Ok),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::lines::LINE_MAX_BYTES;

    fn distributed(file: &str, queues: usize) -> Vec<Vec<Line>> {
        let (queues, lines): (Vec<_>, Vec<_>) = (0..queues).map(|_| mpsc::channel(1000)).unzip();
        distribute(file.as_bytes(), &queues).unwrap();
        let all = |mut lines: mpsc::Receiver<Line>| {
            Vec::from_iter(std::iter::from_fn(|| lines.try_recv().ok()))
        };
        lines.into_iter().map(all).collect()
    }

    #[test]
    fn the_lines_of_a_user_stay_in_one_queue_and_in_their_order() {
        let file =
            String::from_iter((0..300).map(|line| format!("{{\"user\":\"u{}\"}}\n", line % 100)));
        let queues = distributed(&file, 4);
        for queue in &queues {
            let numbers = Vec::from_iter(queue.iter().map(|line| line.number));
            assert!(!numbers.is_empty() && numbers.is_sorted());
            assert!(numbers.iter().all(|number| numbers.contains(&((number + 99) % 300 + 1))));
        }
    }

    #[test]
    fn a_line_keeps_the_last_one_time_prekeys_that_fit_into_a_request() {
        let pool = |count: usize, key_bytes| {
            let keys = (0..count).map(|id| json!({"id": id, "key": "k".repeat(key_bytes)}));
            json!({"one_time_prekeys": Vec::from_iter(keys)})
        };
        for (count, key_bytes, kept) in [(100, 2200, 100), (1200, 44, 1000), (300, 2200, 235)] {
            let file = json!({"pools": [pool(20, 44), pool(count, key_bytes), {}]}).to_string();
            let Line { left_out, text, .. } = distributed(&file, 1).remove(0).remove(0);
            let text = text.unwrap();
            assert!(text.len() <= PUBLISH_MAX_BYTES);
            assert_eq!(left_out, count - kept);

            let sent: Value = serde_json::from_slice(&text).unwrap();
            assert_eq!(sent["pools"][0], pool(20, 44));
            assert_eq!(sent["pools"][1]["one_time_prekeys"][0]["id"], left_out);
        }
    }

    #[test]
    fn a_byte_order_mark_is_not_part_of_the_first_line() {
        assert_eq!(distributed("\u{feff}{}\n", 1)[0][0].text.as_deref(), Some(&b"{}"[..]));
    }

    #[test]
    fn a_file_in_another_format_is_refused_as_a_whole() {
        for (file, cause) in [
            ("{\0}\0\n\0", "save it as UTF-8"),
            ("\n[{}, {}]", "JSON array"),
            ("[\r\n{},\r\n{}]", "JSON array"),
            ("{\r\n  \"user\": \"a\"\r\n}", "indented"),
            ("{}\r{}\r", "carriage returns"),
        ] {
            let error = distribute(file.as_bytes(), &[mpsc::channel(10).0]).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn long_and_blank_lines_do_not_shift_the_numbers_of_later_ones() {
        let long = "x".repeat(LINE_MAX_BYTES + 2);
        let dense = ",".repeat(PUNCTUATION_MAX + 1);
        let lines = distributed(&format!("{long}\n{dense}\n\r\nlast"), 1).remove(0);
        let found = lines.iter().map(|line| (line.number, line.text.as_ref().map(Bytes::len)));
        assert_eq!(Vec::from_iter(found), [(1, None), (2, None), (4, Some(4))]);
    }
}
