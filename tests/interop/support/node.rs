//! Programs of Node.js that use our TypeScript package, as `npm pack` builds it and an application
//! installs it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::{process::Command, sync::OnceCell};

use super::{file, installed};

/// A folder in which a program can import the package, and the libraries that `cargo xtask setup`
/// has installed.
pub(crate) struct Project(TempDir);

impl Project {
    /// The program of `docs/build/{guide}.md` is in it as `guide.mjs`.
    pub(crate) async fn new(guide: &str) -> Result<Self> {
        static PACKAGE: OnceCell<PathBuf> = OnceCell::const_new();
        let libraries = file("target/clients");
        ensure!(
            libraries.join("node_modules").is_dir(),
            "the npm packages are not installed; run `cargo xtask setup`"
        );
        let package = PACKAGE.get_or_try_init(|| pack(&libraries)).await?;
        // Node.js looks for packages in the folders above a script.
        let dir = tempfile::tempdir_in(&libraries)?;
        npm(dir.path(), &["install", "--prefix", "."], package).await?;
        fs::write(
            dir.path().join("guide.mjs"),
            code_of(&file(&format!("docs/build/{guide}.md")))?,
        )?;
        Ok(Self(dir))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// A command that runs the file `name` of this folder against these nodes.
    pub(crate) fn node(&self, name: &str, endpoints: &[String]) -> Result<Command> {
        let mut node = Command::new(installed("node")?);
        node.arg(name).current_dir(self.path()).env("ONCEKEY_ENDPOINTS", endpoints.join(","));
        node.env("FIXTURES", file("tests/e2e/fixtures")).env("VERSION", env!("CARGO_PKG_VERSION"));
        node.kill_on_drop(true);
        Ok(node)
    }
}

async fn pack(into: &Path) -> Result<PathBuf> {
    let name = npm(into, &["pack"], &file("src/sdk/prekeys_js")).await?;
    Ok(into.join(name.lines().last().context("npm pack names no file")?))
}

async fn npm(dir: &Path, arguments: &[&str], package: &Path) -> Result<String> {
    let mut npm = Command::new(installed("npm")?);
    npm.args(arguments).arg(package).args(["--offline", "--no-audit", "--no-fund"]);
    let output = npm.current_dir(dir).output().await?;
    let (text, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "npm {arguments:?} failed: {text}{errors}");
    Ok(text)
}

/// The JavaScript in a guide.
fn code_of(guide: &Path) -> Result<String> {
    let text = fs::read_to_string(guide)?;
    let blocks = text.split("```js\n").skip(1).filter_map(|rest| rest.split("```").next());
    let code: String = blocks.collect();
    ensure!(!code.is_empty(), "{} has no code", guide.display());
    Ok(code)
}
