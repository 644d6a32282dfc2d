//! The wheel, which maturin builds from `src/sdk/bindings/python/pyproject.toml`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::{Build, DEPENDENCIES, native::run_maturin};
use crate::shell::root;

pub(crate) fn build(build: Build, into: &Path) -> Result<PathBuf> {
    // A wheel that goes into a release gets the notices of others. maturin packs only what is in
    // the project's folder.
    let notices = into.join(DEPENDENCIES);
    let packed_notices = root().join("src/sdk/bindings/python/oncekey").join(DEPENDENCIES);
    if notices.exists() {
        fs::copy(notices, &packed_notices)?;
    }
    let folder = run_maturin(build);
    if packed_notices.exists() {
        fs::remove_file(packed_notices)?;
    }

    let built = fs::read_dir(folder?)?.next().context("maturin has built no wheel")??;
    let wheel = into.join(built.file_name());
    fs::copy(built.path(), &wheel)?;
    Ok(wheel)
}
