//! Every node is restarted in turn with another program, under load.

use std::{env, fs, path::Path};

use anyhow::{Context, Result, ensure};
use oncekey_harness::Cluster;
use oncekey_local::binary;

use crate::{rolling::roll, support::small};

/// The nodes start with the program that `ONCEKEY_EARLIER` names, which must have a version of the peer protocol
/// in common with this one. `cargo xtask ignored` names a build of this version with other features.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier program in ONCEKEY_EARLIER"]
async fn every_node_can_be_upgraded_under_load() -> Result<()> {
    let earlier = env::var_os("ONCEKEY_EARLIER")
        .context("name an earlier program in ONCEKEY_EARLIER, or run `cargo xtask ignored`")?;
    let earlier = fs::canonicalize(&earlier).with_context(|| format!("no program {earlier:?}"))?;
    let later = fs::canonicalize(binary::find()?)?;
    ensure!(fs::read(&earlier)? != fs::read(&later)?, "ONCEKEY_EARLIER names the same program");
    let folder = tempfile::tempdir()?;
    let program = folder.path().join("oncekey");
    install(&earlier, &program)?;
    let cluster = small().program(&program).start().await?;
    install(&later, &program)?;
    all_run(&cluster, &earlier)?;
    let cluster = roll(cluster, async |cluster, node| cluster.stop(node).await).await?;
    all_run(&cluster, &later)?;
    cluster.finish().await
}

/// Asks the kernel whether every node runs `program`.
fn all_run(cluster: &Cluster, program: &Path) -> Result<()> {
    for node in cluster.nodes() {
        let process = cluster.process_id(node).context("a node does not run")?;
        let running = fs::read_link(format!("/proc/{process}/exe"))?;
        ensure!(running == program, "node {node} runs {running:?} instead of {program:?}");
    }
    Ok(())
}

/// Makes `path` a link to `program`, in one step.
fn install(program: &Path, path: &Path) -> Result<()> {
    let draft = path.with_extension("new");
    std::os::unix::fs::symlink(program, &draft)?;
    Ok(fs::rename(draft, path)?)
}
