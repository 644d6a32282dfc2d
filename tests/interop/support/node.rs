//! Programs of Node.js that use our TypeScript package, as `npm pack` builds it and an application
//! installs it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::OnceCell,
    time::timeout,
};

use super::{LIMIT, file, installed};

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

/// A running script of the folder `clients`. With `ask` of `support.mjs`, it has the test do things
/// to the cluster.
pub(crate) struct Script {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _project: Project,
}

impl Script {
    pub(crate) async fn start(name: &str, guide: &str, endpoints: &[String]) -> Result<Self> {
        Self::start_from(&file(""), name, guide, endpoints).await
    }

    /// Like [`start`](Self::start), with the script as `repository` has it.
    pub(crate) async fn start_from(
        repository: &Path,
        name: &str,
        guide: &str,
        endpoints: &[String],
    ) -> Result<Self> {
        let project = Project::new(guide).await?;
        for name in [name, "support.mjs"] {
            fs::copy(
                repository.join("tests/interop/clients").join(name),
                project.path().join(name),
            )?;
        }
        let mut node = project.node(name, endpoints)?;
        let mut process = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = process.stdin.take().context("a pipe")?;
        let output = BufReader::new(process.stdout.take().context("a pipe")?).lines();
        Ok(Self { process, input, output, _project: project })
    }

    /// The arguments of the script's next `ask`, or none when it has ended well.
    #[expect(clippy::print_stdout, reason = "what a script says helps when it fails")]
    pub(crate) async fn next_request(&mut self) -> Result<Option<Vec<String>>> {
        while let Some(line) =
            timeout(LIMIT, self.output.next_line()).await.context("the script is silent")??
        {
            match line.strip_prefix("ask ") {
                Some(request) => return Ok(Some(serde_json::from_str(request)?)),
                None => println!("{line}"),
            }
        }
        let status = self.process.wait().await?;
        ensure!(status.success(), "the script ended with {status}");
        Ok(None)
    }

    pub(crate) async fn answer(&mut self, line: &str) -> Result<()> {
        Ok(self.input.write_all(format!("{line}\n").as_bytes()).await?)
    }
}
