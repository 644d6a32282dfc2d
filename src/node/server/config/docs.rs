//! Generates `docs/reference/settings.md` from the declarations of the settings.

use super::{schema::Key, settings::Settings};

const INTRODUCTION: &str = "\
<!-- Generated from src/node/server/config/settings.rs, which says how to regenerate it. -->

# Settings

A node reads its settings from a TOML file (`oncekey serve --config node.toml`) and from environment variables, which
override the file: `ONCEKEY_NODE_ID` sets `node.id`, the key `id` in the section `[node]`. `oncekey config` prints a file
with every key, and `oncekey config check node.toml` lists all errors in yours without starting a node.

## The ten that you set

A [production cluster](../operate/production.md) needs these ten things. The defaults of all other settings suit most clusters.

| what | set it with |
|---|---|
| The ID of the node | [`node.id`](#node) |
| Where it keeps its data | [`node.data_dir`](#node) |
| Where it runs | [`node.region`](#node) |
| The addresses on which it listens | [`listen.public`, `listen.peer` and `listen.admin`](#listen) |
| The addresses at which others reach it | [`advertise.public` and `advertise.peer`](#advertise) |
| The other nodes | [`cluster.join`](#cluster) |
| Its certificate | [`tls.certificate` and `tls.key`](#tls) |
| The CA of the cluster | [`tls.ca` and `tls.crl`](#tls) |
| Who may call it | [`auth.backend_keys`](#auth) for your backend, or [`auth.issuer` and `auth.audience`](#auth) for apps |
| The host name that apps use | [`auth.allowed_hosts`](#auth) |
";

/// Joins the lines of a doc comment, and escapes what Markdown would take for HTML or for the end
/// of a cell.
fn markdown(help: &[&str]) -> String {
    let comment = help.concat();
    let mut parts: Vec<_> = comment.trim().split('`').map(str::to_owned).collect();

    // The parts alternate between prose and code spans. Markdown takes code spans literally, so
    // escape only the prose.
    for prose in parts.iter_mut().step_by(2) {
        *prose = prose.replace('<', "&lt;").replace('*', "\\*");
    }
    parts.join("`").replace('|', "\\|")
}

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for section in Settings::sections() {
        page += &format!("\n## `[{}]`\n\n", section.name);
        if !section.help.is_empty() {
            page += &format!("{}\n\n", markdown(section.help));
        }

        page += "| key | default | meaning |\n|---|---|---|\n";
        for Key { path, help, default, .. } in &section.keys {
            let default = default.as_ref().map(|value| format!("`{value}` ")).unwrap_or_default();
            page += &format!("| `{path}` | {default}| {} |\n", markdown(help));
        }
    }
    page
}

/// Regenerate the page with `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.
#[test]
fn the_page_of_settings_is_current() {
    expect_test::expect_file!["../../../../docs/reference/settings.md"].assert_eq(&page());
}
