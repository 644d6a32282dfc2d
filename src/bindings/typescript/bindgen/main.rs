//! Writes the JavaScript that loads our WebAssembly: `oncekey-wasm-bindgen FILE FOLDER`.
//!
//! The program `wasm-bindgen` does the same, but must be installed in exactly the version of the crate. Here the lock file
//! sees to that.

use std::{env, error::Error};

use wasm_bindgen_cli_support::Bindgen;

fn main() -> Result<(), Box<dyn Error>> {
    let [_, file, folder] = &Vec::from_iter(env::args_os())[..] else {
        return Err("give a file of WebAssembly, and a folder for the output".into());
    };
    let mut bindgen = Bindgen::new();
    bindgen.input_path(file).out_name("oncekey").web(true)?.typescript(true);
    Ok(bindgen.remove_name_section(true).generate(folder)?)
}
