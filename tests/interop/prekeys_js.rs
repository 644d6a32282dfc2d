//! The npm package `@oncekey/prekeys` and the programs of its two guides, with libsignal and
//! ts-mls, against real nodes.
//!
//! The scripts in `clients` have the assertions. This side runs the cluster, and does what they
//! ask for.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_harness::{
    Builder, Cluster,
    backups::{OPERATOR, admins, awaiting_restore, restore},
    later_version,
};
use oncekey_types::DeviceId;
use tokio::time::timeout;

use crate::support::{LIMIT, file, node::Project, program::succeeds, script::Script, volumes};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js, libsignal and ts-mls"]
async fn the_programs_of_the_guides_print_what_the_guides_say_also_with_a_later_version()
-> Result<()> {
    let cluster = oncekey_harness::builder().nodes(1).start().await?;
    let later = [later_version::proxy(cluster.endpoints().remove(0)).await?];
    for guide in ["libsignal", "mls"] {
        let project = Project::new(guide).await?;
        fs::rename(project.path().join("guide.mjs"), project.path().join("oncekey.mjs"))?;
        let run = project.node("oncekey.mjs", &later)?.output();
        let output = timeout(LIMIT, run).await.context("the program does not end")??;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let printed = format!("```text\n{}```", String::from_utf8(output.stdout)?);
        let page = fs::read_to_string(file(&format!("docs/build/{guide}.md")))?;
        ensure!(page.contains(&printed), "the guide for {guide} does not show {printed}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and libsignal"]
async fn two_users_of_libsignal_write_to_each_other_while_a_leader_is_killed() -> Result<()> {
    play("libsignal.mjs", "libsignal", oncekey_harness::builder).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and ts-mls"]
async fn users_of_mls_make_groups_of_key_packages_while_a_leader_is_killed() -> Result<()> {
    play("mls.mjs", "mls", oncekey_harness::builder).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and libsignal"]
async fn a_device_keeps_its_keys_through_crashes_reinstalls_and_a_restore() -> Result<()> {
    // The script empties pools to see that the device has every private key. Rationing allows that
    // only for pools below the default low watermark.
    play("device.mjs", "libsignal", || {
        oncekey_harness::builder().nodes(1).set("policy.low_watermark", 1)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and libsignal"]
async fn a_device_follows_events_and_gets_past_limits_and_failing_nodes() -> Result<()> {
    play("network.mjs", "libsignal", || {
        oncekey_harness::builder().set("policy.signed_prekey_due_ms", 3000)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and libsignal"]
async fn contacts_use_access_keys_and_never_their_tokens_instead() -> Result<()> {
    play("access_keys.mjs", "libsignal", || oncekey_harness::builder().nodes(1)).await
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn the_package_gets_past_partitions_proxies_and_slow_networks() -> Result<()> {
    let mut script = Script::start("faults.mjs", "libsignal", &[]).await?;
    ensure!(script.next_request().await?.is_none(), "the script needs no cluster");
    Ok(())
}

/// A token of `user` that is enough for the `device`.
fn token(cluster: &Cluster, user: &str, device: u32) -> Result<String> {
    let claims = Claims { device: Some(DeviceId(device).into()), ..Claims::new(user) };
    Ok(cluster.issuer().context("an issuer")?.token(&claims))
}

/// Runs a script against a cluster of these `nodes`, and answers its requests.
async fn play(script: &str, guide: &str, nodes: fn() -> Builder) -> Result<()> {
    let nodes = || nodes().authenticated().set("auth.devices", "token");
    let mut cluster = nodes().start().await?;
    let folder = tempfile::tempdir()?;
    let backup = folder.path().join("backup").display().to_string();
    let mut script = Script::start(script, guide, &cluster.endpoints()).await?;
    while let Some(request) = script.next_request().await? {
        let words: Vec<_> = request.iter().map(String::as_str).collect();
        let answer = match words[..] {
            ["token", user, device] => token(&cluster, user, device.parse()?)?,
            ["erase token"] => {
                let claims = Claims { scope: "oncekey:erase".into(), ..Claims::new("accounts") };
                cluster.issuer().context("an issuer")?.token(&claims)
            }
            ["backend key"] => cluster.backend_key().context("a backend key")?.to_owned(),
            ["leader of", user] => cluster.endpoint(cluster.leader_of(&user.parse()?).await?),
            [verb @ ("kill" | "pause" | "resume"), endpoint] => {
                let node =
                    cluster.nodes().into_iter().find(|node| cluster.endpoint(*node) == endpoint);
                let node = node.context("no node has this endpoint")?;
                match verb {
                    "kill" => cluster.kill(node)?,
                    "pause" => cluster.pause(node)?,
                    _ => cluster.resume(node)?,
                }
                String::new()
            }
            ["backup"] => {
                let admin = admins(&cluster);
                succeeds(&["backup", "--admin", &admin, "--to", &backup, "--key", &OPERATOR.0])
                    .await?;
                String::new()
            }
            ["snapshot volumes"] => {
                volumes::snapshot(&mut cluster).await?;
                String::new()
            }
            ["roll back volumes"] => {
                volumes::roll_back(&mut cluster).await?;
                String::new()
            }
            ["rollback reports"] => volumes::rollback_reports(&cluster).await?.to_string(),
            ["restore"] => {
                cluster.finish().await?;
                cluster = awaiting_restore(nodes()).await?;
                succeeds(&restore(&backup, &admins(&cluster))).await?;
                cluster.wait_ready().await?;
                cluster.endpoints().join(",")
            }
            _ => bail!("the script asks for {request:?}"),
        };
        script.answer(&answer).await?;
    }
    cluster.finish().await
}
