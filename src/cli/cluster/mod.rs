//! `oncekey cluster`: shows and changes a cluster through the admin listener of any node.
//!
//! A command that changes the cluster sends its request, and polls the cluster's status until that
//! shows the command's [`Effect`]. Requests are idempotent, so they are retried until the cluster
//! confirms or refuses them, or the command times out.

mod check;
mod deadline;
mod effect;
mod fence;
mod view;

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{
    alarm::{Alarm, Severity},
    backup::Fence,
    cluster::{
        Cluster, Drain, Init, Join, MemberState, NodeIds, Pause, Regions, Replace, Replicas, Split,
    },
    path,
    version::Finalize,
};
use oncekey_cli::output;
use oncekey_types::{NodeId, limits, plural};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::{
    deadline::{Deadline, Timeout},
    effect::Effect,
};
use crate::{
    credentials::OperatorAccess,
    exit::{HasAlarms, Usage},
};

/// The default timeout of a change that copies no data.
const TIMEOUT: Timeout = Timeout::Total(Duration::from_secs(TIMEOUT_S));
const TIMEOUT_S: u64 = 60;
/// The default timeout of the other commands, which take hours with large shards.
const MOVE_TIMEOUT: Timeout = Timeout::WithoutProgress(Duration::from_secs(600));
/// Timeout of the request for a change. A request to replace a node may take a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time between two lines that say what a command is waiting for.
const SHOW_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of reasons in such a line. There may be one for each shard.
const REASONS_MAX: usize = 5;

/// Inspect and manage a cluster through the admin listener of any of its nodes.
///
/// A command waits until its change is complete, and reports what it is waiting for. If it times
/// out or is interrupted, the cluster still carries out a change that it has accepted. All commands
/// are safe to repeat.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey cluster status
  oncekey cluster check
  oncekey cluster init
  oncekey cluster join 4 5 6
  oncekey cluster split
  oncekey cluster replicas 5
  oncekey cluster drain 2
  oncekey cluster replace 3 4
  oncekey cluster pause 2
  oncekey cluster finalize
  oncekey cluster regions us-east us-central us-west
  oncekey cluster --admin https://10.0.0.1:9080 --ca ca.pem --certificate operator.pem status
  oncekey cluster status --json | jq .placement")]
pub(crate) struct Arguments {
    #[command(flatten)]
    access: OperatorAccess,
    /// Print the node's response as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// How long to wait for the command to complete. Default: 60 for init, pause, resume, fence
    /// and finalize. The other commands wait as long as there is progress, and give up after ten
    /// minutes without any.
    #[arg(long, global = true, value_name = "SECONDS",
          value_parser = clap::value_parser!(u64).range(1..=7 * 24 * 3600))]
    timeout_s: Option<u64>,
    /// With `status`: keep running, and print the status again whenever it changes.
    #[arg(long, global = true)]
    watch: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show nodes, shards, leaders, rebalancing, splits, fault tolerance and alarms.
    ///
    /// Each alarm is a line that begins with "problem:" and links to its section of the runbook.
    /// The exit code is 0 if there are no alarms, 7 if there are any, and 1 if the node does not
    /// respond. With --json the exit code is 0 whenever the node responds, so scripts should read
    /// the `alarms` field.
    Status,
    /// Scrub all replicas now: verify their checksums and compare them with each other.
    ///
    /// Every node also does this automatically twice a day. The cluster keeps serving, and each
    /// node uses at most half a CPU core for the scrub. A node that finds damage repairs its
    /// replica from the others. The exit code is 0 only if every replica on every node was intact.
    Check,
    /// Stop the cluster from acknowledging writes, so that a last backup has all of them.
    ///
    /// Use this before you replace a cluster by a restored one. It needs no quorum, and lasts
    /// across restarts. Publishes, removals, erasures and fetches then get 503, except that a fetch
    /// with allow=stale gets bundles without one-time prekeys. Reads and backups go on.
    ///
    /// List all nodes that still run in --admin. A node that is down is fenced as soon as it
    /// reaches one that is.
    Fence {
        /// Lift the fence, if the cluster is not replaced after all.
        #[arg(long)]
        lift: bool,
    },
    #[command(flatten)]
    Operation(Operation),
}

#[derive(Debug, Subcommand)]
enum Operation {
    /// Bootstrap a new cluster from empty nodes. Run this once, against any one of them.
    Init {
        /// Peer address of another node. May be repeated. Default: the addresses in the node's
        /// cluster.join setting.
        #[arg(long = "peer", value_name = "HOST:PORT")]
        peers: Vec<String>,
        /// Replication factor: the number of replicas of each shard. Default: 3, as soon as there
        /// are three nodes.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::REPLICAS_MAX)))]
        replicas: Option<u16>,
    },
    /// Add nodes that are waiting to join the cluster, or cancel a drain.
    Join {
        /// Ids of the nodes to add.
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<NodeId>,
    },
    /// Split shards now, to spread the users over all nodes. The cluster keeps serving.
    ///
    /// Splits are permanent: shards never merge, and more shards mean smaller batches of requests.
    /// A single shard is enough as long as every node holds a replica of it. With more nodes than
    /// replicas, the recommended number of shards is the number of nodes, rounded up to a power of
    /// two: 4 shards for 4 nodes, 8 shards for 5 to 8 nodes.
    ///
    /// After nodes are added, the cluster splits to that number automatically, once all nodes have
    /// been up for five minutes. To prevent this, pass the current number of shards to --shards.
    /// That choice holds until more nodes are added.
    ///
    /// Shards split one at a time. A split waits, and reports why, while a node is down or
    /// draining, a backup is being restored, or a disk is too full. A new request overrides the
    /// target of an earlier one, but a split that has started always finishes.
    Split {
        /// Target number of shards, which cannot be lower than the current one. Default: the
        /// recommended number for the cluster's nodes.
        #[arg(long, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::SHARDS_MAX)))]
        shards: Option<u16>,
    },
    /// Raise the replication factor: the number of replicas of each shard. The cluster keeps
    /// serving.
    ///
    /// Five replicas survive the loss of two nodes. Add the nodes first. The number cannot be
    /// lowered.
    Replicas {
        /// The new number of replicas, which must be odd.
        #[arg(value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::REPLICAS_MAX)))]
        replicas: u16,
    },
    /// Move all replicas off the given nodes, then remove the nodes from the cluster.
    ///
    /// This also works for nodes that are down: their replicas are rebuilt from the other nodes
    /// immediately, without waiting for cluster.repair_after_ms.
    Drain {
        /// Ids of the nodes to drain.
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<NodeId>,
        /// Drain the nodes even if that leaves fewer nodes than the replication factor.
        #[arg(long)]
        force: bool,
    },
    /// Replace a node, even one that is down, with a node that is waiting to join.
    Replace {
        /// Id of the node to remove. It must never be started again.
        old: NodeId,
        /// Id of the node that takes over its replicas.
        new: NodeId,
    },
    /// Transfer leadership away from a node until `resume`, for example during maintenance.
    ///
    /// The node keeps its replicas. If every other voter of a shard is unable to lead or is being
    /// removed, the node remains its leader, and the command times out.
    Pause {
        /// Id of the node to pause.
        node: NodeId,
    },
    /// Let a paused node lead shards again.
    Resume {
        /// Id of the node to resume.
        node: NodeId,
    },
    /// Finish a rolling upgrade by raising the cluster version to that of the new release.
    ///
    /// Until you finalize, the nodes behave like the previous release, and each of them can be
    /// downgraded. Afterwards the previous release can no longer start or join. This cannot be
    /// undone. The command is refused while any node runs the previous release or does not respond.
    Finalize,
    /// Choose the regions that hold voters, in order of preference for leadership.
    ///
    /// Voters move to these regions. Leaders move to the first region that is available, and move
    /// back when a preferred region recovers. Every region without a voter gets a learner (a
    /// non-voting replica) of each shard. A learner never delays a write, and during a network
    /// partition it still serves those who allow stale bundles, without one-time prekeys.
    Regions {
        /// Region names, as in the nodes' node.region setting, with the preferred one first.
        #[arg(value_name = "REGION", required_unless_present = "all")]
        voting: Vec<String>,
        /// Remove the preference, so that any region can hold voters and leaders, as in a new
        /// cluster.
        #[arg(long, conflicts_with = "voting")]
        all: bool,
    },
}

impl Operation {
    fn removes(&self, node: NodeId) -> bool {
        match self {
            Self::Drain { nodes, .. } => nodes.contains(&node),
            Self::Replace { old, .. } => *old == node,
            _ => false,
        }
    }
}

impl Command {
    /// Fails if the command cannot be run through the node that has reported `cluster`.
    fn check_node(&self, cluster: &Cluster) -> Result<(), String> {
        let Self::Operation(change) = self else { return Ok(()) };
        let node = cluster.node;

        if change.removes(node) {
            return Err(format!(
                "node {node} stops when it is removed, so it cannot report that; set --admin to another node"
            ));
        }

        if let Some(why) = &cluster.not_a_member
            && !matches!(change, Operation::Init { .. })
        {
            return Err(format!("--admin must name a member of a cluster, but {why}"));
        }
        Ok(())
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { access, json, timeout_s, watch, command } = arguments;

    let takes_long = matches!(
        command,
        Command::Check
            | Command::Operation(
                Operation::Join { .. }
                    | Operation::Split { .. }
                    | Operation::Replicas { .. }
                    | Operation::Drain { .. }
                    | Operation::Replace { .. }
                    | Operation::Regions { .. }
            )
    );
    let default = if takes_long { MOVE_TIMEOUT } else { TIMEOUT };
    let timeout = timeout_s.map(Duration::from_secs).map_or(default, Timeout::Total);

    let http = Http::default().with_connector(access.connector()?);
    let mut operator = Operator { http, admin: String::new(), json, timeout };
    let before = operator.connect(&access.urls()?, &command).await?;

    match command {
        Command::Status if watch => operator.watch_status(before).await,
        Command::Status => operator.status(&before),
        Command::Check => operator.check().await,
        Command::Fence { lift } => {
            let timeout = Duration::from_secs(timeout_s.unwrap_or(TIMEOUT_S));
            fence::run(&access, Fence { fenced: !lift }, timeout, json).await
        }
        Command::Operation(change) => {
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

/// Makes a change and waits until it is complete. Returns a sentence about what has been done, and
/// the status of the cluster afterwards.
async fn carry_out(
    operator: &Operator,
    change: Operation,
    before: &Cluster,
) -> Result<(String, Cluster)> {
    Ok(match change {
        Operation::Init { peers, replicas } => {
            let request = Init { peers, replicas };
            let after = operator.change(path::CLUSTER_INIT, &request, Effect::Formed).await?;
            ("the nodes form a cluster, and every shard has a leader".to_owned(), after)
        }
        Operation::Join { nodes } => {
            let request = Join { node: Some(NodeIds::Several(nodes.clone())) };
            let after =
                operator.change(path::CLUSTER_JOIN, &request, Effect::Joined(&nodes)).await?;
            (line_for_each(&nodes, |node| view::after_join(&after, node)), after)
        }
        Operation::Split { shards } => {
            for note in view::before_split(before, shards).into_iter().chain(view::joining(before))
            {
                output::warn(format!("note: {note}"));
            }

            let effect = Effect::Split(shards);
            let after = operator.change(path::CLUSTER_SPLIT, &Split { shards }, effect).await?;
            (view::after_split(before, &after), after)
        }
        Operation::Replicas { replicas } => {
            let request = Replicas { replicas };
            let effect = Effect::Replicated(replicas);
            let after = operator.change(path::CLUSTER_REPLICAS, &request, effect).await?;
            (format!("every shard has {}", plural(usize::from(replicas), "replica")), after)
        }
        Operation::Drain { nodes, force } => {
            for warning in view::after_drain(before, &nodes) {
                output::warn(format!("warning: {warning}"));
            }

            let request = Drain { node: NodeIds::Several(nodes.clone()), force };
            let after =
                operator.change(path::CLUSTER_DRAIN, &request, Effect::Removed(&nodes)).await?;
            let removed =
                |node: NodeId| format!("node {node} was removed; if it is running, it exits");
            (line_for_each(&nodes, removed), after)
        }
        Operation::Replace { old, new } => {
            let request = Replace { old, new };
            let after =
                operator.change(path::CLUSTER_REPLACE, &request, Effect::Removed(&[old])).await?;

            // If `old` was gone before this command, we cannot claim that `new` has replaced it,
            // because the cluster does not remember that.
            if before.members.iter().any(|member| member.id == old) {
                (format!("node {new} has replaced node {old}"), after)
            } else {
                (format!("node {old} was already removed, and node {new} is a member"), after)
            }
        }
        Operation::Pause { node } => {
            let request = Pause { node, paused: true };
            let effect = Effect::Paused(node);
            let after = operator.change(path::CLUSTER_PAUSE, &request, effect).await?;
            (format!("node {node} is paused and leads nothing"), after)
        }
        Operation::Resume { node } => {
            let request = Pause { node, paused: false };
            let effect = Effect::Resumed(node);
            let after = operator.change(path::CLUSTER_PAUSE, &request, effect).await?;
            (format!("node {node} may lead shards again"), after)
        }
        Operation::Finalize => finalize(operator, before).await?,
        Operation::Regions { voting, .. } => {
            let request = Regions { voting: voting.clone() };
            let effect = Effect::Placed(&voting);
            let after = operator.change(path::CLUSTER_REGIONS, &request, effect).await?;
            (view::after_regions(&after), after)
        }
    })
}

/// The alarms that may keep a change from finishing. Alarms about lost nodes are left out, because
/// the [`Effect`] already names those nodes.
fn obstacles(cluster: &Cluster) -> impl Iterator<Item = String> {
    let is_obstacle = |alarm: &&Alarm| {
        let is_about_live_node = alarm.node.is_some_and(|node| !view::is_lost(cluster, node));
        alarm.severity == Severity::Page && is_about_live_node && cluster.survival.is_some()
    };
    let obstacles = cluster.alarms.iter().filter(is_obstacle);
    obstacles.map(|alarm| format!("{}: {}", alarm.summary, alarm.detail))
}

async fn finalize(operator: &Operator, before: &Cluster) -> Result<(String, Cluster)> {
    let version = before.cluster_version.available;
    // Refuse if a member is down. It would keep the new version from becoming active, and yet the
    // other nodes could no longer be downgraded.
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

/// Returns `cluster` with all round-trip times set to zero. They differ in every report, so
/// `--watch` must not count them as a change.
fn without_round_trips(cluster: &Cluster) -> Cluster {
    let mut cluster = cluster.clone();
    let reports = cluster.nodes.iter_mut().filter_map(|node| node.report.as_mut());
    reports.flat_map(|report| &mut report.paths).for_each(|path| path.round_trip_us = 0);
    cluster
}

/// Runs commands against the admin listener of one node.
struct Operator {
    http: Http,
    /// The URL of the admin listener that [`Self::connect`] has chosen.
    admin: String,
    json: bool,
    timeout: Timeout,
}

impl Operator {
    /// Chooses the first of the admin listeners at `urls` that answers and can run the `command`.
    /// Returns the cluster as the chosen node sees it.
    async fn connect(&mut self, urls: &[String], command: &Command) -> Result<Cluster> {
        let mut failures = Vec::new();
        let mut unsuitable = Vec::new();
        for url in urls {
            self.admin.clone_from(url);
            match self.cluster().await {
                Ok(cluster) => match command.check_node(&cluster) {
                    Ok(()) => return Ok(cluster),
                    Err(why) => unsuitable.push(why),
                },
                Err(error) => failures.push(format!("{error:#}")),
            }
        }

        if failures.is_empty() {
            bail!(Usage(unsuitable.join("\n")));
        }
        bail!([failures, unsuitable].concat().join("\n"))
    }

    async fn cluster(&self) -> Result<Cluster> {
        let reply = self.http.request(Method::GET, &self.url(path::CLUSTER)).await;
        let no_answer = || {
            format!(
                "no node answers at {}; check --admin, which needs https:// and --ca if the node uses TLS",
                self.admin
            )
        };
        reply.with_context(no_answer)?.parse()
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.admin.trim_end_matches('/'))
    }

    fn status(&self, cluster: &Cluster) -> Result<()> {
        self.print_status(cluster)?;
        // With `--json`, alarms do not make the command fail. A script reads them from the JSON,
        // and a failing exit code could abort it just when it needs the status most.
        ensure!(self.json || cluster.alarms.is_empty(), HasAlarms);
        Ok(())
    }

    /// Prints `cluster`, and prints it again whenever it changes.
    async fn watch_status(&self, mut cluster: Cluster) -> Result<()> {
        let mut shown = None;
        loop {
            let gist = Some(view::table(&without_round_trips(&cluster)));
            if shown != gist {
                self.print_status(&cluster)?;
                shown = gist;
            }

            sleep(POLL_INTERVAL).await;
            cluster = self.cluster().await?;
        }
    }

    fn print_status(&self, cluster: &Cluster) -> Result<()> {
        let text = if self.json { serde_json::to_string(cluster)? } else { view::table(cluster) };
        output::line(text);
        Ok(())
    }

    async fn check(&self) -> Result<()> {
        let http = self.http.clone().timeout(REQUEST_TIMEOUT);
        let deadline = Deadline::after(self.timeout);
        let status = check::run(&http, &self.url(path::CLUSTER_CHECK), &deadline).await?;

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
        let deadline = Deadline::after(self.timeout);

        // Submit and poll concurrently. A request to replace a node is confirmed only when the
        // replacement is complete, and the operator should see progress until then.
        let both = async {
            let submit = self.submit(path, body, &unconfirmed);
            tokio::try_join!(submit, self.wait(effect, &deadline, &unconfirmed, &missing))
        };
        let verdict = tokio::select! {
            result = both => return result.map(|((), cluster)| cluster),
            verdict = deadline.passed() => verdict,
        };

        let continues = if unconfirmed.borrow().is_some() { "may continue" } else { "continues" };
        bail!(
            "the change {verdict}: {}. The cluster {continues} with it; repeat the \
             command to wait longer",
            missing.borrow()
        )
    }

    /// Sends the request for a change, and retries until the cluster confirms or refuses it. Until
    /// then, `unconfirmed` says why the last attempt has failed. Afterwards it is `None`.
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

    /// Polls the status until the change is confirmed and has had its `effect`. Meanwhile, it
    /// prints what it is waiting for, and keeps that text in `missing` for the error message of a
    /// timeout.
    async fn wait(
        &self,
        effect: Effect<'_>,
        deadline: &Deadline,
        unconfirmed: &RefCell<Option<String>>,
        missing: &RefCell<String>,
    ) -> Result<Cluster> {
        let mut shown = String::new();
        let mut shown_at = Instant::now();
        let mut last = None;

        loop {
            // Read `unconfirmed` before we request the status. Otherwise a status from before the
            // confirmation could end the wait.
            let mut reasons = Vec::from_iter(unconfirmed.borrow().clone());
            let mut problems = Vec::new();
            match self.cluster().await {
                Ok(cluster) => {
                    if effect.is_draining(&cluster) {
                        reasons.clear();
                    }
                    reasons.extend(effect.missing(&cluster));
                    if reasons.is_empty() {
                        return Ok(cluster);
                    }

                    if last.as_ref().is_some_and(|last| effect::has_progressed(last, &cluster)) {
                        deadline.note_progress();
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
                shown.clone_from(&text);
                shown_at = Instant::now();
            }

            missing.replace(text);
            sleep(POLL_INTERVAL).await;
        }
    }
}
