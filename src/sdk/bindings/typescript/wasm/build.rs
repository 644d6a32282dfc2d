//! Generates the code that `glue.rs` includes, and sets the size of the stack.

use std::{env, error::Error, fs, path::Path};

use oncekey_typescript_codegen::{FACADE, glue, parse_facade};

/// Without optimisation, the messenger's futures overflow the default of 1 MiB.
const STACK_BYTES: usize = 4 * 1024 * 1024;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rustc-link-arg-cdylib=-zstack-size={STACK_BYTES}");
    println!("cargo::rerun-if-changed={FACADE}");
    fs::write(Path::new(&env::var("OUT_DIR")?).join("glue.rs"), glue(&parse_facade()?))?;
    Ok(())
}
