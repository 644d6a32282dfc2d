//! Checks that a folder imports only those below it, and that no modules import each other in a
//! circle.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

/// From bottom to top.
const FOLDERS: [&str; 7] =
    ["environment", "cluster", "transport", "replication", "group", "membership", "node"];

/// The paths that `source` imports from this crate.
fn imports(source: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for tree in source.split("use crate::").skip(1).filter_map(|rest| rest.split(';').next()) {
        let mut prefixes = vec![String::new()];
        for part in tree.split_inclusive(['{', ',', '}']) {
            let name = part.trim_matches(|c: char| c.is_whitespace() || "{,}".contains(c));
            let path = format!("{}{name}", prefixes.last().unwrap());
            if part.ends_with('{') {
                prefixes.push(path);
            } else if !name.is_empty() {
                paths.push(path);
            }
            if part.ends_with('}') {
                prefixes.pop();
            }
        }
    }
    paths
}

#[test]
fn modules_import_only_what_is_below_them() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut modules = BTreeMap::new();
    for folder in FOLDERS {
        for file in fs::read_dir(source.join(folder)).unwrap() {
            let path = file.unwrap().path();
            // Folders hold only tests.
            if path.is_dir() {
                continue;
            }
            let name = path.file_stem().unwrap().to_str().unwrap();
            let text = fs::read_to_string(&path).unwrap();
            modules.insert(format!("{folder}::{name}"), imports(&text));
        }
    }
    let place = |module: &str| FOLDERS.iter().position(|folder| module.starts_with(folder));
    let mut left = BTreeMap::<_, BTreeSet<_>>::new();
    for (module, paths) in &modules {
        for path in paths {
            assert!(place(path) <= place(module), "{module} imports {path}, which is above it");
            let mut names = path.splitn(3, "::");
            let (folder, name) = (names.next().unwrap(), names.next().unwrap_or_default());
            let module_of = [name, "mod"].map(|name| format!("{folder}::{name}"));
            let imported = module_of.into_iter().find(|name| modules.contains_key(name)).unwrap();
            left.entry(module).or_default().insert(imported);
        }
    }
    while let Some(module) =
        left.iter().find(|(_, imports)| !imports.iter().any(|name| left.contains_key(name)))
    {
        let module = *module.0;
        left.remove(module);
    }
    assert!(left.is_empty(), "these modules import each other in a circle: {left:#?}");
}
