//! The file `identity.json`, which says who this node is and which disks the other members have.
//!
//! Raft is safe only if no voter forgets its votes or its log. So **a node that lost its disk never
//! votes under its old id** (ADR 6). Such a node cannot know that it had a past, so the other nodes
//! must notice:
//!
//! - **An empty disk.** A new data folder gets a random number, its *incarnation*. Every node
//!   stores the incarnation of each member durably before it exchanges anything else with that
//!   member, and from then on refuses any other incarnation under the same id.
//! - **An old copy of the disk.** A copy has the same incarnation. So nodes also tell each other
//!   how much they have written to their logs, and refuse a node that restarts with less than it
//!   once reported. The refused node marks its own disk and does not start again, because further
//!   writes would soon make its log look current.
//!
//! An incarnation is not a credential; see [`PeerSecurity`](crate::environment::PeerSecurity).

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use oncekey_state_machine::ClusterVersion;
use oncekey_storage::{disk::Disk, wal::Wal};
use oncekey_types::NodeId;
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use serde::{Deserialize, Serialize};

use crate::cluster::{
    exclusion::Exclusion, initial_members::InitialMembers, member::Incarnation, small_file,
};

const FILE: &str = "identity.json";

/// Version of the file and of the whole data folder. A program that finds another version does not
/// start. Never reuse a number.
///
/// A new field needs a new version, because the checksum covers the fields that this program knows.
/// Write it only together with a higher `pinned_version`, or a node could not be downgraded.
const VERSION: u32 = 10;

/// Why a node cannot start with a data folder.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// The folder cannot be accessed.
    #[error("{0}")]
    Unusable(String),
    /// The folder belongs to another node, cluster or version.
    #[error("{0}")]
    Mismatch(String),
    /// The cluster has excluded this disk. The message has the advice for the operator.
    #[error("{0}")]
    Excluded(String),
    #[error(
        "{} {problem}; this node must not vote under its old id; see docs/operate/runbook.md#node-does-not-start",
        .path.display()
    )]
    Damaged { path: PathBuf, problem: String },
}

impl From<String> for OpenError {
    fn from(reason: String) -> Self {
        Self::Unusable(reason)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    version: u32,
    cluster: String,
    node: NodeId,
    incarnation: Incarnation,
    /// The other members that this node has connected to.
    peers: BTreeMap<NodeId, Incarnation>,
    /// The log progress that they reported, as of the last save.
    progress: BTreeMap<NodeId, LogProgress>,
    /// The progress of this node's own log, as of the last save.
    own_progress: u64,
    /// Set once the node has learned that it must not take part in the cluster with this disk.
    excluded: Option<Exclusion>,
    /// Set when an operator formed the cluster.
    initial_members: Option<InitialMembers>,
    /// Only a program that supports this [cluster version](crate::cluster::version) may use the
    /// folder.
    pinned_version: ClusterVersion,
    /// Covers all other fields, because JSON in which a flipped bit has changed a digit still
    /// parses.
    checksum: u32,
}

impl IdentityFile {
    /// The CRC-32 of the compact JSON in which `checksum` is zero.
    fn compute_checksum(&self) -> serde_json::Result<u32> {
        Ok(crc32fast::hash(&serde_json::to_vec(&Self { checksum: 0, ..self.clone() })?))
    }

    fn check_program(&self, supported: ClusterVersion) -> Result<(), OpenError> {
        let pinned = self.pinned_version;
        if pinned <= supported {
            return Ok(());
        }
        Err(OpenError::Mismatch(format!(
            "the data folder needs cluster version {pinned}, but this program supports only versions up to \
             {supported}: start the newer program again; nothing was changed; see docs/operate/upgrade.md#upgrade"
        )))
    }

    fn is_new(&self) -> bool {
        self.initial_members.is_none() && self.peers.is_empty()
    }
}

/// How many batches a node has durably written to its log. On an intact disk, the number only
/// grows.
///
/// Reports may arrive out of order, so a lower number alone does not prove that the disk was rolled
/// back. The proof needs a restart: a new run of the process finds fewer batches in its log
/// (`at_start`) than an earlier run had reported as `written`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LogProgress {
    /// A random number for each run of the process.
    pub(crate) run: u64,
    /// What this run found in the log when it started.
    pub(crate) at_start: u64,
    pub(crate) written: u64,
}

/// The number of batches in the sender's write-ahead log, over all groups. Not a Raft log index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LogPosition(pub(crate) u64);

/// The open identity file. Most changes are synced before they take effect. Log positions change
/// too often for that, so they are kept in memory and saved periodically.
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) cluster: String,
    pub(crate) incarnation: Incarnation,
    /// The data folder.
    pub(crate) disk: Arc<dyn Disk>,
    record: RwLock<IdentityFile>,
    /// The log progress that the other members have reported.
    peer_progress: Mutex<BTreeMap<NodeId, LogProgress>>,
    run: u64,
    /// The log, and its position when it was opened.
    log: OnceLock<(Wal, u64)>,
}

/// The log positions of this node and of a member that it is connected to.
pub(crate) struct PeerPositions {
    pub(crate) identity: Arc<Identity>,
    pub(crate) peer: NodeId,
    /// What the member reported in its greeting.
    pub(crate) greeted: LogProgress,
}

impl PeerPositions {
    /// The position of this node. Everything up to there is durable.
    pub(crate) fn own(&self) -> LogPosition {
        LogPosition(self.identity.progress().written)
    }

    /// Records the position that the member has sent.
    pub(crate) fn record(&self, LogPosition(written): LogPosition) {
        self.identity.note_progress(self.peer, LogProgress { written, ..self.greeted });
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("node {0} has another disk than before")]
    IncarnationMismatch(NodeId),
    #[error("the log position {now} of node {node} is behind {before}, which it reported earlier")]
    DiskRolledBack { node: NodeId, now: u64, before: u64 },
    #[error("the identity of the node cannot be written")]
    Write(#[from] io::Error),
}

impl Identity {
    /// Reads the identity file on `disk`, or creates it. `place` is the node id in the
    /// configuration, and `dir` is used only in error messages.
    pub(crate) fn open(
        dir: &Path,
        disk: Arc<dyn Disk>,
        cluster: &str,
        place: NodeId,
    ) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        match small_file::read(&*disk, FILE) {
            Ok(bytes) => return Ok(Self::from_record(disk, parse(&path, &bytes, cluster, place)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display()).into()),
        }

        // The folder is new, so it gets a new incarnation.
        let record = IdentityFile {
            version: VERSION,
            cluster: cluster.to_owned(),
            node: place,
            incarnation: Incarnation(rand::random()),
            peers: BTreeMap::new(),
            progress: BTreeMap::new(),
            own_progress: 0,
            excluded: None,
            initial_members: None,
            pinned_version: ClusterVersion::FIRST,
            checksum: 0,
        };
        write(&*disk, &record)
            .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok(Self::from_record(disk, record))
    }

    fn from_record(disk: Arc<dyn Disk>, record: IdentityFile) -> Self {
        Self {
            node: record.node,
            cluster: record.cluster.clone(),
            incarnation: record.incarnation,
            disk,
            peer_progress: Mutex::new(record.progress.clone()),
            run: rand::random(),
            record: RwLock::new(record),
            log: OnceLock::new(),
        }
    }

    /// Gives this disk the next node id for the same configured id (its [place](NodeId::place)),
    /// because an earlier disk has used the current one. This disk must be [new](Self::is_new), so
    /// that it has never voted.
    pub(crate) fn with_next_id(&self) -> io::Result<Self> {
        let mut record = self.record.upgradable_read();
        self.update(&mut record, |record| record.node = self.node.next())?;
        let next = Self::from_record(Arc::clone(&self.disk), record.clone());
        if let Some((log, at_start)) = self.log.get() {
            next.attach_log(log.clone(), *at_start);
        }
        Ok(next)
    }

    /// Reports the position of `log` from now on. It was at `at_start` when it was opened.
    pub(crate) fn attach_log(&self, log: Wal, at_start: u64) {
        // A node opens its log once.
        let _ = self.log.set((log, at_start));
    }

    pub(crate) fn progress(&self) -> LogProgress {
        let log = self.log.get();
        let at_start = log.map_or(0, |(_, at_start)| *at_start);
        let written = log.map_or(0, |(log, _)| log.progress());
        LogProgress { run: self.run, at_start, written }
    }

    /// Applies `change` to the file, and then to the record in memory. The upgradable lock keeps
    /// other writers out, but lets readers go on during the sync.
    fn update(
        &self,
        record: &mut RwLockUpgradableReadGuard<'_, IdentityFile>,
        change: impl FnOnce(&mut IdentityFile),
    ) -> io::Result<()> {
        let mut next = record.clone();
        change(&mut next);
        write(&*self.disk, &next)?;
        record.with_upgraded(|record| *record = next);
        Ok(())
    }

    /// The other members that this node has connected to.
    pub(crate) fn known_peers(&self) -> Vec<NodeId> {
        self.record.read().peers.keys().copied().collect()
    }

    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        if node == self.node {
            return Some(self.incarnation);
        }
        self.record.read().peers.get(&node).copied()
    }

    /// Checks that the member `node` has the same disk as before, and that the disk was not rolled
    /// back. At the first contact, it stores the member's incarnation, which blocks for a sync.
    pub(crate) fn check_peer(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        progress: LogProgress,
    ) -> Result<(), PeerError> {
        let known = self.record.read().peers.get(&node).copied();
        let known = match known {
            Some(known) => known,
            None => self.add_peer(node, incarnation)?,
        };
        if known != incarnation {
            return Err(PeerError::IncarnationMismatch(node));
        }

        // A node that has restarted must have found everything that it ever reported as written.
        if let Some(&before) = self.peer_progress.lock().get(&node)
            && before.run != progress.run
            && progress.at_start < before.written
        {
            return Err(PeerError::DiskRolledBack {
                node,
                now: progress.at_start,
                before: before.written,
            });
        }

        self.note_progress(node, progress);
        Ok(())
    }

    /// Stores the incarnation of `node`, unless another connection was first. Returns the stored
    /// one.
    fn add_peer(&self, node: NodeId, incarnation: Incarnation) -> io::Result<Incarnation> {
        let mut record = self.record.upgradable_read();
        let first = record.peers.get(&node).copied().unwrap_or(incarnation);
        self.update(&mut record, |record| {
            record.peers.insert(node, first);
        })?;
        Ok(first)
    }

    /// Records the progress that `node` reported, in memory only.
    pub(crate) fn note_progress(&self, node: NodeId, progress: LogProgress) {
        let mut reported = self.peer_progress.lock();
        let known = reported.entry(node).or_insert(progress);
        if progress.written >= known.written {
            *known = progress;
        }
    }

    /// The progress that this node's log had at the last save.
    pub(crate) fn saved_progress(&self) -> u64 {
        self.record.read().own_progress
    }

    /// Writes the progress of this node's log, and what the others have reported. Blocks for a sync
    /// if anything is new.
    pub(crate) fn save_progress(&self) -> io::Result<()> {
        // Take the lock before reading the positions. Otherwise a save that had to wait for the
        // lock would overwrite newer positions with older ones.
        let mut record = self.record.upgradable_read();
        let reported = self.peer_progress.lock().clone();
        let own = self.progress().written;
        if record.progress == reported && record.own_progress == own {
            return Ok(());
        }

        self.update(&mut record, |record| {
            record.progress = reported;
            record.own_progress = own;
        })
    }

    /// Whether this disk has never been part of a cluster.
    pub(crate) fn is_new(&self) -> bool {
        self.record.read().is_new()
    }

    /// The nodes with which an operator formed the cluster.
    pub(crate) fn initial_members(&self) -> Option<InitialMembers> {
        self.record.read().initial_members.clone()
    }

    /// Stores the nodes with which an operator forms the cluster. Returns false if different nodes
    /// are stored already.
    pub(crate) fn save_initial_members(
        &self,
        initial_members: &InitialMembers,
    ) -> io::Result<bool> {
        let mut record = self.record.upgradable_read();
        if let Some(known) = &record.initial_members {
            return Ok(known == initial_members);
        }

        self.update(&mut record, |record| {
            record.initial_members = Some(initial_members.clone());
            record.pinned_version = record.pinned_version.max(initial_members.version);
        })?;
        Ok(true)
    }

    /// The cluster version with which the cluster began, or the first one on a node that joined.
    pub(crate) fn initial_version(&self) -> ClusterVersion {
        self.record
            .read()
            .initial_members
            .as_ref()
            .map(|initial| initial.version)
            .unwrap_or_default()
    }

    /// The cluster version that a program must support to use this folder.
    pub(crate) fn pinned_version(&self) -> ClusterVersion {
        self.record.read().pinned_version
    }

    /// Makes sure that no program without `version` uses this folder again. Blocks for a sync.
    pub(crate) fn pin_version(&self, version: ClusterVersion) -> io::Result<()> {
        let pin =
            |record: &mut IdentityFile| record.pinned_version = record.pinned_version.max(version);
        self.update(&mut self.record.upgradable_read(), pin)?;
        tracing::info!(%version, "the data folder now needs a program that supports this cluster version");
        Ok(())
    }

    /// Refuses a program whose `supported` cluster version is below the pinned one.
    pub(crate) fn check_program(&self, supported: ClusterVersion) -> Result<(), OpenError> {
        self.record.read().check_program(supported)
    }

    /// Makes sure that the node does not start with this disk again.
    pub(crate) fn exclude(&self, why: Exclusion) -> io::Result<()> {
        self.update(&mut self.record.upgradable_read(), |record| record.excluded = Some(why))
    }

    /// Why the node may not start with this disk.
    pub(crate) fn excluded(&self) -> Option<Exclusion> {
        self.record.read().excluded
    }
}

/// Fails if the data folder has a `log` but no identity file. If we created a new identity there,
/// it would inherit the votes and entries of the old one. `disk` is the data folder, and `dir` is
/// its path for error messages.
pub(crate) fn check_not_missing(
    dir: &Path,
    disk: &dyn Disk,
    log: &dyn Disk,
) -> Result<(), OpenError> {
    let is_missing = disk.open(FILE).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if is_missing && log.list().is_ok_and(|segments| !segments.is_empty()) {
        return Err(OpenError::Damaged { path: dir.join(FILE), problem: "is missing".to_owned() });
    }
    Ok(())
}

/// Returns whether the data folder `dir` has been part of a cluster. It only reads, so it is safe
/// to call while the node runs.
pub(crate) fn has_data(
    dir: &Path,
    cluster: &str,
    node: NodeId,
    supported: ClusterVersion,
) -> Result<bool, OpenError> {
    let path = dir.join(FILE);
    let record = match fs::read(&path) {
        Ok(bytes) => parse(&path, &bytes, cluster, node)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(format!("cannot read {}: {error}", path.display()).into()),
    };

    record.check_program(supported)?;
    if let Some(exclusion) = record.excluded {
        return Err(OpenError::Excluded(exclusion.advice(node)));
    }
    Ok(!record.is_new())
}

/// Decodes an identity file, and checks that it is intact and belongs to the configured cluster and
/// node.
fn parse(
    path: &Path,
    bytes: &[u8],
    cluster: &str,
    place: NodeId,
) -> Result<IdentityFile, OpenError> {
    let refuse = |why: String| OpenError::Mismatch(format!("{}: {why}", path.display()));
    let damaged = |error| OpenError::Damaged {
        path: path.to_owned(),
        problem: format!("is damaged ({error})"),
    };

    // Read the version alone first, because a file of another version may have other fields.
    let AnyVersion { version } = serde_json::from_slice(bytes).map_err(damaged)?;
    if version != VERSION {
        return Err(refuse(format!(
            "the data folder has format {version}, this program reads format {VERSION}: start the \
             version of the program that wrote it; nothing was changed; see docs/operate/runbook.md#node-does-not-start"
        )));
    }

    let record: IdentityFile = serde_json::from_slice(bytes).map_err(damaged)?;
    if record.checksum != record.compute_checksum().map_err(damaged)? {
        let problem = "does not match its checksum".to_owned();
        return Err(OpenError::Damaged { path: path.to_owned(), problem });
    }

    if record.cluster != cluster {
        return Err(refuse(format!(
            "the folder belongs to cluster {:?}, the configuration says {cluster:?}",
            record.cluster
        )));
    }
    let node = record.node;
    if node.place() != place {
        return Err(refuse(format!(
            "the folder belongs to node {node}, the configuration says {place}"
        )));
    }
    Ok(record)
}

/// Decodes an identity file and encodes it again. Returns `None` if the file is invalid.
#[cfg(feature = "test-util")]
pub(crate) fn reencoded(bytes: &[u8]) -> Option<Vec<u8>> {
    let stated: IdentityFile = serde_json::from_slice(bytes).ok()?;
    let path = Path::new(FILE);
    let record = parse(path, bytes, &stated.cluster, stated.node.place()).ok()?;
    serde_json::to_vec_pretty(&record).ok()
}

#[derive(Deserialize)]
struct AnyVersion {
    version: u32,
}

fn write(disk: &dyn Disk, record: &IdentityFile) -> io::Result<()> {
    let record = IdentityFile { checksum: record.compute_checksum()?, ..record.clone() };
    small_file::replace(disk, FILE, &serde_json::to_vec_pretty(&record)?)
}

#[cfg(test)]
mod tests;
