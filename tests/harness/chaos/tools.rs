//! Programs of the system that the harness runs.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

/// A program that is needed, and the Debian package that has it.
const NEEDED: [(&str, &str); 9] = [
    ("setpriv", "util-linux"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
    ("umount", "mount"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("xfs_io", "xfsprogs"),
];

/// The library that moves a clock.
const FAKETIME: &str = "faketime/libfaketimeMT.so.1";

/// Runs a program; its output is for the error only.
pub(super) fn run(arguments: &[&str]) -> Result<()> {
    read(arguments).map(drop)
}

/// Runs a program, and returns its output.
pub(super) fn read(arguments: &[&str]) -> Result<String> {
    let line = arguments.join(" ");
    let [program, arguments @ ..] = arguments else { bail!("nothing to run") };
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {line}"))?;
    ensure!(
        output.status.success(),
        "{line}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// A path as an argument.
pub(super) fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))
}

/// The packages whose programs are missing.
pub(super) fn missing() -> Vec<&'static str> {
    let missing = |(program, package): (&str, &'static str)| {
        let folders = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from);
        let path = env::var_os("PATH").unwrap_or_default();
        let found =
            env::split_paths(&path).chain(folders).any(|folder| folder.join(program).is_file());
        (!found).then_some(package)
    };
    let mut needed: Vec<_> = NEEDED.into_iter().filter_map(missing).collect();
    needed.dedup();
    needed
}

/// The library that moves a clock, where Debian puts it.
pub(super) fn faketime() -> Option<PathBuf> {
    let folders = fs::read_dir("/usr/lib").ok()?;
    let mut libraries = folders.flatten().map(|folder| folder.path().join(FAKETIME));
    libraries.find(|library| library.is_file())
}
