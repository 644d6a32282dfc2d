//! Measures what clients notice while an operator works on a cluster.
//!
//! The cluster has TLS and tokens, as in production. What the program `oncekey` does for an operator is done with it.

mod load;

use std::{
    fmt, fs,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use oncekey_admin::issuer::Claims;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use self::load::Load;
use crate::{Cluster, builder, program, report::print};

const HELP: &str = "\
Three real nodes with TLS and tokens serve eight clients, which use the client library with its defaults. The table
says for each operation how many of their calls ended with an error, how many bundles had no one-time prekey, and
how long the slowest fetch took with all its retries.";
const HEAD: &str = "\
| operation | took | fetches | errors | without one-time prekey | longest wait |
|---|---:|---:|---:|---:|---:|";

/// Of the first three nodes.
const REGIONS: [&str; 3] = ["a", "b", "c"];
const LIMIT: Duration = Duration::from_secs(120);
/// How long there is no quorum.
const OUTAGE: Duration = Duration::from_secs(10);
/// Those of a node, each with its own certificate: clients, operators, nodes.
const LISTENERS: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_long_help = HELP)]
pub struct Options {
    /// Carry out only these operations, separated by commas, in this order.
    #[arg(long, value_name = "OPERATIONS", value_delimiter = ',', hide_default_value = true,
        value_enum, default_values_t = Operation::value_variants().to_vec())]
    only: Vec<Operation>,
}

/// In the order in which they are carried out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Operation {
    /// Restart every node, one after the other
    Restart,
    /// Change a setting of every node, with a restart
    Settings,
    /// Renew all certificates
    Certificates,
    /// Pause a node, and resume it
    Pause,
    /// Let each region lead in turn
    Regions,
    /// Add a node
    Add,
    /// Remove a node
    Drain,
    /// Replace a node whose disk is lost
    Replace,
    /// Give every node another address, one after the other
    Move,
    /// Take a backup
    Backup,
    /// Lose the quorum for ten seconds
    Outage,
    /// Lose all nodes, and restore the backup into a new cluster
    Restore,
}

/// The command `operations`: works on a cluster under load, and prints what its clients noticed.
pub fn run(options: &Options) -> Result<ExitCode> {
    tokio::runtime::Runtime::new()?.block_on(measure(&options.only))?;
    Ok(ExitCode::SUCCESS)
}

async fn measure(operations: &[Operation]) -> Result<()> {
    let mut cluster = production().start().await?;
    let mut load = Load::start(&cluster).await?;
    print(HEAD);
    for operation in operations {
        load.refill().await?;
        load.noticed().await?;
        let began = Instant::now();
        let done = operation.carry_out(&mut cluster, &mut load).await;
        done.with_context(|| format!("{operation} failed"))?;
        let took_s = began.elapsed().as_secs_f64();
        let load::Noticed { fetches, errors, without_key, longest } = load.noticed().await?;
        let longest_s = longest.as_secs_f64();
        print(&format!(
            "| {operation} | {took_s:.1} s | {fetches} | {errors} | {without_key} | {longest_s:.2} s |"
        ));
    }
    load.finish().await?;
    cluster.finish().await
}

/// Three nodes as in production, without limits that the load would reach.
fn production() -> crate::Builder {
    let place = |builder: crate::Builder, (node, region)| {
        builder.variable(NodeId(node), "ONCEKEY_NODE_REGION", region)
    };
    (1..)
        .zip(REGIONS)
        .fold(builder(), place)
        .exposed()
        .set("tls.poll_ms", 500)
        .set("policy.per_caller_capacity", 0)
        .set("policy.per_target_capacity", 0)
        .set("http.caller_units_per_s", 1_000_000)
        .set("http.address_units_per_s", 1_000_000)
}

impl Operation {
    async fn carry_out(self, cluster: &mut Cluster, load: &mut Load) -> Result<()> {
        let nodes = cluster.nodes();
        let first = nodes[0];
        match self {
            Self::Restart => {
                for node in nodes {
                    cluster.stop(node).await?;
                    cluster.restart(node).await?;
                }
            }
            Self::Settings => {
                cluster.set("storage.cache_bytes", 128 << 20);
                for node in nodes {
                    cluster.stop(node).await?;
                    cluster.configure(node)?;
                    cluster.restart(node).await?;
                }
            }
            Self::Certificates => renew_certificates(cluster).await?,
            Self::Pause => {
                operate(cluster, &["cluster", "pause", &first.to_string()]).await?;
                operate(cluster, &["cluster", "resume", &first.to_string()]).await?;
            }
            Self::Regions => {
                let mut regions = REGIONS;
                for _ in REGIONS {
                    regions.rotate_left(1);
                    operate(cluster, &[&["cluster", "regions"], &regions[..]].concat()).await?;
                }
                operate(cluster, &["cluster", "regions", "--all"]).await?;
            }
            Self::Add => {
                let node = cluster.launch_joining()?;
                until_joining(cluster, node).await?;
                operate(cluster, &["cluster", "join", &node.to_string()]).await?;
                load.follow(cluster)?;
            }
            Self::Drain => {
                let last = *nodes.last().context("no nodes")?;
                operate(cluster, &["cluster", "drain", &last.to_string()]).await?;
                cluster.wait_exit(last, LIMIT).await?;
                cluster.retire(last)?;
                load.follow(cluster)?;
            }
            Self::Replace => {
                let lost = *nodes.last().context("no nodes")?;
                cluster.kill(lost)?;
                cluster.wipe(lost)?;
                let node = cluster.launch_joining()?;
                until_joining(cluster, node).await?;
                operate(cluster, &["cluster", "replace", &lost.to_string(), &node.to_string()])
                    .await?;
                cluster.retire(lost)?;
                load.follow(cluster)?;
            }
            Self::Move => {
                for node in nodes {
                    cluster.stop(node).await?;
                    cluster.relocate(node)?;
                    cluster.restart(node).await?;
                    load.follow(cluster)?;
                }
            }
            Self::Backup => {
                let [key, place] = backup_files(cluster);
                program::succeeds(&["backup", "key", "--out", &key]).await?;
                operate(cluster, &["backup", "--to", &place, "--key", &key]).await?;
            }
            Self::Outage => {
                for node in &nodes[1..] {
                    cluster.kill(*node)?;
                }
                tokio::time::sleep(OUTAGE).await;
                cluster.start_all().await?;
            }
            Self::Restore => restore(cluster, load).await?,
        }
        cluster.wait_ready().await
    }
}

/// Runs `oncekey` with `arguments`, as an operator of `cluster`.
async fn operate(cluster: &Cluster, arguments: &[&str]) -> Result<()> {
    let token = cluster.dir().join("operator.jwt");
    fs::write(&token, cluster.issuer().context("no issuer")?.token(&Claims::operator()))?;
    let ca = cluster.certs().context("no certificates")?.ca();
    let admin = cluster.admin(*cluster.running().first().context("no node runs")?);
    let (ca, token) = (ca.display().to_string(), token.display().to_string());
    let access = ["--admin", &admin, "--ca", &ca, "--token-file", &token];
    program::succeeds(&[arguments, &access].concat()).await.map(drop)
}

/// The operator's key, and the backup.
fn backup_files(cluster: &Cluster) -> [String; 2] {
    ["operator.jwk", "backup"].map(|name| cluster.dir().join(name).display().to_string())
}

async fn until_joining(cluster: &Cluster, node: NodeId) -> Result<()> {
    let via = cluster.nodes()[0];
    wait::until(LIMIT, &format!("node {node} to ask to join"), async || {
        let asks = cluster.status(via).await?.members.iter().any(|member| member.id == node);
        Ok(Seen::when(asks, || "it has not asked".to_owned()))
    })
    .await
}

/// Makes new certificates with the same CA, and puts them in the places of the old ones.
async fn renew_certificates(cluster: &Cluster) -> Result<()> {
    let old = cluster.certs().context("no certificates")?;
    let folder = old.file("renewed");
    fs::create_dir(&folder)?;
    for file in ["ca.pem", "ca-key.pem"] {
        fs::copy(old.file(file), folder.join(file))?;
    }
    let new = old.another("certs/renewed")?;
    for node in cluster.nodes() {
        new.node(node)?;
        let own = format!("node-{node}");
        let files = [
            ("server.pem".to_owned(), "server.pem"),
            ("server-key.pem".to_owned(), "server-key.pem"),
            (format!("{own}.pem"), "node.pem"),
            (format!("{own}-key.pem"), "node-key.pem"),
        ];
        for (from, to) in files {
            let to = cluster.node_dir(node).join(to);
            let draft = to.with_extension("new");
            fs::copy(new.file(&from), &draft)?;
            fs::rename(draft, to)?;
        }
        let log = cluster.log(node);
        wait::until(LIMIT, &format!("node {node} to load its certificates"), async || {
            let log = fs::read_to_string(&log)?;
            let loaded = log.lines().filter(|line| line.contains("certificate reloaded")).count();
            Ok(Seen::when(loaded >= LISTENERS, || format!("{loaded} of {LISTENERS}")))
        })
        .await?;
    }
    Ok(())
}

/// Loses all nodes of `cluster`, and makes a new one of its backup.
async fn restore(cluster: &mut Cluster, load: &mut Load) -> Result<()> {
    let [key, place] = backup_files(cluster);
    for node in cluster.nodes() {
        cluster.kill(node)?;
        cluster.wipe(node)?;
    }
    let mut new = production().set("cluster.starts_from", "backup").prepare()?;
    for node in new.nodes() {
        new.launch(node)?;
    }
    new.form().await?;
    operate(&new, &["restore", "--yes", "--from", &place, "--key", &key]).await?;
    load.follow(&new)?;
    std::mem::replace(cluster, new).finish().await
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        let help = value.as_ref().and_then(|value| value.get_help());
        help.map_or(Ok(()), |help| write!(f, "{help}"))
    }
}
