//! Sets up a new cluster, or resumes one from the folder of an earlier run.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use oncekey_admin::{
    backend_key::BackendKey,
    http::Http,
    issuer::{self, Issuer},
};
use oncekey_api::backend_key::Right;
use oncekey_types::{NodeId, limits};
use tempfile::TempDir;
use toml::Value;

use crate::{
    binary,
    certs::Certs,
    cluster::Cluster,
    events::NodeRecorder,
    network::{Network, Regions},
    plan::{Engine, Plan},
    ports::Port,
    setup::{Folder, Home, Host, Setup},
    witness::Witness,
};

/// The maximum number of nodes with which a local cluster starts.
pub const NODES_MAX: u16 = 9;

const NODES_DEFAULT: u16 = 3;
const READY_LIMIT: Duration = Duration::from_secs(60);

/// Creates the recorder of a cluster from its folder and its name.
type Open<R> = fn(&Path, &str) -> Result<R>;

/// Configures a [`Cluster`]. `R` is the [`NodeRecorder`] that is told what happens to its nodes.
#[derive(Debug)]
#[must_use]
pub struct Builder<R = ()> {
    setup: Setup,
    recorder: Open<R>,
}

impl Cluster {
    pub fn builder() -> Builder {
        Builder::recorded(|_, _| Ok(()))
    }
}

impl<R: NodeRecorder> Builder<R> {
    /// Returns a builder whose cluster has a recorder. The function `recorder` creates it from the
    /// folder and the name of the cluster.
    pub fn recorded(recorder: Open<R>) -> Self {
        Self { setup: Setup::default(), recorder }
    }

    /// Sets the number of nodes. The default is three.
    pub fn nodes(mut self, nodes: u16) -> Self {
        self.setup.nodes = Some(nodes);
        self
    }

    pub fn engine(mut self, engine: Engine) -> Self {
        self.setup.engine = Some(engine);
        self
    }

    pub fn shards(mut self, shards: u16) -> Self {
        self.setup.shards = Some(shards);
        self
    }

    /// Makes node N serve clients at `port + N`, operators at `port + 10 + N` and the other nodes
    /// at `port + 20 + N`. By default, the nodes use any free ports.
    pub fn base_port(mut self, port: u16) -> Self {
        self.setup.base_port = Some(port);
        self
    }

    /// Like [`base_port`](Self::base_port), but only as a fallback for a new cluster. A resumed
    /// cluster keeps its ports.
    pub fn default_base_port(mut self, port: u16) -> Self {
        self.setup.default_base_port = Some(port);
        self
    }

    /// Keeps all files in `dir`, and resumes the cluster in it if there is one. The default is a
    /// temporary folder.
    pub fn dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.setup.dir = Some(dir.into());
        self
    }

    /// Runs `program` instead of the one that [`binary::find`] finds.
    pub fn program(mut self, program: impl Into<PathBuf>) -> Self {
        self.setup.program = Some(program.into());
        self
    }

    /// Sets a `section.key` of every node's configuration.
    pub fn set(mut self, key: impl Into<String>, value: impl Into<Value>) -> Self {
        self.setup.settings.insert(key.into(), value.into());
        self
    }

    /// Runs `node` on a host of its own instead of on 127.0.0.1. Such a cluster cannot be resumed
    /// from its folder.
    pub fn host(mut self, node: NodeId, host: Host) -> Self {
        self.setup.hosts.insert(node, host);
        self
    }

    /// Puts the nodes in `regions`, and delays what they send to each other; see
    /// [`Cluster::network`] and [`Cluster::endpoints_from`]. It cannot be combined with
    /// [`host`](Self::host).
    pub fn regions(mut self, regions: Regions) -> Self {
        self.setup.regions = Some(regions);
        self
    }

    /// Puts the data of `node` into `dir`, for example on a disk of its own.
    pub fn data_dir(mut self, node: NodeId, dir: impl Into<PathBuf>) -> Self {
        self.setup.data_dirs.insert(node, dir.into());
        self
    }

    /// Sets an environment variable for the process of `node`.
    pub fn variable(
        mut self,
        node: NodeId,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Self {
        self.setup.environment.entry(node).or_default().push((name.into(), value.into()));
        self
    }

    /// Sets how long a node may take to become ready. The default is one minute.
    pub fn ready_limit(mut self, limit: Duration) -> Self {
        self.setup.ready_limit = Some(limit);
        self
    }

    /// Enables mTLS between the nodes and TLS to clients, with a CA that is created for this
    /// cluster; see [`Cluster::certs`].
    pub fn tls(mut self) -> Self {
        self.setup.tls = true;
        self
    }

    /// Makes the nodes require tokens and signatures. The cluster's [issuer](Cluster::issuer) makes
    /// the tokens, and a backend uses the [backend key](Cluster::backend_key). By default, the
    /// nodes require no credentials.
    pub fn authenticated(mut self) -> Self {
        self.setup.authenticated = true;
        self
    }

    /// Gives the backend key the right to diagnose too, which nodes of version 0.1.0 refuse.
    pub fn backend_may_diagnose(mut self) -> Self {
        self.setup.backend_may_diagnose = true;
        self
    }

    /// Binds the admin listeners to all interfaces. That requires TLS and authentication, so it
    /// enables both.
    pub fn exposed(mut self) -> Self {
        self.setup.exposed = true;
        self.tls().authenticated()
    }

    /// Sets the number of replicas of each shard. By default, each of the initial nodes gets one.
    pub fn replicas(mut self, replicas: u16) -> Self {
        self.setup.replicas = Some(replicas);
        self
    }

    /// Makes the nodes publish a transparency log, which a witness on this machine cosigns. It
    /// listens `at` an address that all nodes reach, or on a free port of 127.0.0.1.
    pub fn witnessed(mut self, at: impl Into<Option<SocketAddr>>) -> Self {
        self.setup.witness = Some(at.into());
        self
    }

    /// Gives the witness the operator's public `key` in base64url, so that it follows a restore.
    pub fn operator_key(mut self, key: impl Into<String>) -> Self {
        self.setup.operator_key = Some(key.into());
        self
    }

    /// Starts the nodes and waits until all are ready.
    ///
    /// # Errors
    ///
    /// Fails like [`prepare`](Self::prepare), or if a node exits or does not become ready in time.
    pub async fn start(self) -> Result<Cluster<R>> {
        let mut cluster = self.prepare()?;
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Reserves the ports and writes all files that the nodes need, but starts no node.
    ///
    /// # Errors
    ///
    /// Fails if the program is missing, a port is in use, or a file cannot be written. Also fails
    /// if the folder has other files, or a cluster that differs from the requested one.
    pub fn prepare(self) -> Result<Cluster<R>> {
        let Self { mut setup, recorder } = self;
        let program = match setup.program.take() {
            Some(program) => program,
            None => binary::find()?,
        };

        let folder = match &setup.dir {
            Some(dir) => {
                fs::create_dir_all(dir)
                    .with_context(|| format!("cannot create {}", dir.display()))?;
                Folder::Given(fs::canonicalize(dir)?)
            }
            None => {
                let dir = TempDir::with_prefix("oncekey-");
                Folder::Temporary(dir.context("cannot create a temporary folder; check TMPDIR")?)
            }
        };
        let dir = folder.path();
        let (plan, homes) = match Plan::read(dir)? {
            Some(plan) => resume_plan(&setup, plan)?,
            None => create_plan(&setup, dir)?,
        };

        let certs = match setup.tls {
            true => Some(Certs::make(&program, &dir.join("certs"), &plan.cluster)?),
            false => None,
        };

        // The witness and the credentials each add settings to every node's configuration.
        let mut witness = None;
        if let Some(at) = setup.witness {
            let ca = certs.as_ref().map(Certs::ca);
            let new =
                Witness::prepare(&dir.join("tlog"), &plan, at, ca, setup.operator_key.take())?;
            setup.settings.extend(new.settings()?);
            witness = Some(new);
        }

        let mut issuer = None;
        let mut backend_key = None;
        if setup.authenticated {
            let key = backend_key.insert(BackendKey::open_or_create(dir)?);
            let rights = if setup.backend_may_diagnose { &Right::ALL[..] } else { &Right::DEFAULT };
            let listed = key.listed(rights.iter().copied()).to_string();
            setup.settings.entry("auth.backend_keys".into()).or_insert(vec![listed].into());

            issuer = Some(Arc::new(Issuer::open_or_create(dir)?));
            let key_set = dir.join(issuer::KEY_SET_FILE);
            let key_set = key_set.to_str().context("the path of the folder is not UTF-8")?;
            setup.settings.insert("auth.issuer".into(), issuer::ISSUER.into());
            setup.settings.insert("auth.audience".into(), issuer::AUDIENCE.into());
            setup.settings.insert("auth.jwks_file".into(), key_set.into());
        }

        let http = match &certs {
            Some(certs) => certs.operator_client(&certs.ca())?,
            None => Http::default(),
        };

        let mut cluster = Cluster {
            recorder: recorder(dir, &plan.cluster)?,
            network: plan.regions.clone().map(Network::start).transpose()?,
            folder,
            plan,
            nodes: BTreeMap::new(),
            program,
            certs,
            issuer,
            backend_key,
            witness,
            ready_limit: setup.ready_limit.unwrap_or(READY_LIMIT),
            setup,
            http,
            retired: None,
        };

        for (id, home) in homes {
            cluster.add(id, home)?;
        }
        Ok(cluster)
    }
}

/// Checks that the `plan` of an earlier run matches `setup`, and reserves its ports again.
fn resume_plan(setup: &Setup, plan: Plan) -> Result<(Plan, BTreeMap<NodeId, Home>)> {
    ensure!(
        setup.regions.is_none() || setup.regions == plan.regions,
        "the folder has a cluster without these regions; use another folder"
    );
    ensure_same("nodes", setup.nodes, u16::try_from(plan.nodes.len())?)?;
    ensure_same("engine", setup.engine, plan.engine)?;
    ensure_same("shards", setup.shards, plan.shards)?;
    if let (Some(base), Some((id, first))) = (setup.base_port, plan.nodes.first_key_value()) {
        let planned = u64::from(first.public.port()).saturating_sub(id.0);
        ensure_same("base port", Some(u64::from(base)), planned)?;
    }

    let homes = plan.nodes.iter().map(|(id, at)| {
        let port = |address: SocketAddr| Port::exactly(address.port());
        Ok((*id, Home::Ports([port(at.public)?, port(at.admin)?, port(at.peer)?])))
    });
    let homes = homes.collect::<Result<_>>()?;
    Ok((plan, homes))
}

/// Reserves ports for a new cluster, and writes its plan to `dir`, which must be empty.
fn create_plan(setup: &Setup, dir: &Path) -> Result<(Plan, BTreeMap<NodeId, Home>)> {
    let is_used = fs::read_dir(dir)?.next().transpose()?.is_some();
    ensure!(!is_used, "{} is not empty and has no cluster; use another folder", dir.display());

    let count = setup.nodes.unwrap_or(NODES_DEFAULT);
    ensure!(
        (1..=NODES_MAX).contains(&count),
        "{count} nodes asked for, allowed are 1 to {NODES_MAX}"
    );

    let mut homes = BTreeMap::new();
    for number in 1..=count {
        let id = NodeId(number.into());
        let port = |role: u16| match setup.base_port.or(setup.default_base_port) {
            None => Port::any(),
            Some(base) => {
                let port = base.checked_add(10 * role + number);
                Port::exactly(port.context("the base port is too high")?)
            }
        };
        let home = match setup.hosts.get(&id) {
            Some(host) => Home::Host(host.clone()),
            None => Home::Ports([port(0)?, port(1)?, port(2)?]),
        };
        homes.insert(id, home);
    }

    let nodes = homes.iter().map(|(id, home)| (*id, home.addresses())).collect();
    let plan = Plan::new(
        name_of(dir),
        setup.engine.unwrap_or_default(),
        setup.shards.unwrap_or(1),
        setup.regions.clone(),
        nodes,
    );
    plan.write(dir)?;
    Ok((plan, homes))
}

/// Fails if a value was `asked` for that differs from the one that the folder's cluster `has`.
fn ensure_same<T: Copy + PartialEq + Display>(what: &str, asked: Option<T>, has: T) -> Result<()> {
    let asked = asked.unwrap_or(has);
    ensure!(
        asked == has,
        "the folder has a cluster with {what} {has}, asked for is {asked}; use another folder"
    );
    Ok(())
}

/// Derives the cluster's name from its folder. With different names, the nodes of two clusters on
/// one machine do not mistake each other for peers, even if one cluster reuses the other's ports.
fn name_of(dir: &Path) -> String {
    let name: String = dir
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(limits::CLUSTER_NAME_MAX_BYTES)
        .collect();
    if name.is_empty() { "local".to_owned() } else { name }
}
