//! The facade of the bindings has every variant, option and method of the client. The compiler
//! cannot check that: enums are `non_exhaustive`, and `HttpConfig` has private fields. The code of
//! all other languages is generated from the facade.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};

use crate::support::file;

/// Each enum, the file that declares it, and the file in `src/sdk/bindings` that must name all its
/// variants.
const MIRRORS: &[(&str, &str, &str)] = &[
    ("Error", "sdk/client/messenger/error.rs", "facade/error.rs"),
    ("NetworkError", "http/network_error.rs", "facade/error.rs"),
    ("Preset", "sdk/client/flows/preset.rs", "facade/options.rs"),
    ("Reason", "sdk/trust/protocol/reason.rs", "facade/reason.rs"),
    ("TrustEventKind", "sdk/trust/events.rs", "facade/trust.rs"),
];

#[test]
fn the_bindings_have_every_variant() -> Result<()> {
    for (name, source, mirror) in MIRRORS {
        let source = read(source)?;
        let mirror_source = read(&format!("sdk/bindings/{mirror}"))?;
        let known: BTreeSet<_> = words(&mirror_source).collect();
        let (_, body) = source.split_once(&format!("\npub enum {name} {{")).context(*name)?;
        let lines = body.lines().take_while(|line| *line != "}");
        let variants = lines.filter_map(|line| words(line.strip_prefix("    ")?).next());
        let variants: Vec<_> =
            variants.filter(|word| word.starts_with(char::is_uppercase)).collect();
        ensure!(!variants.is_empty(), "no variant of {name} was found");
        for variant in variants {
            ensure!(known.contains(variant), "src/sdk/bindings/{mirror} lacks {name}::{variant}");
        }
    }
    Ok(())
}

#[test]
fn the_bindings_have_every_option() -> Result<()> {
    let facade = read("sdk/bindings/facade/options.rs")?;
    let transport = read("http/config.rs")?;
    let client = read("sdk/client/flows/config.rs")?;
    let mut options = names(&client, "    pub ", ':')?;
    options.extend(names(&transport, "    pub ", ':')?);
    options.extend(names(&transport, "    pub fn with_", '(')?);
    // Only tests and simulations replace the system's clock.
    options.remove("clock");
    for option in options {
        ensure!(facade.contains(&format!("self.{option}")), "the facade does not apply {option}");
    }
    Ok(())
}

#[test]
fn the_bindings_have_every_method() -> Result<()> {
    let facade = read("sdk/bindings/facade/messenger.rs")?;
    let mut client = String::new();
    for entry in fs::read_dir(file("src/sdk/client/messenger/api"))? {
        client += &fs::read_to_string(entry?.path())?;
    }
    for method in names(&client, "    pub async fn ", '(')? {
        let is_used =
            ["fn ", "."].iter().any(|start| facade.contains(&format!("{start}{method}(")));
        ensure!(is_used, "the facade lacks Messenger::{method}");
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

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric())
}
