//! Transparency logs stay consistent while leaders are killed: a witness that checks every entry never has to refuse.
//! Afterwards the logs prove the device list of every user.

use anyhow::{Result, ensure};
use oncekey_client::{Client, Config, NewDevice, SqliteKeyStore};
use oncekey_local::wait::{self, Seen};

use crate::support::{LIMIT, nodes, small};

const ROUNDS: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transparency_logs_stay_consistent_while_leaders_are_killed() -> Result<()> {
    let mut cluster =
        small().shards(2).witnessed(None).set("tlog.publish_every_ms", 20).start().await?;
    let device = |name: &str| -> Result<_> {
        let device = NewDevice::new(name.parse()?, 1).with_new_account();
        let nodes = nodes(&cluster, &cluster.endpoints(), name)?;
        let config = Config { tlog_policy: cluster.tlog_policy()?, ..Config::default() };
        Ok(Client::create(SqliteKeyStore::in_memory()?, nodes, device)?.with_config(config))
    };
    let auditor = device("auditor")?;
    let names = |round| (0..4).map(move |number| format!("user-{round}-{number}"));
    let devices: Vec<Vec<_>> = (0..ROUNDS)
        .map(|round| names(round).map(|name| device(&name)).collect())
        .collect::<Result<_>>()?;
    for round in &devices {
        for device in round {
            device.publish(1).await?;
        }
        let leader = cluster.leader_of(round[0].user()).await?;
        cluster.kill(leader)?;
        cluster.restart(leader).await?;
    }
    for user in devices.iter().flatten().map(Client::user) {
        wait::until(LIMIT, &format!("{user} in the log"), async || {
            let fetched = auditor.fetch(user, &Default::default()).await?;
            Ok(Seen::when(fetched.unconfirmed_since.is_none(), || "unconfirmed".to_owned()))
        })
        .await?;
    }
    let questions = auditor.pending_trust_changes()?;
    ensure!(questions.is_empty(), "the logs contradict the servers: {questions:?}");
    let refusals = cluster.witness_refusals()?;
    ensure!(refusals.is_empty(), "the witness refused:\n{refusals}");
    cluster.finish().await
}
