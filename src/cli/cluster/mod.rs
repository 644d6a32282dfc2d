//! `oncekey cluster`: shows and changes a cluster through the admin listener of any node.

mod check;
mod effect;
mod view;

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{
    alarm::{Alarm, Severity},
    cluster::{Cluster, Drain, Init, Join, MemberState, NodeIds, Pause, Regions, Replace, Split},
    path,
    version::Finalize,
};
use oncekey_cli::output;
use oncekey_types::{NodeId, limits};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use self::effect::Effect;
use crate::{
    credentials::OperatorAccess,
    exit::{HasAlarms, Usage},
};

/// Default time for a change, and for one that moves replicas or users.
const TIMEOUT: Duration = Duration::from_secs(60);
const MOVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout of the request for a change. That for a replacement may be answered only after a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time before a line that says what a command waits for.
const SHOW_INTERVAL: Duration = Duration::from_secs(1);
/// Most reasons in such a line. There may be one for each shard.
const REASONS_MAX: usize = 5;

/// See and change a cluster, through the admin listener of any of its nodes.
///
/// A command succeeds only when its change is complete, and says what it waits for until then. If
/// it times out or is interrupted, the cluster goes on with a change that it has accepted. All
/// commands are safe to repeat.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey cluster status
  oncekey cluster check
  oncekey cluster init
  oncekey cluster join 4 5 6
  oncekey cluster split
  oncekey cluster drain 2
  oncekey cluster replace 3 4
  oncekey cluster pause 2
  oncekey cluster finalize
  oncekey cluster regions us-east us-central us-west
  oncekey cluster --admin https://10.0.0.1:9080 --ca ca.pem --token-file operator.jwt status
  oncekey cluster status --json | jq .placement")]
pub(crate) struct Arguments {
    #[command(flatten)]
    access: OperatorAccess,
    /// Print what the node answers, as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// How many seconds to wait for a change or a check. Default: 60, and 3600 for check, join, split, drain, replace and regions.
    #[arg(long, global = true, value_name = "S",
          value_parser = clap::value_parser!(u64).range(1..=7 * 24 * 3600))]
    timeout_s: Option<u64>,
    /// Show the status again whenever it changes. The other commands always show their progress.
    #[arg(long, global = true)]
    watch: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show nodes, shards, leaders, moving replicas, splits, what the cluster survives, and its alarms.
    ///
    /// Each alarm is a line that begins with "problem:" and names its section of the runbook. The
    /// exit code is 0 if there is none, 7 if there are some, and 1 if the node does not answer.
    /// With --json it is 0 whenever the node answers; read the field `alarms`.
    Status,
    /// Scrub all replicas now: read their files and records, and compare them with each other.
    ///
    /// Every node does this by itself twice a day. Clients are served meanwhile, and each node spends
    /// at most half of one core's time on it. A node that finds damage repairs its replica from the
    /// others. The exit code is 0 only if every replica on every node was intact.
    Check,
    #[command(flatten)]
    Change(Change),
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Form a new cluster of nodes without data. Run it once, on one of them.
    Init {
        /// Peer address of another node; may be given several times. Default: the addresses in the
        /// node's cluster.join.
        #[arg(long = "peer", value_name = "HOST:PORT")]
        peers: Vec<String>,
        /// Replicas of each shard. Default: 3, as soon as there are three nodes.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::REPLICAS_MAX)))]
        replicas: Option<u16>,
    },
    /// Admit nodes that have asked to join, or cancel their drain.
    Join {
        /// The nodes. Default: the one at --admin.
        #[arg(value_name = "NODE")]
        nodes: Vec<NodeId>,
    },
    /// Split shards now, so that all nodes share the users. Clients are served meanwhile.
    ///
    /// Splits are permanent: shards never merge, and more shards mean smaller batches of
    /// requests. One shard fits as long as every node has a replica of it. With more nodes than
    /// that, the smallest power of two fits that is at least the number of nodes: 4 shards for 4
    /// nodes, 8 for 5 to 8.
    ///
    /// The cluster splits to that number by itself when nodes were added and all nodes have been
    /// up for five minutes. To prevent that, give --shards the number that it has now. That holds
    /// until it has more nodes.
    ///
    /// Shards split one after the other. A split waits, and says why, while a node is lost or being
    /// drained, a backup is being restored, or a disk is too full. A new request replaces the
    /// number of an earlier one, but the split that is running always finishes.
    Split {
        /// Number of shards afterwards, no fewer than there are. Default: the number that fits the nodes.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::SHARDS_MAX)))]
        shards: Option<u16>,
    },
    /// Move everything away from nodes, then remove them.
    ///
    /// The nodes may be dead or alive. The replicas of a dead one are rebuilt from the others at
    /// once, without waiting for cluster.repair_after_ms.
    Drain {
        /// The nodes.
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<NodeId>,
        /// Drain them even if fewer nodes remain than a shard has replicas.
        #[arg(long)]
        force: bool,
    },
    /// Replace a node, even a lost one, with a node that has asked to join.
    Replace {
        /// The old node. It must never be started again.
        old: NodeId,
        /// The new node.
        new: NodeId,
    },
    /// Keep a node from leading shards until `resume`, for example during maintenance.
    ///
    /// It keeps its replicas, and still leads shards that no other node can lead; then the command
    /// times out.
    Pause {
        /// The node.
        node: NodeId,
    },
    /// Let a paused node lead shards again.
    Resume {
        /// The node.
        node: NodeId,
    },
    /// Finish an upgrade: raise the cluster version to that of the new program.
    ///
    /// Until then the nodes follow the rules of the earlier program, and each can be downgraded.
    /// Afterwards the earlier program refuses to start or to join. This cannot be undone. It is
    /// refused while a node has the earlier program or does not answer.
    Finalize,
    /// Choose the regions that vote, in the order in which they should lead.
    ///
    /// Voters move to these regions. Leaders move to the first one that is available, and return
    /// to it after a failure. Every region without a voter gets a learner of each shard: it delays
    /// nobody, and serves bundles without one-time prekeys while it is cut off.
    Regions {
        /// Values of node.region.
        #[arg(value_name = "REGION", required_unless_present = "all")]
        voting: Vec<String>,
        /// Let all regions vote and lead alike, as in a new cluster.
        #[arg(long, conflicts_with = "voting")]
        all: bool,
    },
}

impl Change {
    fn removes(&self, node: NodeId) -> bool {
        match self {
            Self::Drain { nodes, .. } => nodes.contains(&node),
            Self::Replace { old, .. } => *old == node,
            _ => false,
        }
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { access, json, timeout_s, watch, command } = arguments;
    let takes_long = matches!(
        command,
        Command::Check
            | Command::Change(
                Change::Join { .. }
                    | Change::Split { .. }
                    | Change::Drain { .. }
                    | Change::Replace { .. }
                    | Change::Regions { .. }
            )
    );
    let default = if takes_long { MOVE_TIMEOUT } else { TIMEOUT };
    let timeout = timeout_s.map_or(default, Duration::from_secs);
    let http =
        Http::default().with_connector(access.connector()?).authorized(access.authorization()?);
    let mut operator = Operator { http, admin: String::new(), json, timeout };
    let before = operator.connect(&access.admin).await?;
    match command {
        Command::Status => operator.status(before, watch).await,
        Command::Check => operator.check().await,
        Command::Change(change) => {
            let (done, after) = carry_out(&operator, change, &before).await?;
            if !json {
                output::line(done);
                if let Some(splitting) = &after.splitting {
                    output::line(format_args!("next: {}", view::splits(splitting)));
                }
            }
            Ok(())
        }
    }
}

/// Returns a sentence about what has been done, and the cluster afterwards.
async fn carry_out(
    operator: &Operator,
    change: Change,
    before: &Cluster,
) -> Result<(String, Cluster)> {
    if change.removes(before.node) {
        bail!(Usage(format!(
            "node {} stops when it is removed, so it cannot report that; set --admin to another node",
            before.node
        )));
    }
    Ok(match change {
        Change::Init { peers, replicas } => {
            let request = Init { peers, replicas };
            let after = operator.change(path::CLUSTER_INIT, &request, Effect::Formed).await?;
            ("the nodes form a cluster, and every shard has a leader".to_owned(), after)
        }
        Change::Join { nodes } => {
            let nodes = if nodes.is_empty() { vec![before.node] } else { nodes };
            let request = Join { node: Some(NodeIds::Several(nodes.clone())) };
            let after =
                operator.change(path::CLUSTER_JOIN, &request, Effect::Joined(&nodes)).await?;
            (line_for_each(&nodes, |node| view::after_join(&after, node)), after)
        }
        Change::Split { shards } => {
            for note in view::before_split(before, shards).into_iter().chain(view::joining(before))
            {
                output::warn(format!("note: {note}"));
            }
            let effect = Effect::Split(shards);
            let after = operator.change(path::CLUSTER_SPLIT, &Split { shards }, effect).await?;
            (view::after_split(before, &after), after)
        }
        Change::Drain { nodes, force } => {
            for warning in view::after_drain(before, &nodes) {
                output::warn(format!("warning: {warning}"));
            }
            let request = Drain { node: NodeIds::Several(nodes.clone()), force };
            let after =
                operator.change(path::CLUSTER_DRAIN, &request, Effect::Removed(&nodes)).await?;
            (line_for_each(&nodes, |node| format!("node {node} is removed and stops")), after)
        }
        Change::Replace { old, new } => {
            let request = Replace { old, new };
            let after =
                operator.change(path::CLUSTER_REPLACE, &request, Effect::Removed(&[old])).await?;
            (format!("node {new} has replaced node {old}"), after)
        }
        Change::Pause { node } => {
            let request = Pause { node, paused: true };
            let effect = Effect::Paused(node);
            let after = operator.change(path::CLUSTER_PAUSE, &request, effect).await?;
            (format!("node {node} is paused and leads nothing"), after)
        }
        Change::Resume { node } => {
            let request = Pause { node, paused: false };
            let effect = Effect::Resumed(node);
            let after = operator.change(path::CLUSTER_PAUSE, &request, effect).await?;
            (format!("node {node} may lead shards again"), after)
        }
        Change::Finalize => finalize(operator, before).await?,
        Change::Regions { voting, .. } => {
            if let Some(why) = &before.not_a_member {
                bail!("{why}");
            }
            let request = Regions { voting: voting.clone() };
            let effect = Effect::Placed(&voting);
            let after = operator.change(path::CLUSTER_REGIONS, &request, effect).await?;
            let done = match voting.first() {
                Some(first) => {
                    format!("the voters are in {}, and {first} leads", voting.join(", "))
                }
                None => "all regions vote and lead alike".to_owned(),
            };
            (done, after)
        }
    })
}

/// The alarms that may keep a change from finishing, besides the lost nodes, which its [`Effect`] names.
fn obstacles(cluster: &Cluster) -> impl Iterator<Item = String> {
    let is_obstacle = |alarm: &&Alarm| {
        let is_about_live_node = alarm.node.is_some_and(|node| !view::is_lost(cluster, node));
        alarm.severity == Severity::Page && is_about_live_node && cluster.survival.is_some()
    };
    let obstacles = cluster.alarms.iter().filter(is_obstacle);
    obstacles.map(|alarm| format!("{}: {}", alarm.summary, alarm.detail))
}

async fn finalize(operator: &Operator, before: &Cluster) -> Result<(String, Cluster)> {
    if let Some(why) = &before.not_a_member {
        bail!("{why}");
    }
    let version = before.cluster_version.available;
    // A lost node would hold the version back, while the others could not be downgraded any more.
    let lost =
        before.members.iter().find(|member| !member.alive && member.state != MemberState::Joining);
    if let Some(member) = lost.filter(|_| before.cluster_version.target < version) {
        bail!("node {} does not answer: start or drain it first; nothing was changed", member.id);
    }
    let effect = Effect::Finalized(version);
    let after = operator.change(path::CLUSTER_FINALIZE, &Finalize { version }, effect).await?;
    let text = if before.cluster_version.active < version {
        format!("the cluster now has version {version}, and programs without it cannot run in it")
    } else {
        format!("the cluster already has version {version}, and no node has announced a later one")
    };
    Ok((text, after))
}

fn line_for_each(nodes: &[NodeId], line: impl Fn(NodeId) -> String) -> String {
    BTreeSet::from_iter(nodes.iter().copied()).into_iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Round trips differ in every report, so they do not count as a change.
fn without_round_trips(cluster: &Cluster) -> Cluster {
    let mut cluster = cluster.clone();
    let reports = cluster.nodes.iter_mut().filter_map(|node| node.report.as_mut());
    reports.flat_map(|report| &mut report.paths).for_each(|path| path.round_trip_us = 0);
    cluster
}

struct Operator {
    http: Http,
    admin: String,
    json: bool,
    /// How long a change may take.
    timeout: Duration,
}

impl Operator {
    /// Chooses the first of the admin listeners at `urls` that answers, and returns the cluster as that one sees it.
    async fn connect(&mut self, urls: &[String]) -> Result<Cluster> {
        let mut failures = Vec::new();
        for url in urls {
            self.admin.clone_from(url);
            match self.cluster().await {
                Ok(cluster) => return Ok(cluster),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        bail!(failures.join("\n"))
    }

    async fn cluster(&self) -> Result<Cluster> {
        let reply = self.http.request(Method::GET, &self.url(path::CLUSTER)).await;
        let no_answer = || {
            format!(
                "no node answers at {}; set --admin, with https:// and --ca if the node has certificates",
                self.admin
            )
        };
        reply.with_context(no_answer)?.parse()
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.admin.trim_end_matches('/'))
    }

    /// Shows `cluster`; with `watch`, again whenever it has changed.
    async fn status(&self, mut cluster: Cluster, watch: bool) -> Result<()> {
        let mut shown = None;
        loop {
            let gist = Some(view::table(&without_round_trips(&cluster)));
            if shown != gist {
                output::line(match self.json {
                    true => serde_json::to_string(&cluster)?,
                    false => view::table(&cluster),
                });
                shown = gist;
            }
            if !watch {
                // A script that asks for JSON reads the alarms there, and needs the status most when there are some.
                ensure!(self.json || cluster.alarms.is_empty(), HasAlarms);
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
            cluster = self.cluster().await?;
        }
    }

    async fn check(&self) -> Result<()> {
        let http = self.http.clone().timeout(REQUEST_TIMEOUT);
        let status = check::run(&http, &self.url(path::CLUSTER_CHECK), self.timeout).await?;
        output::line(if self.json {
            serde_json::to_string(&status)?
        } else {
            check::findings(&status)
        });
        check::conclude(&status)
    }

    /// Asks for a change, and returns the cluster once it shows the `effect`.
    async fn change(
        &self,
        path: &str,
        body: &impl Serialize,
        effect: Effect<'_>,
    ) -> Result<Cluster> {
        let unconfirmed = RefCell::new(Some("the cluster has not confirmed the change".to_owned()));
        let missing = RefCell::new(format!("{} has not answered", self.admin));
        // Both run at once, because a replacement is confirmed only when it is complete.
        let both = async {
            let submit = self.submit(path, body, &unconfirmed);
            tokio::try_join!(submit, self.wait(effect, &unconfirmed, &missing))
        };
        if let Ok(result) = timeout(self.timeout, both).await {
            return result.map(|((), cluster)| cluster);
        }
        let goes_on = if unconfirmed.borrow().is_some() { "may go" } else { "goes" };
        bail!(
            "the change is not complete after {} s: {}. The cluster {goes_on} on with it; repeat the \
             command to wait longer",
            self.timeout.as_secs(),
            missing.borrow()
        )
    }

    /// Sends a change until it is confirmed or refused. Until then, `unconfirmed` says why it is neither.
    async fn submit(
        &self,
        path: &str,
        body: &impl Serialize,
        unconfirmed: &RefCell<Option<String>>,
    ) -> Result<()> {
        let http = self.http.clone().timeout(REQUEST_TIMEOUT);
        loop {
            let why = match http.json(Method::POST, &self.url(path), &[], body).await {
                Ok(reply) => match reply.problem() {
                    Ok(problem) if problem.code.is_retryable() => problem.detail,
                    Ok(_) | Err(_) => {
                        unconfirmed.take();
                        return reply.expect_success();
                    }
                },
                Err(error) => format!("{error:#}"),
            };
            unconfirmed.replace(Some(format!("the cluster has not confirmed the change: {why}")));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the `effect` of a change that is confirmed. Meanwhile it shows what is `missing`.
    async fn wait(
        &self,
        effect: Effect<'_>,
        unconfirmed: &RefCell<Option<String>>,
        missing: &RefCell<String>,
    ) -> Result<Cluster> {
        let mut shown = String::new();
        let mut shown_at = Instant::now();
        let mut last = None;
        loop {
            // It is read first, so that only a status from after the confirmation ends the wait.
            let mut reasons = Vec::from_iter(unconfirmed.borrow().clone());
            let mut problems = Vec::new();
            match self.cluster().await {
                Ok(cluster) => {
                    reasons.extend(effect.missing(&cluster));
                    if reasons.is_empty() {
                        return Ok(cluster);
                    }
                    if let Some(why) = last.and_then(|last| effect.replaced(&last, &cluster)) {
                        bail!(why);
                    }
                    problems.extend(obstacles(&cluster).take(REASONS_MAX));
                    last = Some(cluster);
                }
                Err(error) => reasons.push(format!("{error:#}")),
            }
            if reasons.len() > REASONS_MAX {
                let more = reasons.split_off(REASONS_MAX).len();
                reasons.push(format!("and {more} more"));
            }
            let text = [reasons, problems].concat().join("; ");
            if text != shown && shown_at.elapsed() >= SHOW_INTERVAL {
                output::warn(format!("waiting: {text}"));
                (shown, shown_at) = (text.clone(), Instant::now());
            }
            missing.replace(text);
            sleep(POLL_INTERVAL).await;
        }
    }
}
