//! The client for Python and the backend pages of the last release, against this program.

use anyhow::Result;
use oncekey_harness::{released, traffic::Traffic};

use crate::{
    languages::{
        conversation,
        projects::{
            self,
            Language::{Python, ReleasedPython},
        },
    },
    migration, opaque,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask compatibility`"]
async fn its_python_client_does_what_its_readme_says() -> Result<()> {
    projects::run_readme(ReleasedPython).await?;
    projects::run_checks(ReleasedPython, "checks").await
}

/// The released client's user also gets a second device, which has today's client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the projects of `cargo xtask compatibility`"]
async fn its_python_client_talks_to_todays_clients() -> Result<()> {
    let mut cluster = conversation::start_cluster().await?;
    let traffic = Traffic::of(&cluster, "traffic").await?;
    let talk = async {
        conversation::first_contact(&cluster, ("ann", ReleasedPython), ("ben", Python)).await?;
        conversation::first_contact(&cluster, ("cat", Python), ("dan", ReleasedPython)).await?;
        conversation::run_at(&mut cluster, &[ReleasedPython, Python]).await
    };
    traffic.check_during(talk).await?;
    cluster.finish().await
}

/// This scenario has its own load, and checks the keys that its apps get.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_example_backend_moves_in_from_postgresql() -> Result<()> {
    migration::run(&released::repository()?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the build of `cargo xtask last-release`"]
async fn its_guide_to_opaque_keys_makes_handshakes() -> Result<()> {
    let cluster = oncekey_harness::builder().authenticated().start().await?;
    let traffic = Traffic::of(&cluster, "traffic").await?;
    traffic.check_during(opaque::run(&released::repository()?, &cluster)).await?;
    cluster.finish().await
}
