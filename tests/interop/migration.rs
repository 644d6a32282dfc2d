//! The example backend of `docs/backend` moves its users from PostgreSQL to Oncekey, and then serves
//! them without PostgreSQL.
//!
//! `clients/migration.mjs` builds and runs the backend and the apps, and checks what the apps get.
//! This file does to the servers what the script asks for.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::{file, installed, orders, postgres::Postgres, script::Script};

/// Debian's copy of the PostgreSQL driver, with which the build needs no network.
const DRIVER: &str = "/usr/share/gocode/src/github.com/lib/pq";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go, PostgreSQL, Node.js and libsignal"]
async fn a_messenger_moves_in_from_postgresql_and_loses_no_message() -> Result<()> {
    run(&file("")).await
}

/// Follows the pages of `repository`, with its example backend and its script.
pub(crate) async fn run(repository: &Path) -> Result<()> {
    ensure!(Path::new(DRIVER).is_dir(), "lib/pq is not installed; run `cargo xtask setup`");
    let go = installed("go")?;
    let mut postgres = Postgres::start().await?;
    // The guides change no limit, so this cluster has the default ones.
    let mut cluster = oncekey_harness::builder().shards(2).authenticated().start().await?;
    let setting = json!({
        "repository": repository,
        "go": go,
        "driver": DRIVER,
        "postgres": postgres.variables(),
        "backendKey": cluster.backend_key().context("the cluster has no backend key")?,
    });

    let mut script =
        Script::start_from(repository, "migration.mjs", "libsignal", &cluster.endpoints()).await?;
    while let Some(request) = script.next_request().await? {
        let mut answer = String::new();
        match Vec::from_iter(request.iter().map(String::as_str))[..] {
            ["setting"] => answer = setting.to_string(),
            ["stop PostgreSQL"] => postgres.stop().await?,
            ref order => answer = orders::carry_out(&mut cluster, order).await?,
        }
        script.answer(&answer).await?;
    }

    cluster.finish().await
}
