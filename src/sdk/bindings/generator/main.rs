//! Generates the Python, Kotlin and Swift code from the facade's compiled library. This program
//! accepts the arguments with which maturin calls UniFFI's own `uniffi-bindgen`, so maturin can use
//! it instead.
//!
//! UniFFI writes nearly all of the code. Where the result would surprise the users of a language
//! and UniFFI has no setting for it, this program patches the generated text. The alternative, a
//! wrapper in each language, would have to repeat every method and its comment. A patch fails if
//! the text that it replaces is missing, so an update of UniFFI cannot disable a patch unnoticed.

mod code;
mod kotlin;
mod python;
mod swift;

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use uniffi_bindgen::{
    bindings::{GenerateOptions, TargetLanguage, generate},
    macro_metadata::extract_from_library,
};

use crate::code::Code;

const USAGE: &str =
    "usage: uniffi-bindgen generate --language python|kotlin|swift --out-dir FOLDER --library FILE";

fn main() -> Result<()> {
    let library = option("--library")?;
    let folder = option("--out-dir")?;
    let generate_file = |language, file: &str| -> Result<PathBuf> {
        generate(GenerateOptions {
            languages: vec![language],
            source: library.as_str().into(),
            out_dir: folder.as_str().into(),
            config_override: Some(concat!(env!("CARGO_MANIFEST_DIR"), "/uniffi.toml").into()),
            ..GenerateOptions::default()
        })?;
        Ok(Path::new(&folder).join(file))
    };

    match option("--language")?.as_str() {
        "python" => {
            let file = generate_file(TargetLanguage::Python, "oncekey.py")?;
            let items = extract_from_library(library.as_ref())?;
            Code::edit(&file, |code| python::adapt(code, &items))
        }
        "kotlin" => {
            let file = generate_file(TargetLanguage::Kotlin, "oncekey/oncekey.kt")?;
            Code::edit(&file, kotlin::adapt)
        }
        "swift" => {
            let file = generate_file(TargetLanguage::Swift, "Oncekey.swift")?;
            Code::edit(&file, swift::adapt)
        }
        language => bail!("there are no bindings for {language}; {USAGE}"),
    }
}

/// The argument that follows `name`.
fn option(name: &str) -> Result<String> {
    let value = env::args().skip_while(|argument| argument != name).nth(1);
    value.with_context(|| format!("{name} is missing; {USAGE}"))
}
