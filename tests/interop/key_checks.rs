//! A cluster accepts the keys that libsignal and ts-mls make, and refuses those that they refuse.

use std::fs;

use anyhow::{Context, Result, ensure};
use tokio::{process::Command, time::timeout};

use crate::support::{LIMIT, file, installed, small};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js, libsignal and a library of MLS"]
async fn a_cluster_and_the_libraries_agree_on_which_keys_are_valid() -> Result<()> {
    // Node.js looks for packages beside the script.
    let script = file("target/clients/keys.mjs");
    fs::copy(file("tests/interop/clients/keys.mjs"), &script)
        .context("the npm packages are not installed; run `cargo xtask setup`")?;
    let cluster = small().start().await?;
    let mut node = Command::new(installed("node")?);
    node.arg(script).env("ONCEKEY_ENDPOINT", &cluster.endpoints()[0]).kill_on_drop(true);
    // ts-mls computes its post-quantum suites in JavaScript.
    let output = timeout(10 * LIMIT, node.output()).await.context("the script hangs")??;
    println!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.finish().await
}
