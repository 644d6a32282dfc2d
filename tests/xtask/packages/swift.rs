//! The Swift package. Its users compile the code, so building it needs no Swift.

use std::{
    env::consts::ARCH,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{
    Profile, VERSION,
    native::{Draft, source},
};
use crate::shell::{Run as _, command};

pub(crate) fn build(profile: Profile, into: &Path) -> Result<PathBuf> {
    let draft = Draft::new(profile)?;
    draft.add_library("Oncekey/lib")?;
    draft.add_licenses("Oncekey", into)?;
    draft.add("Oncekey/Package.swift", &source("swift/Package.swift")?)?;
    draft.add("Oncekey/README.md", &source("swift/README.md")?)?;
    draft.add("Oncekey/Sources/OncekeyFFI/module.modulemap", &source("swift/module.modulemap")?)?;
    draft.add_generated("Oncekey/Sources/OncekeyFFI/OncekeyFFI.h", "OncekeyFFI.h")?;
    draft.add_generated("Oncekey/Sources/Oncekey/Oncekey.swift", "Oncekey.swift")?;
    let archive = into.join(format!("oncekey-swift-{VERSION}-linux-{ARCH}.tar.gz"));
    command("tar -czf").arg(&archive).arg("-C").arg(&draft.folder).arg("Oncekey").run()?;
    Ok(archive)
}
