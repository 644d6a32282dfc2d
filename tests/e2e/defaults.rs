//! What a node does for an operator who changes nothing, and whether its status tells the truth.

use std::{
    fs::{self, Permissions},
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use hyper::{Method, StatusCode};
use oncekey_admin::{backend_key::BackendKey, http::Http};
use oncekey_api::backend_key::Right;
use oncekey_api::path;
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_harness::Cluster;
use oncekey_local::{
    binary,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Bob, LIMIT, program, small};

const NODE: NodeId = NodeId(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_certificate_asks_operators_for_theirs_on_loopback_too() -> Result<()> {
    let cluster = small().nodes(1).tls().start().await?;
    let tls = Tls::from_pem(&fs::read(cluster.certs().context("no certificates")?.ca())?)?;
    let stranger = Http::default().with_connector(Connector::with_tls(tls));

    for (method, path, expected) in [
        (Method::GET, path::CLUSTER, StatusCode::FORBIDDEN),
        (Method::GET, "/v1/cluster/backup/users/4294967296", StatusCode::FORBIDDEN),
        (Method::DELETE, "/v1/users/bob", StatusCode::FORBIDDEN),
        (Method::GET, path::READYZ, StatusCode::OK),
        (Method::GET, path::METRICS, StatusCode::OK),
    ] {
        let reply = stranger.request(method, &(cluster.admin(NODE) + path)).await?;
        ensure!(reply.status == expected, "{path}: {}", reply.text());
    }
    let config = cluster.node_dir(NODE).join("node.toml");
    program::succeeds(&["health", "--config", &config.display().to_string()]).await?;
    cluster.finish().await
}

/// Fails if anyone but the owner has a right in `dir` or below it.
fn check_private(dir: &Path) -> Result<()> {
    let mode = fs::metadata(dir)?.permissions().mode();
    ensure!(mode.trailing_zeros() >= 6, "{dir:?} has the mode {mode:o}");
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.try_for_each(|entry| check_private(&entry.path()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_accounts_can_read_neither_data_nor_backups() -> Result<()> {
    let mut cluster = small().nodes(1).start().await?;
    Bob::publish(&cluster, "bob", 1, 5).await?;
    let [key, backups] = ["operator.jwk", "backups"].map(|name| cluster.dir().join(name));
    fs::create_dir(&backups)?;
    let [key, to] = [&key, &backups].map(|path| path.display().to_string());
    program::succeeds(&["backup", "key", "--out", &key]).await?;
    program::succeeds(&["backup", "--key", &key, "--to", &to, "--admin", &cluster.admin(NODE)])
        .await?;

    cluster.stop(NODE).await?;
    let data = cluster.data_dir(NODE).context("no data folder")?.to_owned();
    check_private(&data)?;
    check_private(&fs::read_dir(&backups)?.next().context("no backup")??.path())?;

    // A folder that everybody could read still opens, and is closed to them.
    let old = ["log", "state"].map(|name| data.join(name));
    old.iter().try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(0o755)))?;
    cluster.restart(NODE).await?;
    for dir in old {
        ensure!(fs::metadata(dir)?.permissions().mode() & 0o777 == 0o750);
    }
    cluster.finish().await
}

#[tokio::test]
async fn a_node_survives_sighup_while_it_reads_its_settings() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pipe = dir.path().join("node.toml");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU)?;
    let mut node = Command::new(binary::find()?);
    let mut node = node.args(["serve", "--config"]).arg(&pipe).stderr(Stdio::null()).spawn()?;

    // Opening a pipe waits for its reader.
    let mut settings = fs::File::create(&pipe)?;
    kill_process(Pid::from_child(&node), Signal::HUP)?;
    settings.write_all(b"colour = 3")?;
    drop(settings);
    let status = node.wait()?;
    ensure!(status.code() == Some(2), "it has not read the settings: {status}");
    Ok(())
}

fn edit_settings(cluster: &Cluster, node: NodeId, from: &str, to: &str) -> Result<()> {
    let file = cluster.node_dir(node).join("node.toml");
    let text = fs::read_to_string(&file)?;
    ensure!(text.contains(from), "no {from} in {text}");
    Ok(fs::write(file, text.replace(from, to))?)
}

/// Waits until the alarms contain `words`, or until there are none.
async fn until_alarms(cluster: &Cluster, words: Option<&str>) -> Result<()> {
    wait::until(LIMIT, words.unwrap_or("no alarm"), async || {
        let alarms = cluster.status(NODE).await?.alarms;
        let text = format!("{alarms:?}");
        Ok(Seen::when(words.map_or(alarms.is_empty(), |words| text.contains(words)), || text))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_names_a_node_that_has_missed_a_reload() -> Result<()> {
    let builder = small().tls().authenticated().set("tls.reload_interval_ms", 50);
    let mut cluster = builder.start().await?;
    let old = BackendKey::open_or_create(cluster.dir())?;
    let (old_hash, new_hash) = (
        old.listed(Right::DEFAULT).to_string(),
        BackendKey::generate().listed(Right::DEFAULT).to_string(),
    );
    let certs = cluster.certs().context("no certificates")?.clone();
    let [dir, thief] = ["", "server.pem"].map(|name| certs.file(name).display().to_string());
    program::succeeds(&["certs", "revoke", "--dir", &dir, &thief]).await?;

    for (nodes, differs) in [(&[1, 2][..], true), (&[3], false)] {
        for node in nodes.iter().copied().map(NodeId) {
            edit_settings(&cluster, node, &old_hash, &new_hash)?;
            fs::copy(certs.file("crl.pem"), cluster.node_dir(node).join("crl.pem"))?;
        }
        until_alarms(&cluster, differs.then_some(&format!("{old_hash} on node 3"))).await?;
        until_alarms(&cluster, differs.then_some("tls.crl must be the same")).await?;
    }
    cluster.stop(NodeId(2)).await?;
    cluster.restart(NodeId(2)).await?;
    until_alarms(&cluster, None).await?;

    // A setting that is not reloaded must not seem to be in use.
    edit_settings(&cluster, NODE, "audience = \"oncekey\"", "audience = \"other\"")?;
    until_alarms(&cluster, Some("has changed auth.audience")).await?;

    // An empty list withdraws the last key, even from a file that has another fault.
    edit_settings(&cluster, NODE, &format!("\"{new_hash}\""), "")?;
    until_alarms(&cluster, Some("not set on node 1")).await?;
    let metrics = oncekey_harness::support::metrics(&cluster, NODE).await?;
    ensure!(!metrics.contains(&new_hash[..8]), "the node still knows the key");
    cluster.finish().await
}
