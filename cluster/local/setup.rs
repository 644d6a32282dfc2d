//! What a cluster on this machine is made of.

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
    pub(crate) exposed: bool,
    /// Whether there is a transparency log, and where its witness listens if that matters.
    pub(crate) witness: Option<Option<SocketAddr>>,
    pub(crate) operator_key: Option<String>,
}

#[derive(Debug)]
pub(crate) enum Folder {
    /// It stays.
    Given(PathBuf),
    /// Removed at the end.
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
    /// The address that its listeners are bound to, at ports that are its own.
    pub address: Ipv4Addr,
    /// A command that enters the network of the host and becomes the command behind it.
    pub enter: Vec<String>,
    pub data_dir: PathBuf,
    pub environment: Vec<(String, String)>,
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
