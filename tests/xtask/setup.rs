//! The task `setup`, which installs what the other tasks need.
//!
//! Debian's packages go into the system, rustup's targets into the toolchain, and the advisory database into cargo's
//! home. The compiler of TypeScript goes into `src/prekeys_js/node_modules`, and everything else into `target`.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};

use crate::{
    no_std::{self, CONDA_RUST, MICROCONTROLLER, WASM},
    not_run::NotRun,
    packages::kotlin,
    shell::{KOTLIN, Run as _, VENV, command, is_installed, is_root, root},
};

/// This file exists if the last `setup` has downloaded the advisory database.
pub(crate) const ADVISORIES_FETCHED: &str = "target/advisories-fetched";

/// The programs that tests and tasks run, each with its Debian package.
const PROGRAMS: &[(&str, &str)] = &[
    ("chromium", "chromium"),
    ("chromedriver", "chromium-driver"),
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
    ("nginx", "nginx"),
    ("haproxy", "haproxy"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("xfs_io", "xfsprogs"),
    ("mount", "mount"),
    // Chaos moves clocks with its library.
    ("faketime", "faketime"),
    ("setsid", "util-linux"),
    ("setpriv", "util-linux"),
    ("lsof", "lsof"),
    ("openssl", "openssl"),
    ("curl", "curl"),
    ("jq", "jq"),
    // Debian keeps the server's own programs out of the path.
    ("pg_ctlcluster", "postgresql"),
    ("psql", "postgresql"),
    ("node", "nodejs"),
    ("npm", "npm"),
    // These two build SQLite for WebAssembly.
    ("clang", "clang"),
    ("llvm-ar", "llvm"),
    ("jar", "default-jdk-headless"),
    ("python3", "python3-venv"),
];

/// The version of Rust that is taken from conda-forge. Libraries work only with the compiler of their own version.
const CONDA_RUST_VERSION: &str = "1.93.1";

pub(crate) fn run() -> Result<NotRun> {
    debian_packages()?;
    npm_packages()?;
    python_packages()?;
    webassembly()?;
    kotlin_compiler()?;
    servers()?;
    // Each of these two has only one source, which a machine behind a package mirror does not reach.
    let mut not_run = Vec::new();
    if no_std::libraries_of(Path::new("rustc"), MICROCONTROLLER).is_none()
        && command("rustup target add").arg(MICROCONTROLLER).run().is_err()
    {
        not_run.push(format!("rustup cannot add {MICROCONTROLLER}"));
    }
    let fetched = root().join(ADVISORIES_FETCHED);
    if command("cargo deny fetch db").run().is_ok() {
        fs::write(fetched, "")?;
    } else {
        // An old database would hide new advisories.
        if fetched.exists() {
            fs::remove_file(fetched)?;
        }
        not_run.push("the advisory database cannot be downloaded".to_owned());
    }
    Ok(not_run)
}

fn debian_packages() -> Result<()> {
    let missing = PROGRAMS.iter().filter(|(program, _)| !is_installed(program));
    let mut packages: Vec<_> = missing.map(|(_, package)| *package).collect();
    packages.extend((!kotlin::jna().exists()).then_some("libjna-java"));
    packages.dedup();
    if packages.is_empty() {
        return Ok(());
    }
    ensure!(
        is_installed("apt-get") && is_root()?,
        "only root can install Debian's packages, with apt-get; install these or their equivalents, \
         and run `cargo xtask setup` again: {}",
        packages.join(" ")
    );
    // A source that does not answer need not be one that has these packages. If it is, the installation fails.
    let _ = command("apt-get update -qq").run();
    command("apt-get install -y -qq --no-install-recommends")
        .args(packages)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .run()
}

/// Installs libsignal, a library of MLS and an OpenID provider, which tests in `tests/e2e` run, and the compiler of
/// TypeScript.
fn npm_packages() -> Result<()> {
    let (from, to) = (root().join("tests/e2e/clients"), root().join("target/clients"));
    fs::create_dir_all(&to)?;
    for file in ["package.json", "package-lock.json"] {
        fs::copy(from.join(file), to.join(file)).with_context(|| format!("cannot copy {file}"))?;
    }
    command("npm ci --no-fund --no-audit --prefix target/clients").run()?;
    command("npm ci --no-fund --no-audit --prefix src/bindings/typescript").run()?;
    command("npm ci --no-fund --no-audit --prefix src/prekeys_js").run()
}

/// Debian's is too old. The jar's POM names the same version.
fn kotlin_compiler() -> Result<()> {
    ensure!(is_installed("micromamba"), "install micromamba, which gets Kotlin from conda-forge");
    command("micromamba create --yes --quiet --channel conda-forge --no-deps --prefix")
        .arg(root().join(KOTLIN))
        .arg("kotlin=2.3.20")
        .run()
}

fn python_packages() -> Result<()> {
    if !root().join(VENV).join("bin/pip").exists() {
        command("python3 -m venv").arg(VENV).run()?;
    }
    command("pip install --quiet --disable-pip-version-check --ignore-requires-python")
        .args(["--requirement", "tests/external/requirements.txt"])
        .run()
}

/// Installs Kubernetes, Helm and a server of S3, against which `tests/e2e` tries the deployment files and backups.
fn servers() -> Result<()> {
    ensure!(
        is_installed("micromamba"),
        "install micromamba, which gets Kubernetes from conda-forge"
    );
    // They are written in Go, and need no other package.
    command("micromamba create --yes --quiet --channel conda-forge --no-deps --prefix")
        .arg(root().join("target/servers"))
        .args(["kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "etcd=3.4.16"])
        .args(["kubernetes-helm=4.2.0", "seaweedfs=4.18"])
        .run()
}

fn webassembly() -> Result<()> {
    if no_std::compiler_for_wasm().is_some() || command("rustup target add").arg(WASM).run().is_ok()
    {
        return Ok(());
    }
    ensure!(
        is_installed("micromamba"),
        "rustup cannot add {WASM}; install micromamba, which gets it from conda-forge"
    );
    let host = command("rustc --print host-tuple").read()?;
    let packages = ["rust".to_owned(), format!("rust-std-{host}"), format!("rust-std-{WASM}")];
    // The dependencies are a C compiler, which the machine has.
    command("micromamba create --yes --quiet --channel conda-forge --no-deps --prefix")
        .arg(root().join(CONDA_RUST))
        .args(packages.map(|package| format!("{package}={CONDA_RUST_VERSION}")))
        .run()
}
