//! What the handshake withstands when the server lies and keys leak.
//!
//! `docs/threat-model.md` lists each lie, what happens, and the test that shows it, here or in the
//! tests of `oncekey-x3dh`.

mod alone;
mod generated;
mod lies;
mod logged;
mod rows;

use super::*;
use crate::fake_server::{Lie, another_world, fetched, shown, status};

#[test]
fn the_threat_model_names_every_test_of_this_folder() {
    let document = include_str!("../../../../../docs/threat-model.md");
    let files = [
        include_str!("alone.rs"),
        include_str!("generated/mod.rs"),
        include_str!("lies.rs"),
        include_str!("logged.rs"),
        include_str!("rows.rs"),
    ];
    let tests = files.iter().flat_map(|file| file.split("#[tokio::test]").skip(1));
    let names =
        tests.filter_map(|test| test.split(['(', ' ', '\n']).find(|word| word.contains('_')));
    let missing: Vec<_> = names.filter(|name| !document.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "docs/threat-model.md does not name {missing:?}");
}
