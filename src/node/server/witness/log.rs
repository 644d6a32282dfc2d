//! A witness's copy of one transparency log: the last checkpoint that the witness has cosigned, and
//! all entries up to that checkpoint.
//!
//! Before it cosigns a larger checkpoint, the witness verifies the consistency proof, downloads and
//! replays the new entries, and syncs them and the checkpoint to disk. So it never cosigns two
//! checkpoints that contradict each other, even after a crash.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    body::Bytes,
    http::{Request, StatusCode},
};
use oncekey_raft::environment::throttle::Throttle;
use oncekey_tlog::{
    Checkpoint, Cosigner, Entry, Note, NoteError, Party, split_origin, tree,
    witness::{AddCheckpoint, Refused, Replay},
};
use oncekey_types::{UnixSeconds, plural};
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::sleep};

use super::error::StartError;
use crate::http::client::HttpsClient;

/// The number of entries in a full entry bundle (c2sp.org/tlog-tiles).
const BUNDLE: u64 = 256;
const BUNDLE_MAX_BYTES: usize = 256 * (2 + Entry::BYTES);
/// Time for a node to answer.
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to request a bundle while the nodes respond with 429 Too Many Requests.
const ATTEMPTS_MAX: usize = 30;
/// The pause after a 429 response, and after a failed attempt to extend the log.
const PAUSE: Duration = Duration::from_secs(1);

/// Why a checkpoint is not cosigned.
#[derive(Debug)]
pub(super) enum CosignRefusal {
    /// The request does not start from the last checkpoint, which has this size.
    SizeMismatch(u64),
    Inconsistent(String),
    /// The entries cannot be read or stored now.
    Unavailable(String),
}

pub(super) struct Log {
    /// The log's public key, whose name is the log's origin, and the URL that serves its entries.
    party: Party,
    url: String,
    cosigner: Arc<Cosigner>,
    client: HttpsClient,
    files: Files,
    head: Mutex<Head>,
    /// The state that results from replaying all entries. The request that extends the log holds
    /// this lock. A failed append leaves `None`, and the next one rebuilds the state from the
    /// files.
    replay: Arc<tokio::sync::Mutex<Option<Replay>>>,
    /// Throttles the warnings, which anyone can trigger repeatedly.
    warned: Throttle,
    /// Throttles the reports of misbehavior. It is separate from `warned`, so that a flood of
    /// warnings cannot suppress such a report.
    misbehavior_logged: Throttle,
}

/// What is needed to answer a request that does not extend the log.
struct Head {
    /// The last checkpoint, which is on disk.
    checkpoint: Checkpoint,
    /// The last cosignature of `checkpoint`, which is reused within the same second.
    cosigned: Option<(UnixSeconds, String)>,
    /// The last note whose signature was valid. If it is sent again, it need not be verified again.
    verified: Option<Note>,
}

struct Files {
    /// All entries that were cosigned, one after the other. After a crash, more may follow, which
    /// are ignored.
    entries: PathBuf,
    /// The last checkpoint that was cosigned.
    checkpoint: PathBuf,
}

/// Returns the key and URL of the newest log that this witness has cosigned for a cluster.
///
/// `party` identifies the configured log. Each restore of the cluster from a backup starts a
/// successor log, and a witness that restarts must not go back to the log from before the restore.
/// So this returns the latest successor that has a checkpoint in `dir`, or `party` if there is
/// none.
pub(super) fn newest_cosigned(dir: &Path, party: &Party) -> Result<Party, StartError> {
    let unreadable = |error| StartError::Files(format!("cannot read {}: {error}", dir.display()));
    let mut newest = party.clone();
    for file in fs::read_dir(dir).map_err(unreadable)? {
        let name = file.map_err(unreadable)?.file_name().to_string_lossy().replace('~', "/");
        let epoch = name.strip_suffix(".checkpoint").and_then(split_origin).map(|(_, epoch)| epoch);
        let successor = epoch.and_then(|epoch| newest.successor(epoch));
        if let Some(successor) = successor
            && Files::of(dir, successor.key.name()).checkpoint.exists()
        {
            newest = successor;
        }
    }
    Ok(newest)
}

impl Log {
    pub(super) fn open(
        dir: &Path,
        party: Party,
        cosigner: Arc<Cosigner>,
        client: HttpsClient,
    ) -> Result<Self, StartError> {
        let origin = party.key.name().to_owned();
        let url = party.url.as_deref().ok_or_else(|| StartError::NoUrl(origin.clone()))?;
        let url = url.trim_end_matches('/').to_owned();

        let files = Files::of(dir, &origin);
        let mut replay = files.read().map_err(StartError::Files)?;
        let checkpoint = Checkpoint { origin, size: replay.size(), root: replay.root() };
        let head = Mutex::new(Head { checkpoint, cosigned: None, verified: None });

        let replay = Arc::new(Some(replay).into());
        let warned = Throttle::default();
        let misbehavior_logged = Throttle::default();
        Ok(Self { party, url, cosigner, client, files, head, replay, warned, misbehavior_logged })
    }

    pub(super) fn party(&self) -> &Party {
        &self.party
    }

    pub(super) fn origin(&self) -> &str {
        self.party.key.name()
    }

    /// Fails unless this log has signed `note`.
    pub(super) fn verify(&self, note: &Note) -> Result<(), NoteError> {
        if self.head.lock().verified.as_ref() != Some(note) {
            note.verify(&self.party.key)?;
            self.head.lock().verified = Some(note.clone());
        }
        Ok(())
    }

    /// Checks `request` against the last checkpoint. Returns the cosignature if the request repeats
    /// that checkpoint, or `None` if it extends the log.
    pub(super) fn check(&self, request: &AddCheckpoint) -> Result<Option<String>, CosignRefusal> {
        let mut head = self.head.lock();
        let known = &head.checkpoint;
        let new = &request.note.checkpoint;

        if request.old != known.size {
            return Err(CosignRefusal::SizeMismatch(known.size));
        }
        if new.size == known.size && new.root != known.root {
            return Err(self.report_misbehavior(new, &Refused::NotConsistent));
        }
        if !tree::is_consistent((known.size, known.root), (new.size, new.root), &request.proof) {
            // The proof is not signed, so anyone could have attached a wrong proof to a genuine
            // checkpoint. We therefore only warn, and do not report the log as misbehaving.
            let why = "the proof does not lead from the last checkpoint to this one";
            self.warn(&format!("{why}; either the log has forked, or an attacker has sent it"));
            return Err(CosignRefusal::Inconsistent(why.to_owned()));
        }

        Ok((new.size == known.size).then(|| head.cosign(&self.cosigner)))
    }

    /// Downloads, checks and stores the new entries, and returns the cosignature.
    ///
    /// Only one request extends the log at a time. When its turn has come, a request calls `begin`,
    /// and holds the returned guard until it is done. The caller uses that guard to keep the
    /// request's connection from being evicted. Requests that still wait for their turn have no
    /// such protection, and can be cancelled without side effects.
    pub(super) async fn extend<T>(
        self: &Arc<Self>,
        request: AddCheckpoint,
        begin: impl FnOnce() -> T,
    ) -> Result<String, CosignRefusal> {
        // Check the request again under the lock, because another request may have extended the log
        // while this one waited.
        let mut replay = Arc::clone(&self.replay).lock_owned().await;
        if let Some(cosignature) = self.check(&request)? {
            return Ok(cosignature);
        }

        let _begun = begin();
        let log = Arc::clone(self);
        // Downloading a long log takes a while. The work runs in its own task, so that it continues
        // if the node stops waiting for the response.
        let extended = tokio::spawn(async move {
            let extended = log.extend_locked(&mut replay, request).await;
            if let Err(CosignRefusal::Unavailable(why)) = &extended {
                log.warn(why);
            }
            if extended.is_err() {
                // Hold the lock a little longer, so that a caller who repeats the failed request
                // cannot make the witness repeat the work at once.
                tokio::spawn(async move {
                    sleep(PAUSE).await;
                    drop(replay);
                });
            }
            extended
        });
        extended.await.map_err(|error| CosignRefusal::Unavailable(error.to_string()))?
    }

    async fn extend_locked(
        self: &Arc<Self>,
        replay: &mut Option<Replay>,
        AddCheckpoint { old, note, .. }: AddCheckpoint,
    ) -> Result<String, CosignRefusal> {
        let new =
            self.download(old, note.checkpoint.size).await.map_err(CosignRefusal::Unavailable)?;

        let log = Arc::clone(self);
        let known = replay.take();
        let appended = spawn_blocking(move || log.append(known, old, &new, note.checkpoint)).await;
        let (extended, cosignature) =
            appended.map_err(|error| CosignRefusal::Unavailable(error.to_string()))??;
        *replay = Some(extended);
        Ok(cosignature)
    }

    /// Verifies that appending the `new` entries to the first `old` entries results in
    /// `checkpoint`, stores them, and cosigns. `known` is the state after the stored entries; if it
    /// is `None`, the state is rebuilt from the files. Blocks on disk I/O.
    fn append(
        &self,
        known: Option<Replay>,
        old: u64,
        new: &[Entry],
        checkpoint: Checkpoint,
    ) -> Result<(Replay, String), CosignRefusal> {
        let mut replay =
            known.map_or_else(|| self.files.read(), Ok).map_err(CosignRefusal::Unavailable)?;
        if replay.size() != old {
            // The files are ahead of `head`: an earlier write reported an error, but reached the
            // disk anyway. Adopt the stored checkpoint, and tell the caller its size.
            let size = replay.size();
            let root = replay.root();
            self.head.lock().advance(Checkpoint { size, root, ..checkpoint });
            return Err(CosignRefusal::SizeMismatch(size));
        }

        let applied = new.iter().try_for_each(|entry| replay.apply(entry));
        applied.map_err(|refused| self.report_misbehavior(&checkpoint, &refused))?;
        if replay.root() != checkpoint.root {
            return Err(self.report_misbehavior(&checkpoint, &Refused::NotConsistent));
        }

        // The checkpoint must be on disk before its cosignature leaves the witness.
        self.files.write(old, new, &checkpoint).map_err(|error| {
            CosignRefusal::Unavailable(format!(
                "cannot write {}: {error}",
                self.files.entries.display()
            ))
        })?;

        let mut head = self.head.lock();
        head.advance(checkpoint);
        Ok((replay, head.cosign(&self.cosigner)))
    }

    /// Reads the entries from `old` up to `size` from the nodes.
    async fn download(&self, old: u64, size: u64) -> Result<Vec<Entry>, String> {
        let mut new = Vec::new();
        for index in old / BUNDLE..size.div_ceil(BUNDLE) {
            let bundle = self.bundle(index, BUNDLE.min(size - index * BUNDLE)).await?;
            let numbered = (index * BUNDLE..).zip(bundle);
            new.extend(numbered.filter(|(number, _)| *number >= old).map(|(_, entry)| entry));
        }
        Ok(new)
    }

    /// Downloads the entry bundle number `index`, which must have `width` entries.
    async fn bundle(&self, index: u64, width: u64) -> Result<Vec<Entry>, String> {
        // The tile format writes the index in groups of three digits, so 1234067 is
        // `x001/x234/067`. A partial bundle has its width as a suffix.
        let mut path = format!("{:03}", index % 1000);
        let mut rest = index / 1000;
        while rest > 0 {
            path = format!("x{:03}/{path}", rest % 1000);
            rest /= 1000;
        }
        if width < BUNDLE {
            path += &format!(".p/{width}");
        }
        let url = format!("{}/tile/entries/{path}", self.url);
        let body = self.get(&url).await.map_err(|why| format!("cannot read {url}: {why}"))?;

        // Each entry is preceded by its length, as a big-endian `u16`.
        let entries = body.chunks_exact(2 + Entry::BYTES).map(|entry| {
            let length = u16::from_be_bytes([entry[0], entry[1]]);
            Entry::from_bytes(&entry[2..]).filter(|_| usize::from(length) == Entry::BYTES)
        });
        let entries: Option<Vec<_>> = entries.collect();
        let entries = entries.filter(|entries| entries.len() as u64 == width);
        entries.ok_or_else(|| format!("{url} does not have {}", plural(width, "entry")))
    }

    /// Returns the body at `url`. Retries only if the node is rate limiting this witness.
    async fn get(&self, url: &str) -> Result<Bytes, String> {
        for _ in 0..ATTEMPTS_MAX {
            let request = Request::get(url).body(Default::default());
            let request = request.map_err(|error| error.to_string())?;
            let response = self.client.send(request, BUNDLE_TIMEOUT, BUNDLE_MAX_BYTES).await;
            let response =
                response.map_err(|error| format!("the node cannot be reached: {error}"))?;

            let (head, body) = response.into_parts();
            let kind = head.headers.get("content-type").map(|kind| kind.as_bytes());
            let is_page = kind.is_some_and(|kind| kind.starts_with(b"text/html"));
            if head.status.is_redirection() || (head.status.is_success() && is_page) {
                return Err(
                    "a captive portal or another web server has answered in place of the node"
                        .into(),
                );
            }

            match head.status {
                StatusCode::OK => return Ok(body),
                StatusCode::TOO_MANY_REQUESTS => sleep(PAUSE).await,
                status => return Err(format!("the node responded with {status}")),
            }
        }

        Err("the node limits the rate; its operator can add this witness to http.exempt_addresses"
            .into())
    }

    fn warn(&self, why: &str) {
        if self.warned.is_due() {
            tracing::warn!(log = self.origin(), "cannot cosign: {why}");
        }
    }

    /// Refuses a checkpoint that an honest log would not have signed.
    fn report_misbehavior(&self, checkpoint: &Checkpoint, refused: &Refused) -> CosignRefusal {
        if self.misbehavior_logged.is_due() {
            tracing::error!(log = self.origin(), size = checkpoint.size, %refused, "refused");
        }
        CosignRefusal::Inconsistent(refused.to_string())
    }
}

impl Head {
    fn advance(&mut self, checkpoint: Checkpoint) {
        self.checkpoint = checkpoint;
        self.cosigned = None;
    }

    /// Signs the checkpoint with the current time, which says that the witness knows no newer one.
    fn cosign(&mut self, cosigner: &Cosigner) -> String {
        let now = UnixSeconds(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        self.cosigned.take_if(|(time, _)| *time != now);
        let sign = || (now, cosigner.cosign(&self.checkpoint, now));
        self.cosigned.get_or_insert_with(sign).1.clone()
    }
}

impl Files {
    fn of(dir: &Path, origin: &str) -> Self {
        let file = |what| dir.join(format!("{}.{what}", origin.replace('/', "~")));
        Self { entries: file("entries"), checkpoint: file("checkpoint") }
    }

    /// Replays the stored entries, and verifies that they result in the stored checkpoint. Without
    /// a checkpoint file, the log is empty.
    fn read(&self) -> Result<Replay, String> {
        let mut replay = Replay::default();
        let unreadable =
            |file: &Path, why: String| format!("cannot read {}: {why}", file.display());
        let checkpoint = match fs::read_to_string(&self.checkpoint) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(replay),
            Err(error) => Err(error.to_string()),
            Ok(text) => text.parse::<Checkpoint>().map_err(|error| error.to_string()),
        };
        let checkpoint = checkpoint.map_err(|why| unreadable(&self.checkpoint, why))?;

        let entries = fs::read(&self.entries);
        let entries = entries.map_err(|error| unreadable(&self.entries, error.to_string()))?;

        let size = usize::try_from(checkpoint.size).unwrap_or(usize::MAX);
        let mut entries = entries.chunks_exact(Entry::BYTES).take(size).map(Entry::from_bytes);
        let is_intact =
            entries.all(|entry| entry.is_some_and(|entry| replay.apply(&entry).is_ok()));
        if !is_intact || (replay.size(), replay.root()) != (checkpoint.size, checkpoint.root) {
            let why = format!("it does not fit {}", self.checkpoint.display());
            return Err(unreadable(&self.entries, why));
        }
        Ok(replay)
    }

    /// Appends `new` entries to the `old` ones, and then replaces the checkpoint.
    fn write(&self, old: u64, new: &[Entry], checkpoint: &Checkpoint) -> io::Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(&self.entries)?;
        // Truncate any entries that a crash left after the last checkpoint.
        file.set_len(old * Entry::BYTES as u64)?;
        file.write_all(&new.iter().flat_map(Entry::to_bytes).collect::<Vec<_>>())?;
        file.sync_all()?;

        // Replace the checkpoint atomically, and sync the folder to make the rename durable.
        let draft = self.entries.with_extension("draft");
        let mut file = File::create(&draft)?;
        file.write_all(checkpoint.to_string().as_bytes())?;
        file.sync_all()?;
        fs::rename(&draft, &self.checkpoint)?;
        File::open(self.checkpoint.with_file_name("."))?.sync_all()
    }
}
