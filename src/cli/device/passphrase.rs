//! Passphrases: from a file, the environment or the terminal, but never from the command line, which other
//! users of the machine can read.

use std::{env, fs, io, path::Path};

use anyhow::{Context, Result, anyhow, ensure};
use oncekey_cli::output;
use oncekey_client::{Passphrase, StoreSecret};
use rpassword::prompt_password;

use crate::exit::Usage;

/// Where to read a passphrase.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    /// What it encrypts, for the prompt.
    what: &'static str,
    /// An environment variable.
    variable: &'static str,
    /// A file that has it in its first line.
    file: Option<&'a Path>,
}

impl<'a> Source<'a> {
    pub(super) fn key_store(file: Option<&'a Path>) -> Self {
        Self { what: "the key store", variable: "ONCEKEY_PASSPHRASE", file }
    }

    pub(super) fn backup() -> Self {
        Self { what: "the backup", variable: "ONCEKEY_BACKUP_PASSPHRASE", file: None }
    }

    /// Reads the passphrase of something that exists.
    pub(super) fn to_open(self) -> Result<StoreSecret> {
        self.read(false)
    }

    /// Reads a new passphrase; on the terminal twice.
    pub(super) fn to_lock(self) -> Result<StoreSecret> {
        self.read(true)
    }

    fn read(self, is_new: bool) -> Result<StoreSecret> {
        let text = if let Some(file) = self.file {
            first_line(file)?
        } else if let Some(text) = env::var_os(self.variable) {
            text.into_string().map_err(|_| anyhow!("{} is not UTF-8", self.variable))?
        } else {
            self.ask(is_new)?
        };
        // The prompt drops these, so such a passphrase could never be typed.
        ensure!(
            !(is_new && text.contains(char::is_control)),
            Usage(
                "the passphrase has a tab or another control character; choose one without"
                    .to_owned()
            )
        );
        let passphrase = Passphrase::new(text).map_err(|error| Usage(error.to_string()))?;
        Ok(StoreSecret::Passphrase(passphrase))
    }

    fn ask(self, is_new: bool) -> Result<String> {
        // rpassword asks on the terminal of the process, even if standard input is something else.
        fs::File::open("/dev/tty").map_err(|_| {
            Usage(format!(
                "no passphrase: there is no terminal to ask on, and {} is not set",
                self.variable
            ))
        })?;
        let text = prompt(&format!("Passphrase of {}: ", self.what))?;
        if is_new {
            let again = prompt("Repeat the passphrase: ")?;
            ensure!(text == again, Usage("the two passphrases differ".to_owned()));
        }
        Ok(text)
    }
}

fn prompt(question: &str) -> Result<String> {
    prompt_password(question).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            // Ctrl-D leaves the cursor behind the question.
            output::warn("");
            Usage("no passphrase was entered".to_owned()).into()
        }
        _ => error.into(),
    })
}

fn first_line(file: &Path) -> Result<String> {
    let mut text = fs::read_to_string(file)
        .with_context(|| format!("the passphrase file {}", file.display()))?;
    text.truncate(text.lines().next().map_or(0, str::len));
    Ok(text)
}
