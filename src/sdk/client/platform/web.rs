//! WebAssembly in a worker of JavaScript.
//!
//! There is one thread, and no file system but SQLite's. Whoever loads the library must lock the
//! folder and give SQLite a durable file system before a key store is opened, as
//! `src/sdk/bindings/typescript` does.

use std::{io, path::Path};

/// SQLite's file system creates the file, and decides who may read it.
pub(crate) fn create_private(_folder: &Path, _file: &Path) -> io::Result<()> {
    Ok(())
}

/// A placeholder: the worker already holds the folder's lock for as long as it runs.
pub(crate) struct FolderLock;

impl FolderLock {
    pub(crate) fn take(_folder: &Path) -> io::Result<Option<Self>> {
        Ok(Some(Self))
    }

    pub(crate) fn is_inherited(&self) -> bool {
        false
    }
}

/// A worker cannot fork, so there is only one process.
#[derive(Clone, Copy)]
pub(crate) struct Process;

impl Process {
    pub(crate) fn current() -> Self {
        Self
    }

    pub(crate) fn is_current(self) -> bool {
        true
    }
}
