//! Does with the [`Pods`] what `docs/operate/kubernetes.md` and the notes of a release tell an
//! operator to do.

use std::{fmt::Write as _, fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use oncekey_admin::issuer::{ISSUER, Issuer};
use oncekey_api::cluster::{Cluster, MemberState};
use oncekey_client::http::Tls;
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use super::{chart::Release, pods::Pods};
use crate::support::{LIMIT, program};

/// Time for replicas to move.
const MOVES: Duration = Duration::from_secs(180);
/// Both layouts have this region, and no test loses it.
const HOME: &str = "eu";

pub(super) struct Operator {
    pub(super) pods: Pods,
    pub(super) issuer: Arc<Issuer>,
    pub(super) tls: Tls,
    /// The URL at which clients reach the nodes.
    pub(super) url: String,
    /// The public key with which backups and restored clusters are verified.
    pub(super) public_key: String,
    layout: &'static str,
    regions: &'static [&'static str],
    /// The flags of Helm that all regions get.
    flags: String,
}

impl Operator {
    /// Creates the CA and the secrets.
    pub(super) async fn new(layout: &'static str, regions: &'static [&str]) -> Result<Self> {
        let pods = Pods::new()?;
        let read = |name: &str| fs::read(pods.dir().join(name));
        let certs = format!("--dir={}", pods.dir().join("certs").display());
        program::succeeds(&["certs", "ca", &certs]).await?;
        let mut server = ["certs", "server", &certs, "--name=127.0.0.1"].map(String::from).to_vec();
        server.extend(regions.iter().map(|region| format!("--name={region}.keys.example.org")));
        program::succeeds(&server).await?;
        pods.create_secret("oncekey-public", "tls.crt", &read("certs/server.pem")?)?;
        pods.create_secret("oncekey-public", "tls.key", &read("certs/server-key.pem")?)?;

        let issuer = Issuer::create(&pods.dir().join("issuer"))?;
        program::succeeds(&["certs", "operator", &certs]).await?;
        let key_file = format!("--out={}", pods.dir().join("operator.jwk").display());
        let public_key = program::succeeds(&["backup", "key", &key_file]).await?.trim().to_owned();
        pods.create_secret("oncekey-operator", "operator.jwk", &read("operator.jwk")?)?;
        pods.create_secret("oncekey-tlog", "tlog.key", &[b'7'; 64])?;

        let tls = Tls::from_pem(&read("certs/ca.pem")?)?;
        let authority = Arc::clone(&pods.network).serve_clients(tls.clone()).await?;
        let flags = format!(
            r"--set=config.auth.issuer={ISSUER},config.auth.allowed_hosts={{{authority}}}
              --set=config.auth.jwks_file=/etc/oncekey/jwks.json --set-file=files.jwks\.json=issuer/jwks.json
              --set=witness.operatorKey={public_key}"
        );
        let url = format!("http://{authority}");
        Ok(Self { pods, issuer: Arc::new(issuer), tls, url, public_key, layout, regions, flags })
    }

    /// Adds `flags` of Helm, and installs or upgrades all regions. Returns how many pods were
    /// replaced.
    pub(super) async fn upgrade(&mut self, flags: &str) -> Result<usize> {
        self.flags = format!("{} {flags}", self.flags);
        let mut replaced = 0;
        for region in self.regions {
            let flags = format!("{} --set=region={region}", self.flags);
            let release = Release::render(self.pods.dir(), self.layout, &flags).await?;
            replaced += self.pods.apply(region, release).await?;
        }
        Ok(replaced)
    }

    /// Runs the command in the notes that contains `words`.
    async fn follow_notes(&self, words: &str) -> Result<()> {
        self.pods.exec(HOME, self.pods.release(HOME)?.command(words)?).await
    }

    pub(super) async fn form(&self) -> Result<()> {
        self.follow_notes("cluster init").await?;
        self.follow_notes("cluster regions").await?;
        self.pods.all_available().await
    }

    /// Starts the witnesses, and gives the nodes a policy that requires two of them.
    pub(super) async fn turn_on_log(&mut self) -> Result<()> {
        // The policy has the URL of the first region, and the other witnesses must not depend on
        // that.
        let first = self.regions[0];
        self.pods.exec(first, self.pods.release(first)?.command("config tlog")?).await?;
        let replaced = self.upgrade("--set-file=tlog.policy=policy").await?;
        ensure!(replaced == 0, "{replaced} pods restart for a policy that they do not read");
        for region in self.regions {
            let log = self.pods.log(&format!("{region}/witness-0"));
            wait::until(LIMIT, "a witness to start", async || {
                let text = fs::read_to_string(&log)?;
                Ok(Seen::when(text.contains("serving"), || text))
            })
            .await?;
            let line = self.pods.release(region)?.command("logs witness-0")?;
            let script = format!("kubectl() {{ cat {}; }}; {line}", log.display());
            let mut shell = tokio::process::Command::new("sh");
            shell.args(["-c", &script]).current_dir(self.pods.dir());
            ensure!(shell.status().await?.success(), "{line} fails");
        }
        let policy = self.pods.dir().join("policy");
        let quorum = format!("group most 2 {}\nquorum most\n", self.regions.join(" "));
        fs::write(&policy, fs::read_to_string(&policy)? + &quorum)?;
        let replaced = self.upgrade("").await?;
        ensure!(replaced == self.regions.len(), "{replaced} pods restart for the whole policy");
        Ok(())
    }

    pub(super) async fn drain(&self, nodes: &str) -> Result<()> {
        let status = self.pods.release(HOME)?.command("cluster status")?;
        self.pods.exec(HOME, &status.replace("status", &format!("drain {nodes}"))).await
    }

    /// Replaces the cluster with a new one that has one node in each region, and loads the newest
    /// of `backups`.
    pub(super) async fn restore(&mut self, backups: &Path) -> Result<()> {
        self.pods.check()?;
        for region in self.regions {
            self.pods.kill_region(region)?;
            self.pods.delete_claims_of_nodes(region)?;
            write!(self.flags, " --set=regions.{region}.nodes=1")?;
        }
        let certs = self.pods.dir().join("certs");
        fs::remove_file(certs.join("operator.pem"))?;
        let dir = format!("--dir={}", certs.display());
        program::succeeds(&["certs", "operator", "--cluster=restored", &dir]).await?;
        self.upgrade("--set=config.cluster.name=restored,config.cluster.starts_from=backup")
            .await?;
        self.follow_notes("cluster init").await?;
        self.follow_notes("cluster regions").await?;

        // In the network of the pod, the command reaches the node as it would through
        // `kubectl port-forward`.
        let key = self.pods.dir().join("operator.jwk");
        let restore = format!(
            "restore --yes --admin=https://127.0.0.1:9080 --from={} --key={}",
            backups.display(),
            key.display()
        );
        let status = self.pods.release(HOME)?.command("cluster status")?;
        self.pods.exec(HOME, &status.replace("cluster status", &restore)).await?;
        self.pods.all_available().await
    }

    /// Waits until the cluster has these members, and each shard its voters on three of them.
    pub(super) async fn until_members_are(&self, members: &[u64]) -> Result<Cluster> {
        self.until_placed(members, members).await
    }

    /// Waits until the cluster has these `members`, is at rest, and each shard has its voters on
    /// three of the `holders`.
    pub(super) async fn until_placed(&self, members: &[u64], holders: &[u64]) -> Result<Cluster> {
        let line = self.pods.release(HOME)?.command("cluster status")?;
        let line = line.replace("status", "status --json");
        wait::until(MOVES, &format!("the members {members:?}"), async || {
            self.pods.check()?;
            // The exit code does not matter here, because a cluster that changes may have alarms.
            let output = self.pods.try_exec(HOME, &line).await?;
            let Ok(status) = serde_json::from_slice::<Cluster>(&output.stdout) else {
                let printed = [output.stdout, output.stderr].concat();
                return Ok(Seen::not_yet(String::from_utf8_lossy(&printed)));
            };
            let has_members = status.members.iter().map(|member| &member.id.0).eq(members);
            let are_active = status.members.iter().all(|node| node.state == MemberState::Active);
            let is_settled = status.placement.iter().all(|shard| {
                let is_holder = |node: &NodeId| holders.contains(&node.0);
                shard.target.is_none()
                    && shard.replicas.len() == 3
                    && shard.replicas.iter().all(is_holder)
            });
            if has_members && are_active && is_settled && !status.rebalancing {
                return Ok(Seen::Done(status));
            }
            Ok(Seen::not_yet(format!("{:?} {:?}", status.members, status.placement)))
        })
        .await
    }
}
