//! Generates the code of Python, Kotlin and Swift from the facade's library: `oncekey-generator LIBRARY FOLDER`.
//!
//! UniFFI writes nearly all of it. Where that code would surprise the users of a language and UniFFI has no setting, this
//! program edits it. A wrapper in each language would have to repeat every method and its comment. An edit fails if its
//! text is not there, so an update of UniFFI cannot drop one unnoticed.

mod code;
mod kotlin;
mod python;
mod swift;

use std::{env, path::Path};

use anyhow::{Result, bail};
use uniffi_bindgen::{
    bindings::{GenerateOptions, TargetLanguage, generate},
    macro_metadata::extract_from_library,
};

use crate::code::Code;

fn main() -> Result<()> {
    let [_, library, folder] = &Vec::from_iter(env::args())[..] else {
        bail!("usage: oncekey-generator LIBRARY FOLDER");
    };
    generate(GenerateOptions {
        languages: vec![TargetLanguage::Python, TargetLanguage::Kotlin, TargetLanguage::Swift],
        source: library.into(),
        out_dir: folder.into(),
        config_override: Some(concat!(env!("CARGO_MANIFEST_DIR"), "/uniffi.toml").into()),
        ..GenerateOptions::default()
    })?;
    let items = extract_from_library(library.as_ref())?;
    let folder = Path::new(folder);
    Code::edit(&folder.join("oncekey.py"), |code| python::adapt(code, &items))?;
    Code::edit(&folder.join("oncekey/oncekey.kt"), kotlin::adapt)?;
    Code::edit(&folder.join("Oncekey.swift"), swift::adapt)
}
