//! Sets up the cluster of `docs/operate/production.md`, and follows the pages on the transparency
//! log, on recovery and on leaked secrets. Devices use the cluster after each procedure.
//!
//! A shell runs the commands as written. The tests change only host names, ports and the folder
//! for data, and confirm a restore with `--yes`.

mod backend;
mod page;
mod site;

use std::{collections::BTreeMap, fs};

use anyhow::{Context as _, Result, ensure};
use oncekey_admin::http::Http;
use oncekey_api::{path, user::User};
use oncekey_client::{
    http::{Tls, Token},
    internal::Connector,
};
use oncekey_local::wait::{self, Seen};
use serde_json::{Value, json};

use self::{
    backend::Backend,
    page::{Settings, Steps},
    site::{
        Machine::{Node, Operator, Witness},
        Site,
    },
};
use crate::support::LIMIT;

const LOST_NODE: &str = "Replace a lost node";
const LOST_REGION: &str = "Replace a lost region";
const LOST_QUORUM: &str = "Rebuild the cluster";
const LEAKED_OPERATOR_CERTIFICATE: &str = "An operator's certificate";
const LEAKED_NODE_KEY: &str = "The key of a node";

const REGIONS: &str = "Three regions";
const APPS: &str = "Apps that call Oncekey";

const STATUS: &str = "oncekey cluster status";

/// The cluster of the production page. If apps call it, Bob is its first user.
struct Production {
    site: Site,
    /// The `node.toml` of each machine, by the number in its host name.
    settings: BTreeMap<usize, Settings>,
    /// The variants of the page that the cluster has.
    variants: &'static [&'static str],
    has_log: bool,
}

impl Production {
    async fn set_up(variants: &'static [&'static str]) -> Result<Self> {
        let site = Site::new().await?;
        let mut cluster = Self { site, settings: BTreeMap::new(), variants, has_log: false };

        let mut steps = Steps::numbered("production.md")?;
        cluster.start_nodes(&mut steps, &[1, 2, 3]).await?;
        let form_cluster = steps.block()?;
        cluster.site.run(&form_cluster).await?;
        let back_up = steps.block()?;
        cluster.site.run(&back_up).await?;
        steps.finish()?;

        cluster.wait_healthy().await?;
        if variants.contains(&APPS) {
            cluster.register("bob").await?;
        }
        Ok(cluster)
    }

    /// Takes the steps that create certificates, configure the `machines` and start their nodes.
    /// The settings begin as a copy of those of node 3, if it exists.
    async fn start_nodes(&mut self, steps: &mut Steps, machines: &[usize]) -> Result<()> {
        let create_certificates = steps.block()?;
        let files = steps.files()?;
        let changes = steps.block()?;
        let serve = steps.block()?;

        let printed = self.site.run(&create_certificates).await?;
        let template = self.settings.get(&3).cloned().unwrap_or_default();
        let mut changes = vec![changes];
        if self.settings.is_empty() {
            let hashes = printed.lines().find(|line| line.starts_with("backend_keys = "));
            changes.push(format!("[auth]\n{}", hashes.context("no hash was printed")?));
            for variant in self.variants {
                changes.push(Steps::under("production.md", variant)?.block()?);
            }
        }

        for (position, &number) in machines.iter().enumerate() {
            self.site.copy(&files, Node(number))?;
            self.site.copy(&template.other_files(), Node(number))?;
            let mut settings = template.clone();
            for block in &changes {
                settings.apply(block, position)?;
            }
            self.configure(number, settings).await?;
            self.site.start(Node(number), &serve)?;
            self.site.probe(Node(number), "oncekey health --config node.toml --live").await?;
        }
        Ok(())
    }

    async fn configure(&mut self, number: usize, settings: Settings) -> Result<()> {
        let text = self.site.localize(Node(number), &settings.to_toml());
        fs::write(self.site.file(Node(number), "node.toml"), text)?;
        self.settings.insert(number, settings);
        self.site.run_on(Node(number), "oncekey config check node.toml").await.map(drop)
    }

    async fn restart_with(&mut self, number: usize, changes: &str) -> Result<()> {
        let mut settings = self.settings[&number].clone();
        settings.apply(changes, 0)?;
        self.configure(number, settings).await?;
        self.site.stop(Node(number)).await?;
        self.site.start(Node(number), "oncekey serve --config node.toml")?;
        self.site.probe(Node(number), "oncekey health --config node.toml --live").await.map(drop)
    }

    fn copy_to_all_nodes(&self, files: &[String]) -> Result<()> {
        self.settings.keys().try_for_each(|number| self.site.copy(files, Node(*number)))
    }

    async fn wait_healthy(&mut self) -> Result<()> {
        let domain = if self.variants.contains(&REGIONS) { "region" } else { "zone" };
        self.site.wait_for(STATUS, &format!("survives the loss of any one {domain}")).await?;
        self.site.wait_for(STATUS, "all is well").await.map(drop)
    }

    /// Runs a command of `oncekey device` for `user`, with what the pages give to an application.
    async fn device(&self, user: &str, command: &str) -> Result<String> {
        let token = self.site.token(user);
        let policy = if self.has_log { "ONCEKEY_TLOG_POLICY=policy" } else { "" };
        let script = format!(
            "export ONCEKEY_ENDPOINTS=https://keys.example.org:8080 ONCEKEY_CA=ca.pem {policy}
             export ONCEKEY_OPERATOR_KEY=\"$(cat operator.pub)\"
             export ONCEKEY_HOME={user} ONCEKEY_PASSPHRASE=secret ONCEKEY_TOKEN={token}
             oncekey device {command}"
        );
        self.site.run_on(Operator, &script).await
    }

    /// With this preset, a device starts a session only with a one-time prekey from a quorum, and
    /// with a cosigned proof if it has the policy of a log.
    async fn register(&self, user: &str) -> Result<()> {
        self.device(user, &format!("new --user {user} --preset security-first")).await?;
        self.device(user, "sync").await.map(drop)
    }

    /// Checks that the new user `sender` can register, fetch Bob's keys and write to him.
    async fn check_first_contact(&self, sender: &str) -> Result<()> {
        self.register(sender).await?;
        if self.has_log {
            self.wait_published("bob").await?;
            self.wait_published(sender).await?;
        }

        self.device(sender, "send bob hello").await?;
        let inbox = self.device("bob", "inbox").await?;
        ensure!(inbox.contains("hello"), "{inbox}");
        Ok(())
    }

    /// Waits until the cluster proves the device list of `user` with a cosigned log.
    async fn wait_published(&self, user: &str) -> Result<()> {
        let tls = Tls::from_pem(&fs::read(self.site.file(Operator, "ca.pem"))?)?;
        let token: Token = self.site.token(user).parse()?;
        let http = Http::default().with_connector(Connector::with_tls(tls));
        let http = http.authorized(Some(token.bearer()?));
        let url = format!("https://keys.example.org:8080{}", path::user(&user.parse()?));
        let url = self.site.localize(Operator, &url);

        // The nodes publish every ten seconds, and a busy machine may need several rounds.
        wait::until(2 * LIMIT, &format!("{user} in the log"), async || {
            let reply = http.request(hyper::Method::GET, &url).await?;
            let proof = reply.parse::<User>().ok().and_then(|user| user.tlog);
            Ok(Seen::when(proof.is_some_and(|proof| proof.list().is_some()), || reply.text()))
        })
        .await
    }

    async fn add_log(&mut self) -> Result<()> {
        let mut steps = Steps::numbered("transparency-log.md")?;
        self.site.run(&steps.block()?).await?;

        self.site.copy(&steps.files()?, Witness)?;
        self.site.start(Witness, &steps.block()?)?;
        let key = self.site.probe(Witness, "grep '^witness.example.net+' log").await?;
        let lines = self.site.localize(Operator, &steps.block()?).replace("KEY", key.trim());
        let policy = self.site.file(Operator, "policy");
        fs::write(&policy, fs::read_to_string(&policy)? + &lines)?;

        self.copy_to_all_nodes(&steps.files()?)?;
        let section = steps.block()?;
        for number in 1..=3 {
            self.restart_with(number, &section).await?;
            self.site.probe(Node(number), "oncekey health --config node.toml").await?;
        }
        self.wait_published("bob").await?;
        self.wait_healthy().await?;

        // Bob's application gets the update that has the policy.
        let file = self.site.file(Operator, "bob/device.json");
        let mut device: Value = serde_json::from_slice(&fs::read(&file)?)?;
        device["settings"]["tlog_policy"] = json!(policy);
        fs::write(file, device.to_string())?;
        self.has_log = true;
        steps.finish()
    }

    /// Follows the procedure for a cluster of which the `survivors` still have their disks.
    async fn rebuild(&mut self, survivors: &[usize]) -> Result<()> {
        let mut steps = Steps::of_procedure(LOST_QUORUM)?;
        self.start_nodes(&mut steps, &[4, 5, 6]).await?;

        self.site.run(&steps.block()?).await?;

        let mut back_up = steps.block()?;
        if survivors.len() > 1 {
            back_up = back_up.replace("--without-quorum", "");
        }
        self.site.run(&back_up).await?;
        for &number in survivors {
            self.site.stop(Node(number)).await?;
        }

        let restore = steps.block()?.replace("oncekey restore", "oncekey restore --yes");
        self.site.run(&restore).await?;
        steps.finish()
    }

    async fn lose_quorum_and_rebuild(&mut self) -> Result<()> {
        self.site.destroy(Node(1))?;
        self.site.destroy(Node(2))?;
        self.site.wait_for(STATUS, "#quorum-lost").await?;

        self.rebuild(&[3]).await?;

        // Bob registered after the last ordinary backup, so only the surviving disk had him.
        self.site.wait_for("oncekey user show bob", "pool_empty").await?;
        self.device("bob", "sync").await?;
        self.wait_healthy().await
    }
}

#[test]
fn the_production_page_has_six_commands_and_two_for_backups() -> Result<()> {
    let text = page::read("production.md")?;
    let scripts = page::enclosed(&text, "```").filter_map(|block| block.strip_prefix("sh\n"));
    let commands = scripts.flat_map(str::lines).filter(|line| !line.starts_with("export "));
    assert_eq!(commands.count(), 8);
    Ok(())
}

#[test]
fn every_procedure_that_has_commands_has_a_test() -> Result<()> {
    let mut tested =
        [LOST_NODE, LOST_REGION, LOST_QUORUM, LEAKED_OPERATOR_CERTIFICATE, LEAKED_NODE_KEY];
    tested.sort_unstable();
    assert_eq!(Vec::from_iter(page::procedures()?.into_keys()), tested);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_is_replaced_under_its_host_name() -> Result<()> {
    let mut cluster = Production::set_up(&[APPS]).await?;
    cluster.site.destroy(Node(3))?;
    cluster.site.wait_for(STATUS, "#node-down").await?;

    let mut steps = Steps::of_procedure(LOST_NODE)?;
    cluster.start_nodes(&mut steps, &[3]).await?;
    cluster.site.wait_for(STATUS, "joining").await?;
    cluster.site.run(&steps.block()?).await?;
    steps.finish()?;
    cluster.wait_healthy().await?;

    // From here on, every quorum needs the new node.
    cluster.site.destroy(Node(1))?;
    cluster.check_first_contact("alice").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_region_is_survived_and_replaced() -> Result<()> {
    for voting_regions in ["--all", "us eu asia"] {
        let mut cluster = Production::set_up(&[REGIONS, APPS]).await?;
        cluster.site.run(&format!("oncekey cluster regions {voting_regions}")).await?;
        cluster.site.destroy(Node(1))?;
        cluster.check_first_contact("alice").await?;
        let backup = cluster.site.run("oncekey backup --to backups").await?;
        ensure!(backup.contains("2 users with 2 devices"), "{backup}");

        let mut steps = Steps::of_procedure(LOST_REGION)?;
        cluster.start_nodes(&mut steps, &[4]).await?;
        cluster.site.wait_for(STATUS, "joining").await?;
        cluster.site.run(&steps.block()?).await?;
        let set_regions = steps.block()?;
        if voting_regions != "--all" {
            cluster.site.run(&set_regions).await?;
        }
        steps.finish()?;
        cluster.wait_healthy().await?;

        cluster.site.destroy(Node(2))?;
        cluster.check_first_contact("carol").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_a_quorum_is_rebuilt_from_its_last_disk() -> Result<()> {
    let mut cluster = Production::set_up(&[APPS]).await?;
    cluster.lose_quorum_and_rebuild().await?;
    cluster.check_first_contact("alice").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rebuild_under_load_loses_no_acknowledged_write() -> Result<()> {
    let mut cluster = Production::set_up(&[]).await?;
    let old = Backend::new(&cluster.site, &[1, 2, 3])?;
    let new = Backend::new(&cluster.site, &[4, 5, 6])?;

    let mut acknowledged = Vec::new();
    tokio::select! {
        rebuilt = cluster.rebuild(&[1, 2, 3]) => rebuilt?,
        never = old.write_for_ever(&mut acknowledged) => match never {},
    }
    cluster.wait_healthy().await?;
    new.check(&acknowledged).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_key_changes_without_a_restart_and_the_audit_log_names_it() -> Result<()> {
    let mut cluster = Production::set_up(&[]).await?;
    let old = Backend::new(&cluster.site, &[1])?;
    old.publish("mia").await?;

    let printed = cluster.site.run("oncekey token backend > backend.key").await?;
    let new = Backend::new(&cluster.site, &[1])?;
    let hashes = printed.lines().find(|line| line.starts_with("backend_keys = "));
    let hashes = hashes.context("no hash was printed")?;
    let mut settings = cluster.settings[&1].clone();
    settings.apply(&format!("[auth]\n{hashes}"), 0)?;
    cluster.configure(1, settings).await?;
    cluster.site.reload(Node(1))?;

    wait::until(LIMIT, "the new key", async || Ok(new.erase("mia").await.into())).await?;
    let refusal = old.publish("mia").await.err().context("the old key still works")?;
    ensure!(refusal.to_string().starts_with("401"), "{refusal}");

    let name = &page::enclosed(hashes, "\"").next().context("the line has no hash")?[..8];
    let metrics = new.metrics().await?;
    ensure!(metrics.contains(&format!("oncekey_backend_requests_total{{key=\"{name}\"}} 1")));

    let erasure = cluster.site.probe(Node(1), "grep 'audit.*erase' log").await?;
    ensure!(erasure.contains(name) && !erasure.contains("mia"), "{erasure}");

    let mut settings = cluster.settings[&1].clone();
    settings.apply(&format!("[auth]\n{}", hashes.replace("\"]", ":write\"]")), 0)?;
    cluster.configure(1, settings).await?;
    cluster.site.reload(Node(1))?;
    wait::until(LIMIT, "the key's new rights", async || {
        let refusal = new.erase("nobody").await.err();
        Ok(refusal
            .filter(|refusal| refusal.to_string().starts_with("403"))
            .context("erased")
            .into())
    })
    .await?;
    let refusal = cluster.site.probe(Node(1), "grep 'audit.*lacks.*erase' log").await?;
    ensure!(refusal.contains(name), "{refusal}");
    new.publish("noah").await?;

    cluster.site.probe(Node(1), "grep 'audit.*init.*CN=operator' log").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn a_log_that_is_added_later_has_the_earlier_users_and_survives_a_rebuild() -> Result<()> {
    let mut cluster = Production::set_up(&[APPS]).await?;
    cluster.add_log().await?;
    cluster.check_first_contact("alice").await?;

    cluster.lose_quorum_and_rebuild().await?;
    cluster.check_first_contact("carol").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaked_certificates_are_revoked_without_a_restart() -> Result<()> {
    let mut cluster = Production::set_up(&[APPS]).await?;
    cluster.site.run("cp operator.pem stolen.pem").await?;

    let mut steps = Steps::of_procedure(LEAKED_OPERATOR_CERTIFICATE)?;
    cluster.site.run(&steps.block()?).await?;
    cluster.copy_to_all_nodes(&steps.files()?)?;
    steps.finish()?;

    let mut steps = Steps::of_procedure(LEAKED_NODE_KEY)?;
    cluster.site.run(&steps.block()?).await?;
    cluster.copy_to_all_nodes(&steps.files()?)?;
    cluster.site.wait_for(STATUS, "#node-down").await?;
    cluster.site.copy(&steps.files()?, Node(3))?;
    steps.finish()?;
    cluster.wait_healthy().await?;

    for number in 1..=3 {
        let admin = format!("https://node-{number}.example.org:9080");
        let attack = format!("{STATUS} --certificate stolen.pem --admin {admin}");
        cluster.site.wait_for(&attack, "revoked").await?;
    }
    cluster.check_first_contact("alice").await
}
