//! The wheel. It calls the library through `ctypes`, so it does not depend on the version of Python.

use std::{
    env::consts::ARCH,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{
    Profile, VERSION,
    native::{Draft, source},
};
use crate::shell::{Run as _, command, require};

pub(crate) fn build(profile: Profile, into: &Path) -> Result<PathBuf> {
    require(&["wheel"])?;
    let draft = Draft::new(profile)?;
    draft.add_library("oncekey")?;
    draft.add_generated("oncekey/__init__.py", "oncekey.py")?;
    draft.add("oncekey/py.typed", "")?;

    // With this tag, pip refuses the wheel where the C library is older than here (PEP 600).
    let glibc = command("getconf GNU_LIBC_VERSION").read()?.replace("glibc ", "").replace('.', "_");
    let tag = format!("py3-none-manylinux_{glibc}_{ARCH}");
    let info = format!("oncekey-{VERSION}.dist-info");
    let metadata = [source("python/METADATA")?, source("python/README.md")?].join("\n");
    let wheel =
        format!("Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: {tag}\n");
    draft.add(&format!("{info}/METADATA"), &metadata)?;
    draft.add(&format!("{info}/WHEEL"), &wheel)?;
    draft.add_licenses(&format!("{info}/licenses"), into)?;
    command("wheel pack --dest-dir").arg(into).arg(&draft.folder).run()?;
    Ok(into.join(format!("oncekey-{VERSION}-{tag}.whl")))
}
