//! The other languages know every variant of the client's enums. No compiler checks that: the enums are
//! `non_exhaustive`, and TypeScript's declarations are written by hand.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};

use crate::support::file;

/// Each enum, the file that declares it, and the file in `src/bindings` that must name all its variants.
const MIRRORS: [(&str, &str, &str); 8] = [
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
        let source = fs::read_to_string(file("src").join(source))?;
        let text = fs::read_to_string(file("src/bindings").join(mirror))?;
        let known: BTreeSet<_> = words(&text).collect();
        let (_, body) = source.split_once(&format!("\npub enum {name} {{")).context(name)?;
        let lines = body.lines().take_while(|line| *line != "}");
        let variants = lines.filter_map(|line| words(line.strip_prefix("    ")?).next());
        let variants: Vec<_> = variants.filter(|it| it.starts_with(char::is_uppercase)).collect();
        ensure!(!variants.is_empty(), "no variant of {name} was found");
        for variant in variants {
            ensure!(known.contains(variant), "src/bindings/{mirror} lacks {name}::{variant}");
        }
    }
    Ok(())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric())
}
