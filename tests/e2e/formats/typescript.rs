//! Opens the key store that the package for TypeScript has written, without building WebAssembly.
//!
//! That package wraps each file of SQLite in the format of its file system for browsers. This test
//! removes the wrapping itself, and `cargo xtask languages` opens the fixture with the package.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use oncekey_client::{Config, Messenger};

use super::{
    fixtures::{FIXTURES, released_versions, tar},
    messengers::key,
};
use crate::support::{chat::expect_inbox, file, nodes, small};

/// A wrapped file begins with its real name, padded with zeros. An unused one has no name.
const HEADER_BYTES: usize = 4096;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_store_of_every_release_for_typescript_opens() -> Result<()> {
    let cluster = small().nodes(1).start().await?;
    for version in released_versions()? {
        let (dir, user) = (tempfile::tempdir()?, format!("{version}-ben"));
        let archive = file(FIXTURES).join(&version).join("typescript.tar.gz");
        tar(dir.path(), &archive, &["--extract", "--no-same-owner"])?;
        let folder = tempfile::tempdir()?;
        unwrap_files(&dir.path().join(&user).join("1/keystore/.opaque"), folder.path())?;

        let nodes = nodes(&cluster, &cluster.endpoints(), &user)?;
        let address = format!("{user}/1").parse()?;
        let ben = Messenger::open(&folder, key(), nodes, address, Config::default()).await?;
        expect_inbox(&ben, &[&format!("{version}-ann: hello")]).await?;
    }
    cluster.finish().await
}

fn unwrap_files(from: &Path, into: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let wrapped = fs::read(entry?.path())?;
        let (header, content) = wrapped.split_at_checked(HEADER_BYTES).context("no header")?;
        let name = header.split(|byte| *byte == 0).next().unwrap_or_default();
        if !name.is_empty() {
            fs::write(into.join(str::from_utf8(name)?), content)?;
        }
    }
    Ok(())
}
