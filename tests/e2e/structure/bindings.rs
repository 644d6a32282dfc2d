//! The other languages have every variant, option and method of the client. The compiler cannot check that: enums are
//! `non_exhaustive`, `http::HttpConfig` has private fields, and TypeScript's declarations are written by hand.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};

use crate::support::file;

/// Each enum, the file that declares it, and the file in `src/bindings` that must name all its variants.
const MIRRORS: &[(&str, &str, &str)] = &[
    ("Error", "client/messenger/error.rs", "facade/error.rs"),
    ("NetworkError", "client/transport/network_error.rs", "facade/error.rs"),
    ("NetworkError", "bindings/facade/error.rs", "typescript/error.ts"),
    ("Preset", "client/flows/preset.rs", "facade/options.rs"),
    ("NewDevices", "client/protocol/change.rs", "facade/settings.rs"),
    ("Reason", "client/protocol/reason.rs", "facade/reason.rs"),
    ("TrustEventKind", "client/messenger/items.rs", "facade/trust.rs"),
    ("Reason", "client/protocol/reason.rs", "typescript/types.ts"),
    ("TrustEventKind", "bindings/facade/trust.rs", "typescript/types.ts"),
    ("Content", "bindings/facade/items.rs", "typescript/types.ts"),
    ("Verification", "bindings/facade/trust.rs", "typescript/types.ts"),
    ("Received", "bindings/facade/items.rs", "typescript/types.ts"),
    ("OncekeyError", "bindings/facade/error.rs", "typescript/error.ts"),
];

#[test]
fn the_bindings_have_every_variant() -> Result<()> {
    for (name, source, mirror) in MIRRORS {
        let source = read(source)?;
        let text = read(&format!("bindings/{mirror}"))?;
        let known: BTreeSet<_> = words(&text).collect();
        let (_, body) = source.split_once(&format!("\npub enum {name} {{")).context(*name)?;
        let lines = body.lines().take_while(|line| *line != "}");
        let variants = lines.filter_map(|line| words(line.strip_prefix("    ")?).next());
        let variants: Vec<_> =
            variants.filter(|word| word.starts_with(char::is_uppercase)).collect();
        ensure!(!variants.is_empty(), "no variant of {name} was found");
        for variant in variants {
            ensure!(known.contains(variant), "src/bindings/{mirror} lacks {name}::{variant}");
        }
    }
    Ok(())
}

#[test]
fn the_bindings_have_every_option() -> Result<()> {
    let facade = read("bindings/facade/options.rs")?;
    let typescript = read("bindings/typescript/types.ts")?;
    let transport = read("client/transport/http/config.rs")?;
    let client = read("client/flows/config.rs")?;
    let mut options = names(&client, "    pub ", ':')?;
    options.extend(names(&transport, "    pub ", ':')?);
    options.extend(names(&transport, "    pub fn with_", '(')?);
    // Only tests and simulations replace the system's clock.
    options.remove("clock");
    for option in options {
        ensure!(facade.contains(&format!("self.{option}")), "the facade does not apply {option}");
        let declaration = format!("  {}?: ", camel_case(option));
        ensure!(typescript.contains(&declaration), "types.ts lacks the option {option}");
    }
    Ok(())
}

#[test]
fn the_bindings_have_every_method() -> Result<()> {
    let facade = read("bindings/facade/messenger.rs")?;
    let mut client = String::new();
    for entry in fs::read_dir(file("src/client/messenger/api"))? {
        client += &fs::read_to_string(entry?.path())?;
    }
    for method in names(&client, "    pub async fn ", '(')? {
        let is_used =
            ["fn ", "."].iter().any(|start| facade.contains(&format!("{start}{method}(")));
        ensure!(is_used, "the facade lacks Messenger::{method}");
    }
    let wasm = read("bindings/typescript/wasm/lib.rs")?;
    let typescript = read("bindings/typescript/messenger.ts")?;
    for method in names(&facade, "    pub async fn ", '(')? {
        ensure!(wasm.contains(&format!(" {method}(")), "wasm/lib.rs lacks {method}");
        let declaration = format!(" {}(", camel_case(method));
        ensure!(typescript.contains(&declaration), "messenger.ts lacks {method}");
    }
    Ok(())
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(file("src").join(path)).with_context(|| format!("cannot read src/{path}"))
}

/// The identifiers that stand between the `start` of a line and `end`.
fn names<'a>(source: &'a str, start: &str, end: char) -> Result<BTreeSet<&'a str>> {
    let declarations = source.lines().filter_map(|line| line.strip_prefix(start)?.split_once(end));
    let names: BTreeSet<_> =
        declarations.map(|(name, _)| name).filter(|name| !name.contains(' ')).collect();
    ensure!(!names.is_empty(), "no line begins with {start:?}");
    Ok(names)
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_ascii_uppercase() + &word[1..])
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric())
}
