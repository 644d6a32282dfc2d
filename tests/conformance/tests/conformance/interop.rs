//! Fresh handshakes with the Python package X3DH, in both directions.
//!
//! The vectors that the package computed once (`vectors.rs`) are tested without it.

use std::{path::Path, process::Command};

#[test]
#[ignore = "needs the Python package X3DH"]
fn both_directions_agree_with_the_package_x3dh() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(folder.join("../../target/venv/bin/python"))
        .arg(folder.join("tests/conformance/interop.py"))
        .arg(env!("CARGO_BIN_EXE_oncekey-conformance"))
        .output()
        .expect("there is no Python in target/venv; run `cargo xtask setup`");
    let said = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}\n{errors}");
    assert!(said.contains("32 handshakes started by the package and 32 by Oncekey"), "{said}");
}
