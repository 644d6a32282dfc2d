//! Synapse keeps its keys in Oncekey, as `docs/backend/synapse.md` describes.
//!
//! `clients/matrix/steps.py` runs Synapse and its clients, and has the assertions. This file does to the
//! clusters what the script asks for.

use anyhow::{Context, Result, ensure};
use oncekey_types::NodeId;
use serde_json::json;
use tokio::process::Command;

use crate::support::{file, orders, postgres::Postgres, script::Script};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Synapse, matrix-nio, PostgreSQL and Redis"]
async fn synapse_hands_out_no_key_twice_through_failures_and_rollbacks() -> Result<()> {
    let python = file("target/venv/bin/python");
    ensure!(python.is_file(), "there is no Python in target/venv; run `cargo xtask setup-all`");
    let postgres = Postgres::start().await?;

    // The guide changes no limit, so these clusters have the default ones.
    let builder = || oncekey_harness::builder().authenticated();
    let (mut cluster, with_tls) =
        tokio::try_join!(builder().shards(2).start(), builder().nodes(1).tls().start())?;
    let setting = json!({
        "plain": {
            "endpoints": cluster.endpoints(),
            "key": cluster.backend_key(),
            "admins": Vec::from_iter(cluster.nodes().into_iter().map(|node| cluster.admin(node))),
        },
        "tls": {
            "endpoints": [with_tls.endpoint(NodeId(1))],
            "key": with_tls.backend_key(),
            "ca": with_tls.certs().context("the cluster has no certificates")?.ca(),
        },
    });

    let mut command = Command::new(python);
    command.arg("-u").arg(file("tests/interop/clients/matrix/steps.py"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").envs(postgres.variables());
    let mut script = Script::spawn(command)?;

    while let Some(request) = script.next_request().await? {
        let answer = match Vec::from_iter(request.iter().map(String::as_str))[..] {
            ["setting"] => setting.to_string(),
            ref order => orders::carry_out(&mut cluster, order).await?,
        };
        script.answer(&answer).await?;
    }

    tokio::try_join!(cluster.finish(), with_tls.finish()).map(drop)
}
