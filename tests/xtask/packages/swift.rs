//! The Swift package. Its users compile the code, so building it needs no Swift.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{
    Build, VERSION,
    native::{Draft, compile, generate},
};
use crate::shell::{Run as _, command};

pub(crate) fn build(build: Build, into: &Path) -> Result<PathBuf> {
    let library = compile(build)?;
    let generated = generate("swift", &library)?;
    let draft = Draft::new()?;
    draft.add(&format!("Oncekey/lib/{}", build.target.library("oncekey")), library)?;
    draft.add_licenses("Oncekey", into)?;
    draft.add("Oncekey/Package.swift", "swift/Package.swift")?;
    draft.add("Oncekey/README.md", "swift/README.md")?;
    draft.add("Oncekey/Sources/OncekeyFFI/module.modulemap", "swift/module.modulemap")?;
    draft.add("Oncekey/Sources/OncekeyFFI/OncekeyFFI.h", generated.join("OncekeyFFI.h"))?;
    draft.add("Oncekey/Sources/Oncekey/Oncekey.swift", generated.join("Oncekey.swift"))?;
    let archive = into.join(format!("oncekey-swift-{VERSION}-{}.tar.gz", build.target.triple));
    command("tar -czf").arg(&archive).arg("-C").arg(&draft.folder).arg("Oncekey").run()?;
    Ok(archive)
}
