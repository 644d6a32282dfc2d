//! The task `record-demo`: runs the real demo in a pseudo-terminal, and saves what it shows as the
//! animated picture of the README.

use std::{fs, io};

use anyhow::{Result, ensure};

use crate::{
    not_run::NotRun,
    shell::{Run as _, command, require_extra, root, target_dir},
};

const PICTURE: &str = "docs/demo.svg";
/// How long the last frame shows before the recording plays for the first time.
const FIRST_PAUSE_MS: u32 = 10_000;

/// termtosvg ignores the exit code of what it records, so success leaves a file behind.
const SCRIPT: &str = r#"sh -c 'echo "$ oncekey demo"; "$PROGRAM" demo && touch succeeded'"#;

pub(crate) fn run() -> Result<NotRun> {
    require_extra(&["termtosvg"])?;
    command("cargo build").run()?;

    // termtosvg stops at the end of its input, so it gets a pipe that stays open.
    let (input, _writer) = io::pipe()?;
    let folder = tempfile::tempdir()?;
    command("termtosvg demo.svg --template window_frame --screen-geometry 80x43")
        .args(["--min-frame-duration", "250", "--loop-delay", "20000", "--command", SCRIPT])
        .env("PROGRAM", target_dir().join("debug/oncekey"))
        .env("TERM", "xterm")
        .env_remove("NO_COLOR")
        .current_dir(&folder)
        .stdin(input)
        .run()?;
    ensure!(folder.path().join("succeeded").exists(), "the demo failed; {PICTURE} is unchanged");

    let picture = fs::read_to_string(folder.path().join("demo.svg"))?;
    fs::write(root().join(PICTURE), begin_at_the_end(&picture)?)?;
    Ok(NotRun::new())
}

/// Lets the animation begin in the pause after its last frame. A reader then sees the result at
/// once, instead of an empty terminal.
fn begin_at_the_end(picture: &str) -> Result<String> {
    const ANIMATION: &str = "animation-name:roll;";
    ensure!(picture.contains(ANIMATION), "termtosvg has written a picture without `{ANIMATION}`");
    let delay = format!("animation-delay:calc({FIRST_PAUSE_MS}ms - var(--animation-duration));");
    Ok(picture.replace(ANIMATION, &format!("{ANIMATION}{delay}")))
}
