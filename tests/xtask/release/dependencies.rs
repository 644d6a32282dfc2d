//! The list of the crates that a release contains, with the notices that their licenses demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::Path,
};

use anyhow::{Context, Result};

use crate::{
    packages::{VERSION, empty_folder},
    shell::{Run as _, command},
};

/// Each compiled part of a release, and the arguments with which cargo selects it.
const PARTS: [(&str, &str); 3] = [
    (
        "The program and the image",
        "-p oncekey-cli --features full \
         --target x86_64-unknown-linux-gnu --target aarch64-unknown-linux-gnu",
    ),
    (
        "The packages for Python, Kotlin and Swift",
        "--manifest-path src/sdk/bindings/Cargo.toml -p oncekey-facade --features uniffi \
         --target x86_64-unknown-linux-gnu --target aarch64-unknown-linux-gnu",
    ),
    (
        "The package @oncekey/messenger",
        "--manifest-path src/sdk/bindings/Cargo.toml -p oncekey-wasm --target wasm32-unknown-unknown",
    ),
];
/// How the names of files with a notice begin.
const NOTICES: [&str; 4] = ["LICENSE", "LICENCE", "COPY", "NOTICE"];
const SOURCES: &str = "The source of each crate is on crates.io, under its name and version.";
const NO_NOTICE: &str =
    "These crates are published without a license file. The lists above name their licenses.";

pub(super) fn describe(commit: &str) -> Result<String> {
    let sources = empty_folder("target/drafts/vendor")?;
    command("cargo vendor --quiet --locked --versioned-dirs --sync src/sdk/bindings/Cargo.toml")
        .arg(&sources)
        .read()?;
    let mut text = format!("# Dependencies of Oncekey {VERSION}, commit {commit}\n\n{SOURCES}\n");
    let mut crates_by_notice = BTreeMap::<String, BTreeSet<String>>::new();
    for (part, selection) in PARTS {
        writeln!(text, "\n## {part}\n")?;
        for (name, license) in licenses(selection)? {
            writeln!(text, "{name:<48} {license}")?;
            let mut notices = notices_in(&sources.join(&name))
                .with_context(|| format!("cannot read the source of {name}"))?;
            if notices.is_empty() {
                notices.push(NO_NOTICE.to_owned());
            }
            for notice in notices {
                crates_by_notice.entry(notice).or_default().insert(name.clone());
            }
        }
    }
    for (notice, crates) in crates_by_notice {
        writeln!(text, "\n## Notice of {}\n\n{notice}", Vec::from_iter(crates).join(", "))?;
    }
    fs::remove_dir_all(sources)?;
    Ok(text)
}

/// The license of each crate of others that is linked into the `selection`, by `NAME-VERSION`.
fn licenses(selection: &str) -> Result<BTreeMap<String, String>> {
    let tree = command("cargo tree --locked --edges normal,no-proc-macro --prefix none")
        .args(["--no-dedupe", "--format", "{p}|{l}"])
        .args(selection.split(' '))
        .read()?;
    let crates = tree.lines().filter(|line| !line.starts_with("oncekey-"));
    let crates = crates.filter_map(|line| line.split_once('|'));
    Ok(crates.map(|(name, license)| (name.replace(" v", "-"), license.to_owned())).collect())
}

/// It looks into all folders, because a crate may bring a C library with a license of its own, such
/// as jemalloc.
fn notices_in(folder: &Path) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let path = entry.path();
        if path.is_dir() {
            notices.extend(notices_in(&path)?);
        } else if NOTICES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            notices.push(String::from_utf8_lossy(&fs::read(path)?).trim().to_owned());
        }
    }
    Ok(notices)
}
