//! A network of hosts: one namespace each, joined by a bridge.
//!
//! Every host has an address in the loopback network, where nodes need neither certificates nor
//! tokens. The harness reaches every host, whatever is cut between hosts.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::Result;

use super::{delay::Delay, tools};

/// A host, from 1.
pub(super) type HostId = u16;

/// The address of the harness, which every host reaches.
pub(super) const HARNESS: Ipv4Addr = Ipv4Addr::new(127, 77, 0, 254);

#[derive(Debug)]
pub(super) struct Network {
    hosts: u16,
    delays: Vec<Delay>,
    /// One for each host while the hosts are far apart. Healing does not end them.
    distances: Vec<Delay>,
}

impl Network {
    /// A network of `hosts` hosts, in the namespace of this process.
    pub(super) fn build(hosts: u16) -> Result<Self> {
        tools::run(&["ip", "link", "add", "hub", "type", "bridge"])?;
        join(&[], "hub", HARNESS)?;
        let mut network = Self { hosts: 0, delays: Vec::new(), distances: Vec::new() };
        for _ in 0..hosts {
            network.add_host()?;
        }
        Ok(network)
    }

    pub(super) fn add_host(&mut self) -> Result<HostId> {
        self.hosts += 1;
        let host = self.hosts;
        let (name, cable) = (name(host), cable(host));
        tools::run(&["ip", "netns", "add", &name])?;
        let link = ["ip", "link", "add", &cable, "type", "veth", "peer", "name", "eth0"];
        tools::run(&[&link[..], &["netns", &name]].concat())?;
        tools::run(&["ip", "link", "set", &cable, "master", "hub", "up"])?;
        join(&["nsenter", &format!("--net={}", namespace(host)), "--"], "eth0", address(host))?;
        Ok(host)
    }

    /// Takes `host` off the network, so that it does not even refuse connections.
    pub(super) fn unplug(&self, host: HostId) -> Result<()> {
        tools::run(&["ip", "link", "set", &cable(host), "down"])
    }

    pub(super) fn plug_in(&self, host: HostId) -> Result<()> {
        tools::run(&["ip", "link", "set", &cable(host), "up"])
    }

    /// Replaces the address of `host`. [`cut`](Self::cut) knows only its first address.
    pub(super) fn set_address(&self, host: HostId, address: Ipv4Addr) -> Result<()> {
        let address = format!("{address}/24");
        run_on(host, &["ip", "addr", "flush", "dev", "eth0"])?;
        run_on(host, &["ip", "addr", "add", &address, "scope", "global", "dev", "eth0"])?;
        Ok(())
    }

    /// Counts what `host` receives on connections that have `port` at either end, until the
    /// network is healed.
    pub(super) fn count_received(&self, host: HostId, port: u16) -> Result<()> {
        for end in ["--sport", "--dport"] {
            iptables(host, &["-A", "INPUT", "-p", "tcp", end, &port.to_string()])?;
        }
        Ok(())
    }

    /// The bytes that were [counted](Self::count_received) since the last call.
    pub(super) fn take_received(&self, host: HostId) -> Result<u64> {
        let table = run_on(host, &["iptables", "-w", "-n", "-v", "-x", "-L", "INPUT"])?;
        iptables(host, &["-Z", "INPUT"])?;
        let rules = table.lines().skip(2);
        let counters = rules.filter_map(|rule| rule.split_whitespace().nth(1));
        counters.map(|bytes| Ok(bytes.parse::<u64>()?)).sum()
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        1..=self.hosts
    }

    /// Drops what `from` sends to `to`.
    pub(super) fn cut(&self, from: HostId, to: HostId) -> Result<()> {
        iptables(to, &["-A", "INPUT", "-s", &address(from).to_string(), "-j", "DROP"])
    }

    /// Cuts every link between the two groups, in both directions.
    pub(super) fn part(&self, one: &[HostId], other: &[HostId]) -> Result<()> {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cut(a, b)?;
            self.cut(b, a)?;
        }
        Ok(())
    }

    /// Drops a part of what `host` is sent.
    pub(super) fn lose(&self, host: HostId, percent: u32) -> Result<()> {
        let random = ["-m", "statistic", "--mode", "random", "--probability"];
        let part = format!("0.{percent:02}");
        let rule = [&["-A", "INPUT", "-i", "eth0"], &random[..], &[&part, "-j", "DROP"]];
        iptables(host, &rule.concat())
    }

    /// Delays what `host` is sent by any time up to `longest`, which also reorders it.
    pub(super) fn delay(&mut self, host: HostId, longest: Duration, seed: u64) -> Result<()> {
        self.delays.push(Delay::start(namespace(host), 0, Duration::ZERO..=longest, seed)?);
        let queue = ["-j", "NFQUEUE", "--queue-num", "0", "--queue-bypass"];
        iptables(host, &[&["-A", "INPUT", "-i", "eth0"], &queue[..]].concat())
    }

    /// Makes each packet between two hosts take `one_way`, or no time.
    pub(super) fn set_distance(&mut self, one_way: Option<Duration>) -> Result<()> {
        self.hosts().try_for_each(|host| iptables(host, &["-F", "OUTPUT"]))?;
        self.distances.clear();
        let Some(one_way) = one_way else { return Ok(()) };

        for host in self.hosts() {
            self.distances.push(Delay::start(namespace(host), 1, one_way..=one_way, 0)?);
            let to_hosts = ["-A", "OUTPUT", "-o", "eth0", "!", "-d", &HARNESS.to_string()];
            let queue = ["-j", "NFQUEUE", "--queue-num", "1", "--queue-bypass"];
            iptables(host, &[&to_hosts[..], &queue].concat())?;
        }
        Ok(())
    }

    pub(super) fn heal(&mut self) -> Result<()> {
        self.hosts().try_for_each(|host| iptables(host, &["-F", "INPUT"]))?;
        self.delays.clear();
        Ok(())
    }
}

pub(super) fn address(host: HostId) -> Ipv4Addr {
    let [_, last] = host.to_be_bytes();
    Ipv4Addr::new(127, 77, 0, last)
}

/// Gives the harness a further address.
pub(super) fn add_harness_address(address: Ipv4Addr) -> Result<()> {
    tools::run(&["ip", "addr", "add", &format!("{address}/24"), "scope", "global", "dev", "hub"])
}

/// The file of the namespace of `host`.
fn namespace(host: HostId) -> String {
    format!("/run/netns/{}", name(host))
}

/// The command that enters the namespace of `host` and runs what follows.
pub(super) fn enter(host: HostId) -> Vec<String> {
    // Not `ip netns exec`, which has mounts of its own and would keep every disk busy.
    vec!["nsenter".to_owned(), format!("--net={}", namespace(host)), "--".to_owned()]
}

/// Gives `interface` the address `address`, in the namespace that `enter` enters. What is sent to
/// other loopback addresses leaves the namespace there, apart from 127.0.0.1.
fn join(enter: &[&str], interface: &str, address: Ipv4Addr) -> Result<()> {
    let address = format!("{address}/24");
    for command in [
        &["sh", "-c", "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet"][..],
        &["ip", "link", "set", "lo", "up"],
        &["ip", "addr", "flush", "dev", "lo"],
        &["ip", "addr", "add", "127.0.0.1/32", "dev", "lo"],
        &["ip", "addr", "add", &address, "scope", "global", "dev", interface],
        &["ip", "link", "set", interface, "up"],
    ] {
        tools::run(&[enter, command].concat())?;
    }
    Ok(())
}

fn iptables(host: HostId, arguments: &[&str]) -> Result<()> {
    run_on(host, &[&["iptables", "-w"], arguments].concat()).map(drop)
}

fn run_on(host: HostId, command: &[&str]) -> Result<String> {
    let net = format!("--net={}", namespace(host));
    tools::read(&[&["nsenter", &net, "--"], command].concat())
}

fn cable(host: HostId) -> String {
    format!("cable{host}")
}

fn name(host: HostId) -> String {
    format!("host{host}")
}
