//! A release with new rules is rolled out under load. Every node can go back until the upgrade is
//! finalized, and all replicas change their rules at the same entry.
//!
//! The later release is the build for tests with `ONCEKEY_TEST_VERSION=next`, which then supports
//! one more cluster version.

use std::{
    cell::Cell,
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use oncekey_admin::{backup::ReadFrom, http::Http};
use oncekey_api::{cluster as api, path, user::User, version::Finalize};
use oncekey_harness::{
    Cluster,
    backups::{admins, awaiting_restore, backup, restore},
    workload::{Load, Workload},
};
use oncekey_local::{
    binary,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use tempfile::TempDir;
use tokio::process::Command;

use crate::{
    backups_and_splits::Taken,
    support::{
        Bob, LIMIT, check_history, expect_log_line,
        program::{fails, succeeds},
        small,
    },
};

const VARIABLE: &str = "ONCEKEY_TEST_VERSION";
/// The installation id that the later release gives to the first device of a user.
const LATER_INSTALLATION: u32 = 1000;
const POOL: usize = 150;
/// Fetches that must be answered between two steps.
const BETWEEN: usize = 20;
/// A restart may delay answers for an election and a few retries, no longer.
const GAP_MAX_MS: u64 = 20_000;

const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Release {
    Earlier,
    Later,
}

/// The earlier program really lacks the new rules, but must share a version of the peer protocol
/// with this one. `cargo xtask second-tier` names a build without the features for tests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier program in ONCEKEY_EARLIER"]
async fn every_node_can_be_upgraded_from_another_program() -> Result<()> {
    let earlier = env::var_os("ONCEKEY_EARLIER")
        .context("name an earlier program in ONCEKEY_EARLIER, or run `cargo xtask second-tier`")?;
    let earlier = fs::canonicalize(&earlier).with_context(|| format!("no program {earlier:?}"))?;
    Box::pin(roll_out_from(earlier)).await
}

/// Takes a cluster of the program `earlier` through a whole upgrade to this one.
pub(crate) async fn roll_out_from(earlier: PathBuf) -> Result<()> {
    let is_same = fs::read(&earlier)? == fs::read(binary::find()?)?;
    ensure!(!is_same, "{} is the program under test", earlier.display());

    let folder = tempfile::tempdir()?;
    let link = folder.path().join("oncekey");
    install(&earlier, &link)?;
    let cluster = small().program(&link).start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, POOL).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    let workload = Workload::start(&fetcher, &Load::endless("upgrade", 8, 150));
    let users = Cell::new(0);
    let mut rollout = Rollout { cluster, bob, workload, folder, earlier, users };

    rollout.upgrade_and_go_back().await.context("before the upgrade is finalized")?;
    rollout.finalize_beside_a_downgrade().await.context("while it is finalized")?;
    rollout.refuse_a_downgrade().await.context("after it is finalized")?;
    rollout.refuse_an_earlier_backup_job().await.context("after it is finalized")?;
    rollout.grow().await.context("when the cluster grows")?;

    let Rollout { cluster, bob, workload, .. } = rollout;
    workload.stop();
    workload.finish().await?;
    let gap_ms = cluster.recorder().history()?.summary().longest_gap_ms;
    ensure!(gap_ms < GAP_MAX_MS, "no fetch was answered for {gap_ms} ms");
    bob.settle(&fetcher).await?;
    check_history(cluster.recorder())?;
    cluster.wait_intact().await?;
    // A replica that has diverged repairs itself, so only the logs show that none has.
    for node in cluster.nodes() {
        let log = fs::read_to_string(cluster.log(node))?;
        let divergence = log.lines().find(|line| line.contains("runbook.md#replica"));
        ensure!(divergence.is_none(), "node {node}: {divergence:?}");
    }
    cluster.finish().await
}

/// A cluster under load, whose nodes start the program that a link in `folder` points to.
struct Rollout {
    cluster: Cluster,
    bob: Bob,
    workload: Workload,
    folder: TempDir,
    earlier: PathBuf,
    /// How many users have registered to show the rules.
    users: Cell<u32>,
}

impl Rollout {
    async fn upgrade_and_go_back(&mut self) -> Result<()> {
        self.restart(FIRST, Release::Later).await?;
        self.restart(SECOND, Release::Later).await?;
        wait_for_summary(&self.cluster, "is held back by node 3: upgrade").await?;
        fails(&finalize(&self.cluster), "the program of node 3 supports").await?;
        self.expect_rules_of(Release::Earlier).await?;

        self.restart(THIRD, Release::Later).await?;
        wait_for_summary(&self.cluster, "can be downgraded").await?;
        self.expect_rules_of(Release::Earlier).await?;
        self.restart(SECOND, Release::Earlier).await?;
        wait_for_summary(&self.cluster, "is held back by node 2: upgrade").await?;

        // Without a later node, the earlier program must serve from what the later one has written.
        self.restart(THIRD, Release::Earlier).await?;
        self.restart(FIRST, Release::Earlier).await?;
        self.expect_rules_of(Release::Earlier).await?;

        for node in [FIRST, SECOND, THIRD] {
            self.restart(node, Release::Later).await?;
        }
        wait_for_summary(&self.cluster, "can be downgraded").await
    }

    /// The membership still records that the third node has the later program.
    async fn finalize_beside_a_downgrade(&mut self) -> Result<()> {
        self.cluster.kill(THIRD)?;
        let status = wait_for_status(&self.cluster, "node 3 to be lost", |status| {
            status.members.iter().all(|member| member.alive != (member.id == THIRD))
        });
        let version = status.await?.cluster_version.available;
        fails(&finalize(&self.cluster), "node 3 does not answer").await?;
        let url = format!("{}{}", self.cluster.admin(FIRST), path::CLUSTER_FINALIZE);
        let request = Finalize { version };
        wait::until(LIMIT, "the target to be committed", async || {
            let reply = Http::default().json(Method::POST, &url, &[], &request).await;
            Ok(reply.and_then(|reply| reply.expect_success()).into())
        })
        .await?;

        self.restart(THIRD, Release::Earlier).await?;
        wait_for_summary(&self.cluster, "is finalized, but held back by node 3:").await?;
        self.expect_rules_of(Release::Earlier).await?;

        self.restart(THIRD, Release::Later).await?;
        succeeds(&finalize(&self.cluster)).await?;
        for node in self.cluster.nodes() {
            let admin = self.cluster.admin(node);
            let shown = format!("cluster version {version}\n");
            wait::until(LIMIT, "the status to show the version", async || {
                let status = succeeds(&["cluster", "--admin", &admin, "status"]).await;
                let is_shown = status.as_ref().is_ok_and(|text| text.contains(&shown));
                Ok(Seen::when(is_shown, || format!("{status:?}")))
            })
            .await?;
        }
        self.expect_rules_of(Release::Later).await
    }

    async fn refuse_a_downgrade(&mut self) -> Result<()> {
        self.cluster.kill(SECOND)?;
        self.select(SECOND, Release::Earlier)?;
        self.cluster.launch(SECOND)?;
        let exit = self.cluster.wait_exit(SECOND, LIMIT).await?;
        // After any other code, a service manager would restart it for ever.
        ensure!(exit.code() == Some(2), "the earlier program has ended with {exit}");
        expect_log_line(&self.cluster, SECOND, "the data folder needs cluster version")?;
        self.restart(SECOND, Release::Later).await
    }

    /// An operator may forget to upgrade the program that takes the backups.
    async fn refuse_an_earlier_backup_job(&self) -> Result<()> {
        let place = self.folder.path().join("backups").display().to_string();
        let admin = self.cluster.admin(FIRST);
        let output = Command::new(&self.earlier).args(backup(&place, &admin)).output().await?;

        let error = String::from_utf8_lossy(&output.stderr);
        let is_refused = !output.status.success() && error.contains("the cluster has version");
        ensure!(is_refused, "the earlier program has ended with {}: {error}", output.status);
        Ok(())
    }

    /// The new node gets the version of its replicas from snapshots, and the new shards get it from
    /// their sources.
    async fn grow(&mut self) -> Result<()> {
        install(&self.earlier, &self.folder.path().join("oncekey"))?;
        let new = self.cluster.launch_joining()?;
        wait_for_status(&self.cluster, "the new node to ask", |status| {
            status.members.iter().any(|member| member.id == new)
        })
        .await?;
        let admin = self.cluster.admin(FIRST);
        let join = ["cluster", "--admin", &admin, "join", "4"];
        fails(&join, "the program of node 4 supports").await?;

        self.cluster.kill(new)?;
        self.select(new, Release::Later)?;
        self.cluster.launch(new)?;
        self.cluster.let_in(new, FIRST).await?;
        self.cluster.wait_ready().await?;
        self.bob.replenish(POOL).await?;
        self.cluster.split(Some(3)).await?;
        self.cluster.wait_split(LIMIT).await?;
        wait_for_status(&self.cluster, "the replicas to move", |status| !status.rebalancing)
            .await?;
        expect_log_line(&self.cluster, new, "snapshot fetched")?;
        self.expect_rules_of(Release::Later).await
    }

    /// Chooses the program of the next process of `node`.
    fn select(&mut self, node: NodeId, release: Release) -> Result<()> {
        let (program, value) = match release {
            Release::Earlier => (self.earlier.clone(), "current"),
            Release::Later => (binary::find()?, "next"),
        };
        install(&program, &self.folder.path().join("oncekey"))?;
        self.cluster.set_variable(node, VARIABLE, value)
    }

    async fn restart(&mut self, node: NodeId, release: Release) -> Result<()> {
        if self.cluster.running().contains(&node) {
            self.cluster.stop(node).await?;
        }
        self.select(node, release)?;
        self.cluster.restart(node).await?;
        self.bob.replenish(POOL).await?;
        self.workload.decide(BETWEEN, LIMIT).await
    }

    /// Registers new users until every shard has shown which rules it follows.
    async fn expect_rules_of(&self, release: Release) -> Result<()> {
        let placement = self.cluster.status(FIRST).await?.placement;
        let mut unseen: Vec<_> = placement.iter().map(|placed| placed.shard).collect();
        while !unseen.is_empty() {
            self.users.set(self.users.get() + 1);
            let name = format!("user-{}", self.users.get());
            let shard = self.cluster.shard_of(&name.parse()?).await?;
            if unseen.contains(&shard) {
                let rules = rules_for(&self.cluster, &name).await?;
                ensure!(rules == release, "shard {shard} follows the rules of {rules:?}");
                unseen.retain(|other| *other != shard);
            }
        }
        Ok(())
    }
}

/// Registers the new user `name`, and tells from the installation id which rules its shard follows.
async fn rules_for(cluster: &Cluster, name: &str) -> Result<Release> {
    let new = Bob::publish(cluster, name, 1, 0).await?;
    let url = format!("{}{}", cluster.endpoint(FIRST), path::user(&new.user));
    let installation = wait::until(LIMIT, "the new user to be read", async || {
        let user = Http::default().request(Method::GET, &url).await?.parse::<User>();
        let device = user.and_then(|mut user| user.devices.pop().context("there is no device"));
        Ok(device.map(|device| device.installation).into())
    });
    let is_later = installation.await?.0 == LATER_INSTALLATION;
    Ok(if is_later { Release::Later } else { Release::Earlier })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_only_into_a_cluster_that_has_its_version() -> Result<()> {
    let old = small().nodes(1).variable(FIRST, VARIABLE, "next").start().await?;
    let rules = rules_for(&old, "bob").await?;
    ensure!(rules == Release::Later, "a new cluster begins with the earlier version");
    let taken = Taken::through(&old, &old.nodes(), ReadFrom::Quorum, 1).await?;
    old.finish().await?;

    let mut new = awaiting_restore(small().nodes(1)).await?;
    let (place, admin) = (taken.place(), admins(&new));
    fails(&restore(&place, &admin), "the restore needs cluster version").await?;
    new.stop(FIRST).await?;
    new.set_variable(FIRST, VARIABLE, "next")?;
    new.launch(FIRST)?;
    wait_for_summary(&new, "can be downgraded").await?;
    succeeds(&finalize(&new)).await?;
    succeeds(&restore(&place, &admin)).await?;
    new.wait_ready().await?;
    Taken::through(&new, &new.nodes(), ReadFrom::Quorum, 1).await?;
    new.finish().await
}

fn finalize(cluster: &Cluster) -> [String; 4] {
    ["cluster", "--admin", &cluster.admin(FIRST), "finalize"].map(str::to_owned)
}

async fn wait_for_summary(cluster: &Cluster, text: &str) -> Result<()> {
    let has_text = |status: &api::Cluster| {
        let are_all_alive = status.members.iter().all(|member| member.alive);
        are_all_alive && status.cluster_version.summary.contains(text)
    };
    wait_for_status(cluster, &format!("the status to say {text:?}"), has_text).await?;
    Ok(())
}

async fn wait_for_status(
    cluster: &Cluster,
    what: &str,
    holds: impl Fn(&api::Cluster) -> bool,
) -> Result<api::Cluster> {
    wait::until(LIMIT, what, async || {
        Ok(match cluster.status(FIRST).await {
            Ok(status) if holds(&status) => Seen::Done(status),
            Ok(status) => {
                Seen::not_yet(format!("{:?}, {:?}", status.cluster_version, status.members))
            }
            Err(error) => Seen::not_yet(format!("{error:#}")),
        })
    })
    .await
}

/// Makes `path` a link to `program`, in one step.
fn install(program: &Path, path: &Path) -> Result<()> {
    let draft = path.with_extension("new");
    std::os::unix::fs::symlink(program, &draft)?;
    Ok(fs::rename(draft, path)?)
}
