//! The tasks that install programs: `setup` for `.ci/run`, `setup-all` for `.ci/run all`, and
//! `setup-extra` for the release and the other nightly tasks. Each includes the one before it.
//!
//! Debian's packages go into the system, rustup's targets into the toolchain, and the advisory
//! database into cargo's home. The compiler of TypeScript and ESLint go into the `node_modules` of
//! our npm packages, and everything else into `target`.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

use crate::{
    arm64,
    compiler::{CONDA_RUST, compiler_for, host, libraries_of},
    coverage, glibc,
    no_std::{MICROCONTROLLER, WASM},
    not_run::NotRun,
    packages::{LINUX_ARM64, LINUX_X86_64, kotlin},
    platforms,
    shell::{
        GO, KOTLIN, LINTERS, Run as _, SHELLCHECK, TOOLS, VENV, command, is_installed, is_root,
        root,
    },
};

/// This file exists if the last `setup-all` has downloaded the advisory database.
pub(crate) const ADVISORIES_FETCHED: &str = "target/advisories-fetched";

/// The programs that `.ci/run` needs, each with its Debian package.
const PROGRAMS: &[(&str, &str)] = &[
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
];

/// The programs that `.ci/run all` adds.
const PROGRAMS_OF_ALL: &[(&str, &str)] = &[
    ("chromium", "chromium"),
    ("chromedriver", "chromium-driver"),
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
    ("nginx", "nginx"),
    ("haproxy", "haproxy"),
    // The workers of Synapse talk through it.
    ("redis-server", "redis-server"),
    // These two build SQLite for WebAssembly.
    ("clang", "clang"),
    ("llvm-ar", "llvm"),
    ("javac", "default-jdk-headless"),
];

/// Where Debian puts the PostgreSQL driver that the example backend in Go uses.
pub(crate) const GO_POSTGRES_DRIVER: &str = "/usr/share/gocode/src/github.com/lib/pq";

const EXTRA_PROGRAMS: &[(&str, &str)] = &[("qemu-aarch64", "qemu-user"), ("readelf", "binutils")];

/// The version of Rust that is taken from conda-forge. Libraries work only with the compiler of
/// their own version.
const CONDA_RUST_VERSION: &str = "1.93.1";

pub(crate) fn run() -> Result<NotRun> {
    let mut not_run = Vec::new();
    if cfg!(target_os = "linux") {
        let mut packages = missing_packages(PROGRAMS);
        if !Path::new(GO_POSTGRES_DRIVER).exists() {
            packages.push("golang-github-lib-pq-dev");
        }
        // Debian leaves this module out of Python, and `venv` needs it.
        if command("python3 -c").arg("import ensurepip").read().is_err() {
            packages.push("python3-venv");
        }
        debian_packages(&packages)?;
    } else {
        not_run.push("Debian's packages, which need Linux".to_owned());
    }

    npm_packages()?;
    pip_install()?.args(["--requirement", "tests/xtask/requirements.txt"]).run()?;
    // Debian's Go is too old for the example backend.
    conda(GO)?.args(["--no-deps", "go=1.26.3"]).run()?;
    conda(SHELLCHECK)?.arg("shellcheck=0.11.0").run()?;
    Ok(not_run)
}

/// The task `setup-all`.
pub(crate) fn run_all() -> Result<NotRun> {
    let mut not_run = run()?;
    if cfg!(target_os = "linux") {
        let mut packages = missing_packages(PROGRAMS_OF_ALL);
        if !kotlin::jna().exists() {
            packages.push("libjna-java");
        }
        debian_packages(&packages)?;
        servers()?;
    } else {
        not_run.push("Kubernetes and S3, which need Linux".to_owned());
    }

    command("npm ci --no-fund --no-audit --prefix src/sdk/bindings/typescript").run()?;
    pip_install()?
        .args(["--ignore-requires-python", "--requirement", "tests/xtask/requirements-all.txt"])
        .run()?;

    if compiler_for(WASM).is_err() && command("rustup target add").arg(WASM).run().is_err() {
        second_compiler(&[WASM])?;
    }
    // Debian's Kotlin and Gradle are too old. The jar's POM names the same version of Kotlin.
    conda(KOTLIN)?.args(["--no-deps", "kotlin=2.3.20"]).run()?;
    conda(TOOLS)?
        .args(["--no-deps", "gradle=9.3.1", "actionlint=1.7.12", "cargo-llvm-cov=0.8.5"])
        .args(["mdbook=0.5.2", "mdbook-mermaid=0.17.0", "lychee=0.23.0"])
        .run()?;

    // Each of these two has only one source, which a machine behind a package mirror does not
    // reach.
    if libraries_of(Path::new("rustc"), MICROCONTROLLER).is_none()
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

/// The task `setup-extra`.
pub(crate) fn run_extra() -> Result<NotRun> {
    let mut not_run = run_all()?;

    let mut targets = vec![WASM, LINUX_X86_64.triple, LINUX_ARM64.triple];
    targets.extend(platforms::TARGETS);
    let has_targets = targets.iter().all(|target| compiler_for(target).is_ok());
    if !has_targets || coverage::compiler_with_llvm_tools().is_err() {
        let added = command("rustup target add").args(&targets).run();
        if added.is_err() || command("rustup component add llvm-tools").run().is_err() {
            second_compiler(&targets)?;
        }
    }
    pip_install()?
        .args(["ziglang==0.17.1", "cargo-zigbuild==0.24.1", "termtosvg-ng==1.4.1"])
        .run()?;
    if !cfg!(target_os = "linux") {
        not_run.push("qemu and its system for arm64, which need Linux".to_owned());
        return Ok(not_run);
    }
    debian_packages(&missing_packages(EXTRA_PROGRAMS))?;
    conda(arm64::SYSTEM)?
        .args(["--platform", "linux-aarch64", "python=3.10", "pip"])
        .arg(format!("sysroot_linux-aarch64={}", glibc::OLDEST))
        .env("CONDA_OVERRIDE_GLIBC", glibc::OLDEST)
        .run()?;
    Ok(not_run)
}

fn missing_packages(programs: &[(&str, &'static str)]) -> Vec<&'static str> {
    let missing = programs.iter().filter(|(program, _)| !is_installed(program));
    let mut packages: Vec<_> = missing.map(|(_, package)| *package).collect();
    packages.dedup();
    packages
}

fn debian_packages(packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }
    ensure!(
        is_installed("apt-get") && is_root()?,
        "only root can install Debian's packages, with apt-get; install these or their equivalents, \
         and run the task again: {}",
        packages.join(" ")
    );
    // A source that does not answer need not be one that has these packages. If it is, the
    // installation fails.
    let _ = command("apt-get update -qq").run();
    command("apt-get install -y -qq --no-install-recommends")
        .args(packages)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .run()
}

/// Installs libsignal, a library of MLS and an OpenID provider, which tests in `tests/interop` run,
/// the compiler of TypeScript, and ESLint.
fn npm_packages() -> Result<()> {
    // Debian 12 has Node.js 18, with which the tests would fail only at the end of `.ci/run`.
    let version = command("node --print process.versions.node").read()?;
    let numbers: Vec<u32> = version.split('.').filter_map(|part| part.parse().ok()).collect();
    // ESLint needs the minor version.
    ensure!(numbers >= vec![20, 19], "Node.js {version} is too old; install 20.19 or later");

    let (from, to) = (root().join("tests/interop/clients"), root().join("target/clients"));
    fs::create_dir_all(&to)?;
    for file in ["package.json", "package-lock.json"] {
        fs::copy(from.join(file), to.join(file)).with_context(|| format!("cannot copy {file}"))?;
    }
    command("npm ci --no-fund --no-audit --prefix target/clients").run()?;
    command("npm ci --no-fund --no-audit --prefix src/sdk/prekeys_js").run()?;
    command("npm ci --no-fund --no-audit --prefix").arg(LINTERS).run()
}

fn pip_install() -> Result<Command> {
    if !root().join(VENV).join("bin/pip").exists() {
        command("python3 -m venv").arg(VENV).run()?;
    }
    Ok(command("pip install --quiet --disable-pip-version-check"))
}

/// Installs Kubernetes, Helm and a server of S3, against which `tests/interop` tries the
/// deployment files and backups.
fn servers() -> Result<()> {
    // They are written in Go, and need no other package. Kubernetes has the oldest version that
    // the chart supports.
    conda("target/servers")?
        .arg("--no-deps")
        .args(["kubernetes-server=1.30.3", "kubernetes-client=1.30.3", "etcd=3.4.16"])
        .args(["kubernetes-helm=4.2.0", "seaweedfs=4.18"])
        .run()
}

/// Installs Rust from conda-forge, with its LLVM tools and its libraries for the `targets`.
fn second_compiler(targets: &[&str]) -> Result<()> {
    let host = host()?;
    let others = targets.iter().copied().filter(|target| *target != host);
    let libraries = others.chain([host.as_str()]);
    // The dependencies are a C compiler, which the machine has.
    conda(CONDA_RUST)?
        .args(["--no-deps", &format!("rust={CONDA_RUST_VERSION}")])
        .args(libraries.map(|target| format!("rust-std-{target}={CONDA_RUST_VERSION}")))
        .run()
}

/// The command that fills `folder` with packages from conda-forge. The caller names them.
fn conda(folder: &str) -> Result<Command> {
    ensure!(is_installed("micromamba"), "install micromamba, which gets programs from conda-forge");
    let mut create = command("micromamba create --yes --quiet --channel conda-forge --prefix");
    create.arg(root().join(folder));
    Ok(create)
}
