//! The demo's output. On a terminal, a live status line below the text says what the demo is doing.
//! If the output is redirected, the status is printed as an ordinary line whenever nothing else has
//! been printed for a while.

use std::{
    fmt::Display,
    io::{self, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressDrawTarget};
use oncekey_cli::output;

const TICK: Duration = Duration::from_millis(250);
const SILENCE_MAX: Duration = Duration::from_millis(1500);

pub(super) struct Screen(ProgressBar);

impl Screen {
    /// Keeps refreshing the status line while `work` runs.
    pub(super) async fn show<T>(work: impl AsyncFnOnce(&Self) -> T) -> T {
        let spinner = ProgressBar::new_spinner();
        spinner.set_draw_target(ProgressDrawTarget::stdout());
        let ticker = tokio::spawn(Self(spinner.clone()).tick());

        let result = work(&Self(spinner.clone())).await;
        ticker.abort();
        spinner.finish_and_clear();
        result
    }

    async fn tick(self) {
        loop {
            tokio::time::sleep(TICK).await;
            self.0.tick();
            if self.0.is_hidden() && self.0.elapsed() >= SILENCE_MAX {
                self.detail(format!("...{}", self.0.message()));
            }
        }
    }

    pub(super) fn status(&self, text: impl Display) {
        self.0.set_message(format!(" {text}"));
    }

    pub(super) fn say(&self, text: impl Display) {
        self.0.suspend(|| output::line(text));
        self.0.reset_elapsed();
    }

    /// Prints a heading, which is bold on a terminal.
    pub(super) fn step(&self, heading: impl Display) {
        if self.0.is_hidden() {
            self.say(format!("\n{heading}"));
        } else {
            // `output` would escape the control characters.
            self.0.suspend(|| drop(writeln!(io::stdout(), "\n\x1b[1m{heading}\x1b[0m")));
            self.0.reset_elapsed();
        }
    }

    pub(super) fn detail(&self, text: impl Display) {
        self.say(format!("   {text}"));
    }
}
