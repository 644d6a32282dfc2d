//! The options of a local cluster, and the places where its files and nodes live.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use oncekey_types::NodeId;
use tempfile::TempDir;
use toml::Value;

use crate::{
    network::Regions,
    plan::{Addresses, Engine},
    ports::Port,
};

/// Ports on a host that runs one node: public, admin, peer.
const HOST_PORTS: [u16; 3] = [8080, 9080, 7080];

/// The options that a `Builder` has collected. Its methods explain them.
#[derive(Debug, Default)]
pub(crate) struct Setup {
    pub(crate) nodes: Option<u16>,
    pub(crate) engine: Option<Engine>,
    pub(crate) shards: Option<u16>,
    pub(crate) base_port: Option<u16>,
    pub(crate) default_base_port: Option<u16>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) program: Option<PathBuf>,
    pub(crate) settings: BTreeMap<String, Value>,
    pub(crate) hosts: BTreeMap<NodeId, Host>,
    pub(crate) regions: Option<Regions>,
    pub(crate) data_dirs: BTreeMap<NodeId, PathBuf>,
    pub(crate) environment: BTreeMap<NodeId, Vec<(String, String)>>,
    pub(crate) ready_limit: Option<Duration>,
    pub(crate) replicas: Option<u16>,
    pub(crate) tls: bool,
    pub(crate) authenticated: bool,
    pub(crate) backend_may_diagnose: bool,
    pub(crate) exposed: bool,
    /// `Some` if the cluster has a transparency log. The inner value is the address of its witness,
    /// or `None` for any free port.
    pub(crate) witness: Option<Option<SocketAddr>>,
    pub(crate) operator_key: Option<String>,
}

/// The folder with all files of a cluster.
#[derive(Debug)]
pub(crate) enum Folder {
    /// A folder that the caller has chosen, and that is never removed.
    Given(PathBuf),
    /// A folder that is removed when the cluster finishes without an error.
    Temporary(TempDir),
}

impl Folder {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Given(path) => path,
            Self::Temporary(dir) => dir.path(),
        }
    }
}

/// Where a node runs when it does not run on free ports of 127.0.0.1.
#[derive(Clone, Debug)]
pub struct Host {
    /// The address on which the node listens. No other node uses it, so the ports are fixed.
    pub address: Ipv4Addr,
    /// A wrapper command that enters the host's network and then executes its remaining arguments.
    pub enter: Vec<String>,
    pub data_dir: PathBuf,
    pub environment: Vec<(String, String)>,
    /// The program of this node, if it differs from that of the cluster.
    pub program: Option<PathBuf>,
}

/// Where a node listens.
#[derive(Debug)]
pub(crate) enum Home {
    /// On ports of 127.0.0.1: public, admin, peer.
    Ports([Port; 3]),
    Host(Host),
}

impl Home {
    pub(crate) fn addresses(&self) -> Addresses {
        let [public, admin, peer] = match self {
            Self::Ports(ports) => ports.each_ref().map(Port::address),
            Self::Host(host) => HOST_PORTS.map(|port| (host.address, port).into()),
        };
        Addresses { public, peer, admin }
    }
}
