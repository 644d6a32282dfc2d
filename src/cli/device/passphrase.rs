//! Passphrases: from a file, the environment or the terminal, but never from the command line, which other
//! users of the machine can read.

use std::{
    env, fs,
    io::{self, Read as _, Write as _},
    path::Path,
};

use anyhow::{Context, Result, anyhow, ensure};
use oncekey_client::{Passphrase, Unlock};
use oncekey_types::limits;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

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
        Self { what: "the backup", variable: "ONCEKEY_EXPORT_PASSPHRASE", file: None }
    }

    /// Reads the passphrase of something that exists.
    pub(super) fn to_open(self) -> Result<Unlock> {
        self.read(false)
    }

    /// Reads a new passphrase; on the terminal twice.
    pub(super) fn to_lock(self) -> Result<Unlock> {
        self.read(true)
    }

    fn read(self, twice: bool) -> Result<Unlock> {
        let text = if let Some(file) = self.file {
            first_line(file)?
        } else if let Some(text) = env::var_os(self.variable) {
            text.into_string().map_err(|_| anyhow!("{} is not UTF-8", self.variable))?
        } else {
            self.ask(twice)?
        };
        let passphrase = Passphrase::new(text).map_err(|error| Usage(error.to_string()))?;
        Ok(Unlock::Passphrase(passphrase))
    }

    fn ask(self, twice: bool) -> Result<String> {
        let terminal = Terminal::open().map_err(|_| {
            Usage(format!(
                "no passphrase: there is no terminal to ask on, and {} is not set",
                self.variable
            ))
        })?;
        let text = terminal.ask(&format!("Passphrase of {}: ", self.what))?;
        if twice {
            let again = terminal.ask("Repeat the passphrase: ")?;
            ensure!(text == again, Usage("the two passphrases differ".to_owned()));
        }
        Ok(text)
    }
}

fn first_line(file: &Path) -> Result<String> {
    let mut text = fs::read_to_string(file)
        .with_context(|| format!("the passphrase file {}", file.display()))?;
    text.truncate(text.lines().next().map_or(0, str::len));
    Ok(text)
}

/// The terminal of the process, even if its standard input is something else.
struct Terminal(fs::File);

impl Terminal {
    fn open() -> io::Result<Self> {
        fs::File::options().read(true).write(true).open("/dev/tty").map(Self)
    }

    fn ask(&self, prompt: &str) -> Result<String> {
        write!(&self.0, "{prompt}")?;
        let no_echo = NoEcho::begin(&self.0)?;
        let line = self.line();
        drop(no_echo);
        writeln!(&self.0)?;
        line
    }

    /// Byte by byte, so that no buffer keeps the passphrase.
    fn line(&self) -> Result<String> {
        let mut line = Vec::with_capacity(limits::PASSPHRASE_MAX_BYTES + 1);
        let mut byte = [0];
        while (&self.0).read(&mut byte)? == 1 && byte != [b'\n'] {
            ensure!(line.len() <= limits::PASSPHRASE_MAX_BYTES, "the passphrase is too long");
            line.push(byte[0]);
        }
        String::from_utf8(line).map_err(|_| anyhow!("the passphrase is not UTF-8"))
    }
}

/// Turns echo off until it is dropped.
struct NoEcho<'a> {
    terminal: &'a fs::File,
    before: Termios,
}

impl<'a> NoEcho<'a> {
    fn begin(terminal: &'a fs::File) -> io::Result<Self> {
        let before = tcgetattr(terminal)?;
        let mut quiet = before.clone();
        quiet.local_modes.remove(LocalModes::ECHO);
        tcsetattr(terminal, OptionalActions::Flush, &quiet)?;
        Ok(Self { terminal, before })
    }
}

impl Drop for NoEcho<'_> {
    fn drop(&mut self) {
        // Fails if the terminal is gone.
        let _ = tcsetattr(self.terminal, OptionalActions::Flush, &self.before);
    }
}
