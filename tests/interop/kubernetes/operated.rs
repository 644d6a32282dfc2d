//! Both layouts form a cluster. One of them is operated while clients fetch all the time, loses a
//! region, and is restored.

use std::{fs, path::PathBuf, sync::Arc};

use anyhow::{Context, Result, ensure};
use oncekey_admin::key_file;
use oncekey_client::{
    Config,
    handshake::{Client, NewDevice, SqliteKeyStore},
    http::{self, HttpTransport},
};
use oncekey_harness::{
    bob::Bob,
    history::Recorder,
    workload::{Fetcher, Load, Workload},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use oncekey_x3dh::keys::OperatorKeyPair;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    chart::{CLOSE_VOTERS, CONTINENTS, list, string},
    operator::Operator,
};
use crate::support::{LIMIT, check_history, program};

const POOL: usize = 150;
/// Fetches that must be answered after each step.
const BETWEEN: usize = 8;
/// Exit code of a node that was removed.
const REMOVED: i32 = 3;
/// The longest time without an answer: an election and a few retries.
const GAP_MAX_MS: u64 = 20_000;

/// The limits are off, because the load is a few callers that fetch one user. Repairs begin within
/// seconds.
const VALUES: &str = "
    --set=config.policy.per_caller_capacity=0
    --set=config.cluster.repair_after_ms=4000
    --set=tlog.name=keys.example.org,config.tlog.publish_interval_ms=100,witness.regions={us,eu,asia}
    --set=backup.bucket=,backup.envSecret=,backup.existingClaim=backups";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Helm"]
async fn three_regions_can_be_operated_and_survive_the_loss_of_one() -> Result<()> {
    let mut operator = Operator::new(CONTINENTS, &["us", "eu", "asia"]).await?;
    operator.upgrade(VALUES).await?;
    operator.form().await?;
    let clients = Clients::start(&operator).await?;
    clients.are_served().await?;

    // This restarts all nodes, and each comes back with its volume at another address.
    operator.turn_on_log().await?;
    new_user_gets_into_the_log(&operator, "alice").await?;
    clients.are_served().await?;

    // A volume is lost. The pod comes back by itself, as a new node.
    operator.pods.delete("asia/node-301").await?;
    fs::remove_dir_all(operator.pods.path("asia/node-301", "/var/lib/oncekey"))?;
    operator.pods.recreate("asia/node-301").await?;
    operator.until_members_are(&[101, 201, 1301]).await?;
    clients.are_served().await?;

    grow_and_shrink(&mut operator).await?;
    clients.are_served().await?;

    // The region that leads is lost, with two nodes and a witness.
    operator.pods.kill_region("us")?;
    operator.pods.all_available().await?;
    clients.are_served().await?;
    new_user_gets_into_the_log(&operator, "carol").await?;
    let backups = take_backup(&operator, "eu").await?;

    operator.until_placed(&[101, 102, 201, 202, 1301], &[201, 202, 1301]).await?;
    operator.drain("101 102").await?;
    operator.until_members_are(&[201, 202, 1301]).await?;
    clients.are_served().await?;
    clients.finish().await?;

    operator.restore(&backups).await?;
    let reader = client(&operator, "dave")?;
    let fetched = reader.fetch(&"carol".parse()?, &Default::default()).await;
    fetched.context("the restored cluster does not serve Carol's keys")?;
    new_user_gets_into_the_log(&operator, "erin").await?;
    operator.pods.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Helm"]
async fn voters_close_together_have_learners_on_the_other_continents() -> Result<()> {
    let regions = &["us-east", "us-central", "us-west", "eu", "asia"];
    let mut operator = Operator::new(CLOSE_VOTERS, regions).await?;
    operator.upgrade("").await?;
    operator.form().await?;
    let status = operator.until_members_are(&[101, 201, 301, 401, 501]).await?;
    for shard in &status.placement {
        ensure!(shard.replicas == [101, 201, 301].map(NodeId), "{shard:?}");
        ensure!(shard.learners == [401, 501].map(NodeId), "{shard:?}");
    }
    scrape(&operator, "eu", regions.len()).await?;
    operator.pods.finish()
}

/// Goes from three nodes to six, and then to five.
async fn grow_and_shrink(operator: &mut Operator) -> Result<()> {
    let more = "--set=regions.us.nodes=2,regions.eu.nodes=2,regions.asia.nodes=2";
    let replaced = operator.upgrade(more).await?;
    ensure!(replaced == 0, "{replaced} pods restart because others are added");
    let status = operator.until_members_are(&[101, 102, 201, 202, 302, 1301]).await?;
    let members = status.members.iter();
    let places: Vec<_> = members.map(|node| format!("{}/{}", node.region, node.zone)).collect();
    let expected = ["us/us-1", "us/us-2", "eu/eu-1", "eu/eu-2", "asia/asia-2", "asia/asia-1"];
    ensure!(places == expected, "the nodes are in {places:?}");
    scrape(operator, "eu", expected.len()).await?;

    operator.drain("302").await?;
    operator.pods.until_ended("asia/node-302", LIMIT, REMOVED).await?;
    operator.upgrade("--set=regions.asia.nodes=1").await?;
    let members = [101, 102, 201, 202, 1301];
    operator.until_members_are(&members).await?;
    // The moves are over, but on a busy machine a voter can look lost for a moment.
    wait::until(LIMIT, "the cluster to tolerate the loss of a region", async || {
        let status = operator.until_members_are(&members).await?;
        let survival = status.survival.context("the node is no member")?;
        Ok(Seen::when(survival.region, || survival.summary))
    })
    .await?;
    operator.pods.all_available().await
}

/// Reads the metrics of each target as the Prometheus of `region` would: by name, and with a
/// verified certificate.
async fn scrape(operator: &Operator, region: &str, nodes: usize) -> Result<()> {
    let config = operator.pods.release(region)?.get("ScrapeConfig", "oncekey")?;
    let targets = list(&config["spec"]["staticConfigs"][0]["targets"])?;
    ensure!(targets.len() == nodes, "Prometheus scrapes {targets:?}");
    for target in targets {
        let (host, port) = string(target)?.split_once(':').context("a target has no port")?;
        let address = operator.pods.network.resolve(host).context(host.to_owned())?;
        let connection = TcpStream::connect((address, port.parse()?)).await?;
        let mut connection = operator.tls.connect(host, connection).await?;
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut reply = String::new();
        connection.read_to_string(&mut reply).await?;
        ensure!(reply.contains("oncekey_build_info"), "{host} answers {reply}");
    }
    Ok(())
}

/// Runs the backup job of `region`, verifies its backup, and returns a folder with it.
async fn take_backup(operator: &Operator, region: &str) -> Result<PathBuf> {
    operator.pods.run_job(region, "backup").await?;
    // The operator fetches the backup from the volume.
    let backups = operator.pods.dir().join("backups");
    fs::rename(operator.pods.path(&format!("{region}/backup"), "/var/backups/oncekey"), &backups)?;
    let place = backups.display().to_string();
    program::succeeds(&["backup", "verify", &place, "--operator-key", &operator.public_key])
        .await?;
    Ok(backups)
}

/// The first device of a new user.
fn client(operator: &Operator, name: &str) -> Result<Client> {
    let nodes = http::HttpConfig::new(vec![operator.url.parse()?], name.parse()?)?;
    let seed = key_file::open(&operator.pods.dir().join("operator.jwk"))?;
    let nodes = nodes.with_operator_key(*OperatorKeyPair::from_seed(&seed).public());
    let nodes = HttpTransport::new(nodes.with_tokens(operator.issuer.source(name)));
    let device = NewDevice::new(name.parse()?, 1).with_new_account();
    Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, device)?)
}

/// Registers a user, and waits until a quorum of the witnesses has cosigned a log with the user's
/// device list.
async fn new_user_gets_into_the_log(operator: &Operator, name: &str) -> Result<()> {
    let policy = fs::read_to_string(operator.pods.dir().join("policy"))?;
    let config = Config { tlog_policy: Some(policy.parse()?), ..Config::default() };
    let auditor = client(operator, "auditor")?.with_config(config);
    let user = client(operator, name)?;
    user.publish(1).await?;
    wait::until(LIMIT, &format!("{name} in the log"), async || {
        let fetched = auditor.fetch(user.user(), &Default::default()).await?;
        Ok(Seen::when(fetched.unconfirmed_since.is_none(), || "unconfirmed".to_owned()))
    })
    .await
}

/// What clients do meanwhile.
struct Clients {
    recorder: Recorder,
    bob: Bob,
    fetcher: Fetcher,
    workload: Workload,
}

impl Clients {
    async fn start(operator: &Operator) -> Result<Self> {
        let service = [operator.url.clone()];
        let recorder = Recorder::create(&operator.pods.dir().join("history.jsonl"), "kubernetes")?;
        let issuer = Some(Arc::clone(&operator.issuer));
        let bob = Bob::at(&service, "bob", 1, recorder.clone(), issuer)?;
        bob.devices[0].publish(POOL).await.context("Bob cannot publish")?;
        let fetcher = bob.fetcher(&service)?;
        let workload = Workload::start(&fetcher, &Load::endless("kubernetes", 2, 250));
        Ok(Self { recorder, bob, fetcher, workload })
    }

    async fn are_served(&self) -> Result<()> {
        self.workload.decide(BETWEEN, LIMIT).await?;
        self.bob.replenish(POOL).await
    }

    async fn finish(self) -> Result<()> {
        self.workload.stop();
        self.workload.finish().await?;
        let gap_ms = self.recorder.history()?.summary().longest_gap_ms;
        ensure!(gap_ms < GAP_MAX_MS, "no fetch was answered for {gap_ms} ms");
        self.bob.settle(&self.fetcher).await?;
        check_history(&self.recorder)?;
        Ok(())
    }
}
