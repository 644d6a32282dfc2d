#![no_main]

use std::{env, sync::LazyLock};

use oncekey_fuzz::{TARGETS, Target};

/// The target that the environment variable `TARGET` names.
static TARGET: LazyLock<&'static Target> = LazyLock::new(|| {
    let name = env::var("TARGET").expect("TARGET names a fuzz target");
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
        panic!("there is no target {name}; there are {}", names.join(", "))
    })
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = TARGET.check(data);
});
