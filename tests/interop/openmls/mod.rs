//! OpenMLS makes groups of KeyPackages that a node hands out. The program is in `client`.

use anyhow::{Result, ensure};
use oncekey_types::NodeId;
use tokio::{process::Command, time::timeout};

use crate::support::{LIMIT, file, provider::Provider};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs OpenMLS, Node.js and oidc-provider"]
async fn openmls_makes_groups_of_one_time_and_last_resort_key_packages() -> Result<()> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["build", "--locked", "--manifest-path"])
        .arg(file("tests/interop/openmls/client/Cargo.toml"));
    let built = cargo.arg("--target-dir").arg(file("target/openmls")).output().await?;
    ensure!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));

    let mut provider = Provider::start().await?;
    let cluster = provider.trusted_by(oncekey_harness::builder().nodes(1)).start().await?;
    let mut program = Command::new(file("target/openmls/debug/oncekey-openmls"));
    program.arg(cluster.endpoint(NodeId(1))).kill_on_drop(true);
    for user in ["alice", "bob", "carol"] {
        program.arg(provider.user_token(user).await?);
    }
    let output = timeout(LIMIT, program.output()).await??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout)?;
    ensure!(printed.ends_with("carol reads: Hello group 4!\n"), "{printed}");
    cluster.finish().await
}
