//! Replays every input that is kept, as an ordinary test.

use std::{fs, path::PathBuf};

use oncekey_fuzz::TARGETS;

fn folder(kind: &str, target: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), kind, target].iter().collect()
}

/// One test, because memory is measured for the whole process.
#[test]
fn every_target_holds_for_its_seeds_and_for_every_input_that_is_kept() {
    for target in TARGETS {
        let mut inputs = 0;
        let mut check = |name: String, data: &[u8]| {
            println!("{} {name}", target.name);
            inputs += 1;
            target.check(data)
        };
        for (number, seed) in (target.seeds)().iter().enumerate() {
            let taken = check(format!("seed {number}"), seed);
            // The example configuration leaves out what every node must set.
            assert!(
                taken || target.name == "configuration",
                "seed {number} of {} is refused",
                target.name
            );
        }
        check("nothing".to_owned(), &[]);
        // Found by coverage, and found to break something that is now repaired.
        for kind in ["corpus", "crashes"] {
            let Ok(files) = fs::read_dir(folder(kind, target.name)) else { continue };
            for file in files {
                let path = file.unwrap().path();
                check(path.display().to_string(), &fs::read(&path).unwrap());
            }
        }
        assert!(inputs > 1, "{} has no seeds", target.name);
    }
}
