//! Finds the crate that a file belongs to.

use std::{fs, path::Path};

use crate::shell::root;

/// A member of the main workspace.
pub(crate) struct Member {
    pub(crate) name: String,
    manifest: String,
}

impl Member {
    /// `file` is relative to the root of the repository, and need not exist.
    pub(crate) fn containing(file: &str) -> Option<Self> {
        let read = |folder: &Path| fs::read_to_string(root().join(folder).join("Cargo.toml")).ok();
        let manifest = Path::new(file).ancestors().find_map(read)?;
        let name = manifest.lines().find_map(|line| line.strip_prefix("name = "))?;
        let member = Self { name: name.trim_matches('"').to_owned(), manifest };
        // The crate in tests/openmls is a workspace of its own.
        (!member.has_table("[workspace]")).then_some(member)
    }

    pub(crate) fn has_table(&self, header: &str) -> bool {
        self.manifest.lines().any(|line| line == header)
    }
}
