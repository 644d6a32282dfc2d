//! Writes the JavaScript that loads our WebAssembly, and the TypeScript API:
//! `oncekey-wasm-bindgen FILE FOLDER`.
//!
//! The program `wasm-bindgen` writes the same JavaScript, but must be installed in exactly the
//! version of the crate. Here the lock file guarantees that.

use std::{env, error::Error, fs, path::Path};

use oncekey_typescript_codegen::{parse_facade, typescript};
use wasm_bindgen_cli_support::Bindgen;

fn main() -> Result<(), Box<dyn Error>> {
    let [_, file, folder] = &Vec::from_iter(env::args_os())[..] else {
        return Err("usage: oncekey-wasm-bindgen FILE.wasm FOLDER".into());
    };

    let mut bindgen = Bindgen::new();
    bindgen.input_path(file).out_name("oncekey").web(true)?.typescript(true);
    bindgen.remove_name_section(true).generate(folder)?;

    for (name, code) in typescript(&parse_facade()?)? {
        fs::write(Path::new(folder).join(name), code)?;
    }
    Ok(())
}
