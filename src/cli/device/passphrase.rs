//! Passphrases: from a file, the environment or the terminal, but never from the command line,
//! which other users of the machine can read.

use std::{env, fs, io, path::Path};

use anyhow::{Context as _, Result, anyhow, ensure};
use oncekey_cli::output;
use oncekey_client::{Passphrase, StoreSecret};
use oncekey_http::file;
use rpassword::prompt_password;

use crate::exit::Usage;

const VARIABLE: &str = "ONCEKEY_PASSPHRASE";
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The secrets with which a key store may be locked, given its passphrase.
pub(super) struct Candidates {
    pub(super) plain: StoreSecret,
    /// The same after a byte order mark, which release 0.1.0 took from a file along with it.
    pub(super) marked: Option<StoreSecret>,
}

/// Reads the passphrase of an existing key store.
pub(super) fn read_existing(file: Option<&Path>) -> Result<Candidates> {
    let passphrase = match configured(file)? {
        Some(passphrase) => passphrase,
        None => ask()?,
    };
    let marked = secret([BYTE_ORDER_MARK.to_string().as_str(), &passphrase].concat()).ok();
    Ok(Candidates { plain: secret(passphrase)?, marked })
}

/// Reads a new passphrase. On the terminal, it must be entered twice.
pub(super) fn read_new(file: Option<&Path>) -> Result<StoreSecret> {
    let passphrase = match configured(file)? {
        Some(passphrase) => passphrase,
        None => ask_twice()?,
    };

    // The prompt drops control characters, so such a passphrase could never be typed.
    ensure!(
        !passphrase.contains(char::is_control),
        Usage(
            "the passphrase has a tab or another control character; choose one without".to_owned()
        )
    );
    secret(passphrase)
}

/// The passphrase from the file or the environment variable, if either is set.
fn configured(file: Option<&Path>) -> Result<Option<String>> {
    if let Some(file) = file {
        return first_line(file).map(Some);
    }
    let Some(value) = env::var_os(VARIABLE) else { return Ok(None) };
    let mut passphrase = value.into_string().map_err(|_| anyhow!("{VARIABLE} is not UTF-8"))?;
    // `$(cat FILE)` keeps the byte order mark of a file.
    if passphrase.starts_with(BYTE_ORDER_MARK) {
        passphrase.remove(0);
    }
    Ok(Some(passphrase))
}

fn ask() -> Result<String> {
    // rpassword asks on the terminal of the process, even if standard input is something else.
    fs::File::open("/dev/tty").map_err(|_| {
        Usage(format!("no passphrase: there is no terminal to ask on, and {VARIABLE} is not set"))
    })?;
    prompt("Passphrase of the key store: ")
}

fn ask_twice() -> Result<String> {
    let passphrase = ask()?;
    let again = prompt("Repeat the passphrase: ")?;
    ensure!(passphrase == again, Usage("the two passphrases differ".to_owned()));
    Ok(passphrase)
}

fn secret(passphrase: String) -> Result<StoreSecret> {
    let passphrase = Passphrase::new(passphrase).map_err(|error| Usage(error.to_string()))?;
    Ok(StoreSecret::Passphrase(passphrase))
}

fn prompt(label: &str) -> Result<String> {
    prompt_password(label).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            // Ctrl-D leaves the cursor on the line of the prompt.
            output::warn("");
            Usage("no passphrase was entered".to_owned()).into()
        }
        _ => error.into(),
    })
}

fn first_line(path: &Path) -> Result<String> {
    // The error leaves out the path, which may be the passphrase itself.
    let text = file::read_text(path).map_err(|error| error.reason);
    let text = text.context("cannot read the file of --passphrase-file")?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}
