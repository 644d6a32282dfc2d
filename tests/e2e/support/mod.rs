//! What the end-to-end tests share.
//!
//! The tests run real `oncekey` processes, and [`oncekey_local::binary`] builds the program first.
//! A test that fails leaves configurations, logs and data of its nodes and prints where.

pub(crate) mod chat;

use std::{fs, path::PathBuf};

use anyhow::Result;
pub(crate) use oncekey_harness::{bob::Bob, nodes, program, shim, support::*, volumes};

/// All Rust files of the repository.
pub(crate) fn rust_files() -> Result<Vec<PathBuf>> {
    let mut folders = vec![file("src"), file("cluster"), file("tests")];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    Ok(files)
}
