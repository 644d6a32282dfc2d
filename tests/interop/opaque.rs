//! The package X3DH and vodozemac make whole handshakes with keys in the format opaque, as
//! `docs/backend/opaque.md` describes. `clients/opaque.py` is their backend, and has the assertions.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use oncekey_harness::Cluster;
use tokio::{process::Command, time::timeout};

use crate::support::{LIMIT, file};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Python packages X3DH and vodozemac"]
async fn other_x3dh_libraries_make_handshakes_with_opaque_keys() -> Result<()> {
    let cluster = oncekey_harness::builder().authenticated().start().await?;
    run(&file(""), &cluster).await?;
    cluster.finish().await
}

/// Runs the guide and the script of `repository`.
pub(crate) async fn run(repository: &Path, cluster: &Cluster) -> Result<()> {
    let python = file("target/venv/bin/python");
    ensure!(python.is_file(), "there is no Python in target/venv; run `cargo xtask setup-all`");
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("guide.py"), code_of_the_guide(repository)?)?;

    let mut script = Command::new(python);
    script.arg(repository.join("tests/interop/clients/opaque.py")).kill_on_drop(true);
    script.env("PYTHONPATH", folder.path()).env("ONCEKEY_ENDPOINTS", cluster.endpoints().join(","));
    script.env("ONCEKEY_BACKEND_KEY", cluster.backend_key().context("a backend key")?);
    let output = timeout(LIMIT, script.output()).await.context("the script hangs")??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn code_of_the_guide(repository: &Path) -> Result<String> {
    let text = fs::read_to_string(repository.join("docs/backend/opaque.md"))?;
    let blocks = text.split("```python\n").skip(1).filter_map(|rest| rest.split("```").next());
    Ok(blocks.collect())
}
