//! What a node has on disk: its identity, the log and the state. Only one process can open it.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::Arc,
    time::Duration,
};

use oncekey_storage::{
    disk::{Disk, DiskSpace, LockError, RealDisk},
    state::StateEngine,
    wal::{Recovery, Wal, WalFault, WalOptions},
};
use tokio::{sync::Notify, time::timeout};

use crate::{
    cluster::identity::{self, Identity},
    environment::{
        Blocking, DiskGauge, Disks, Pause, Resource,
        fault::{Fault, FaultSink, chain},
    },
    node::{config::NodeConfig, error::StartError},
    replication::integrity::IntegrityRegistry,
};

/// How long [`write_log`] waits for work before it lets the log record that it is idle.
const IDLE_AFTER: Duration = Duration::from_millis(50);

pub(crate) struct OpenedDisk {
    pub(crate) identity: Arc<Identity>,
    pub(crate) wal: Wal,
    pub(crate) recovery: Recovery,
    pub(crate) engine: StateEngine,
    pub(crate) gauge: DiskGauge,
    pub(crate) integrity: Arc<IntegrityRegistry>,
}

impl OpenedDisk {
    pub(crate) async fn open(config: &NodeConfig, faults: &FaultSink) -> Result<Self, StartError> {
        let blocking = &config.environment.blocking;

        // The simulator has no threads. There a task writes the log, and `wake` tells it of new
        // work.
        let wake = match blocking {
            Blocking::Threads => None,
            Blocking::Inline(_) => Some(Arc::new(Notify::new())),
        };

        let opened = {
            let config = config.clone();
            let faults = faults.clone();
            let wake = wake.clone();
            blocking.run(move || open(&config, &faults, wake)).await
        };
        let opened = opened.map_err(|error| StartError::State(error.to_string()))??;

        if let Blocking::Inline(pause) = blocking
            && let Some(wake) = wake
        {
            tokio::spawn(write_log(opened.wal.clone(), wake, Arc::clone(pause)));
        }
        Ok(opened)
    }
}

/// Locks the data folder, checks that this node may run on it, and opens the log and the state
/// engine. Blocks.
fn open(
    config: &NodeConfig,
    faults: &FaultSink,
    wake: Option<Arc<Notify>>,
) -> Result<OpenedDisk, StartError> {
    let dir = &config.data_dir;
    let Folders { own, log } = Folders::open(dir, &config.environment.disks)
        .map_err(|error| StartError::Identity(chain(&error)))?;
    if matches!(config.environment.disks, Disks::Folder) {
        DiskSpace::check_measurable(dir).map_err(|error| StartError::Config(error.to_string()))?;
    }
    identity::check_not_missing(dir, &*own, &*log)?;
    let identity = Identity::open(dir, own, &config.cluster, config.node)?;
    identity.check_program(config.supported_version)?;
    if let Some(why) = identity.excluded() {
        return Err(StartError::Excluded(why.advice(config.node)));
    }

    let options = WalOptions {
        segment_bytes: segment_bytes(config),
        known_progress: identity.saved_progress(),
        ..WalOptions::default()
    };
    let sink = faults.clone();
    let on_fault = move |fault: &WalFault| sink.raise(&Fault::new(chain(fault)));
    let (wal, recovery) = match wake {
        None => Wal::open(log, options, on_fault),
        Some(wake) => Wal::open_without_thread(log, options, on_fault, move || wake.notify_one()),
    }
    .map_err(|error| StartError::Log(chain(&error)))?;
    identity.attach_log(wal.clone(), recovery.progress);

    let cache_bytes = config.state_cache_bytes;
    let engine = match &config.environment.disks {
        Disks::Folder => StateEngine::open(&dir.join("state"), config.engine, cache_bytes),
        Disks::Simulated(disks) => Ok(StateEngine::in_memory(&disks.state, cache_bytes)),
    }
    .map_err(|error| StartError::State(chain(&error)))?;

    if matches!(config.environment.disks, Disks::Folder) {
        for folder in ["log", "state"].map(|name| dir.join(name)) {
            if let Err(error) = close_to_others(&folder) {
                tracing::warn!(%error, folder = %folder.display(), "other accounts can read users");
            }
        }
    }

    let gauge = DiskGauge {
        folder: dir.clone(),
        simulated: match &config.environment.disks {
            Disks::Folder => None,
            Disks::Simulated(disks) => Some(disks.clone()),
        },
        engine: engine.clone(),
        wal: wal.clone(),
        state_bytes: Arc::default(),
        is_exhausted: Arc::default(),
    };
    let integrity = Arc::new(IntegrityRegistry::new(faults.clone()));
    Ok(OpenedDisk { identity: Arc::new(identity), wal, recovery, engine, gauge, integrity })
}

/// Takes all rights in `folder` from accounts that are neither its owner nor in its group. The
/// files show who has fetched whose keys, and may have been created with any permissions.
fn close_to_others(folder: &Path) -> io::Result<()> {
    let mode = fs::metadata(folder)?.permissions().mode();
    if mode & 0o007 != 0 {
        fs::set_permissions(folder, Permissions::from_mode(mode & !0o007))?;
    }
    Ok(())
}

/// Returns the size of a log segment. A log always has a few segments, so on a small disk they are
/// limited to a 256th of the disk, or 1 MiB if that is more.
fn segment_bytes(config: &NodeConfig) -> u64 {
    let space = DiskSpace::of(&config.data_dir, 0).unwrap_or_default();
    config.wal_segment_bytes.min((space.total / 256).max(1 << 20))
}

struct Folders {
    /// The data folder itself, which has the identity file.
    own: Arc<dyn Disk>,
    log: Arc<dyn Disk>,
}

impl Folders {
    fn open(dir: &Path, disks: &Disks) -> Result<Self, LockError> {
        Ok(match disks {
            Disks::Folder => Self {
                own: Arc::new(RealDisk::open(dir)?),
                log: Arc::new(RealDisk::open(dir.join("log"))?),
            },
            Disks::Simulated(disks) => {
                Self { own: Arc::new(disks.folder.mount()), log: Arc::new(disks.log.mount()) }
            }
        })
    }
}

/// Does the work of the log's writer thread in the simulator, until the log is closed.
async fn write_log(wal: Wal, wake: Arc<Notify>, pause: Pause) {
    loop {
        // Wake up even without work, so that the log can record that it is idle.
        let _ = timeout(IDLE_AFTER, wake.notified()).await;
        pause(Resource::Log).await;
        if !wal.work() {
            return;
        }
    }
}
