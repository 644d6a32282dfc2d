//! The hosts of a run with their network, disks and clocks, and which node runs where.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use oncekey_local::Host;
use oncekey_types::NodeId;

use super::{
    clock::Clocks,
    disk::{self, Disk},
    network::{self, HostId, Network},
};

/// All hosts. Network and clocks last for the run, disks for a round.
#[derive(Debug)]
pub(super) struct Hosts {
    pub(super) network: Network,
    /// None when clocks cannot be moved.
    pub(super) clocks: Option<Clocks>,
    /// The hosts that run another program than the rest.
    pub(super) programs: BTreeMap<HostId, PathBuf>,
    dir: PathBuf,
    disks: BTreeMap<HostId, Disk>,
    nodes: BTreeMap<NodeId, HostId>,
}

impl Hosts {
    /// `count` hosts without disks, whose files are in `dir`.
    pub(super) fn new(dir: &Path, count: u16) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = fs::canonicalize(dir)?;
        let (network, clocks) = (Network::build(count)?, Clocks::find(&dir));
        Ok(Self {
            network,
            clocks,
            programs: BTreeMap::new(),
            dir,
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
        })
    }

    /// Gives every host a fresh disk, and node N host N.
    pub(super) fn renew(&mut self, journal: &'static str) -> Result<()> {
        self.network.heal()?;
        self.disks.clear();
        self.nodes.clear();
        for host in self.network.hosts() {
            self.equip(host, disk::SIZE_BYTES, journal)?;
        }
        Ok(())
    }

    /// Adds a host with a fresh disk, and returns its node.
    pub(super) fn add(&mut self, disk_bytes: u64) -> Result<NodeId> {
        let host = self.network.add_host()?;
        self.equip(host, disk_bytes, disk::JOURNALS[0])
    }

    /// Gives `host` a fresh disk, and the node with the same number.
    fn equip(&mut self, host: HostId, disk_bytes: u64, journal: &'static str) -> Result<NodeId> {
        let disk = Disk::create(&self.dir, &format!("host{host}"), disk_bytes, journal)?;
        let node = NodeId(host.into());
        self.disks.insert(host, disk);
        self.nodes.insert(node, host);
        Ok(node)
    }

    pub(super) fn remove_disk(&mut self, node: NodeId) -> Result<()> {
        self.disks.remove(&self.host_of(node)?);
        Ok(())
    }

    /// The nodes, with their hosts as they need them.
    pub(super) fn nodes(&self) -> Result<Vec<(NodeId, Host)>> {
        self.nodes.keys().map(|node| Ok((*node, self.host(*node)?))).collect()
    }

    /// `new` runs where `old` ran.
    pub(super) fn replace(&mut self, old: NodeId, new: NodeId) -> Result<()> {
        let host = self.host_of(old)?;
        self.nodes.remove(&old);
        self.nodes.insert(new, host);
        Ok(())
    }

    pub(super) fn host_of(&self, node: NodeId) -> Result<HostId> {
        self.nodes.get(&node).copied().with_context(|| format!("node {node} has no host"))
    }

    /// The host of `node`, and the others.
    pub(super) fn split(&self, node: NodeId) -> Result<(HostId, Vec<HostId>)> {
        let host = self.host_of(node)?;
        Ok((host, self.network.hosts().filter(|other| *other != host).collect()))
    }

    pub(super) fn disk_of(&self, node: NodeId) -> Result<&Disk> {
        let host = self.host_of(node)?;
        self.disks.get(&host).with_context(|| format!("host {host} has no disk"))
    }

    pub(super) fn host(&self, node: NodeId) -> Result<Host> {
        let host = self.host_of(node)?;
        let mut environment = match &self.clocks {
            Some(clocks) => clocks.environment(host)?,
            None => Vec::new(),
        };
        environment.push(("ONCEKEY_NODE_REGION".into(), region(host)));
        Ok(Host {
            address: network::address(host),
            enter: network::enter(host),
            data_dir: self.disk_of(node)?.data_dir(),
            environment,
            program: self.programs.get(&host).cloned(),
        })
    }
}

/// Each host is in a region of its own.
pub(super) fn region(host: HostId) -> String {
    format!("region-{host}")
}
