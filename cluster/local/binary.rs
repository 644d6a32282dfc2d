//! Finds the program that the nodes run.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// Names the program, before any guess.
pub const VARIABLE: &str = "ONCEKEY_BIN";

/// The `oncekey` program: the one that `ONCEKEY_BIN` names, or this very program if it is
/// `oncekey`, or the one that cargo put next to the running test.
pub fn find() -> Result<PathBuf> {
    let path = match env::var_os(VARIABLE) {
        Some(path) => PathBuf::from(path),
        None => beside(&env::current_exe().context("the running program has no path")?, "oncekey"),
    };
    ensure!(
        path.is_file(),
        "there is no program at {}; build it with `cargo build -p oncekey-cli` or name it in {VARIABLE}",
        path.display(),
    );
    Ok(path)
}

/// The program `name` that goes with the program `running`. Cargo puts tests into `deps` or
/// `examples` below the folder of the binaries.
pub fn beside(running: &Path, name: &str) -> PathBuf {
    let name = format!("{name}{}", env::consts::EXE_SUFFIX);
    if running.file_name().is_some_and(|running| running == name.as_str()) {
        return running.to_owned();
    }
    let folder = running.parent().unwrap_or(Path::new("."));
    let folder = match (folder.file_name().and_then(|name| name.to_str()), folder.parent()) {
        (Some("deps" | "examples"), Some(parent)) => parent,
        _ => folder,
    };
    folder.join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_is_this_one_or_was_built_with_this_test() {
        for (running, program) in [
            ("/target/debug/deps/leader_killed-0123456789abcdef", "/target/debug/oncekey"),
            ("/usr/bin/oncekey", "/usr/bin/oncekey"),
        ] {
            assert_eq!(beside(Path::new(running), "oncekey"), Path::new(program));
        }
    }
}
