//! How `oncekey device` prints.

use std::fmt::{self, Display, Write as _};

use oncekey_cli::output;
use serde_json::Value;

/// Prints the result of a command, as text or JSON.
pub(super) struct Output {
    pub(super) json: bool,
}

impl Output {
    pub(super) fn show(&self, text: impl Display, json: &Value) {
        match self.json {
            true => output::line(json),
            false => output::line(text),
        }
    }
}

/// Text of a peer. Control characters are escaped, so that it cannot move the cursor of the terminal.
pub(super) struct Escaped<'a>(pub(super) &'a [u8]);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in String::from_utf8_lossy(self.0).chars() {
            match character {
                '\n' | '\t' => f.write_char(character)?,
                // These change the direction of text.
                '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                    write!(f, "{}", character.escape_default())?;
                }
                control if control.is_control() => write!(f, "{}", control.escape_default())?,
                other => f.write_char(other)?,
            }
        }
        Ok(())
    }
}

/// Seconds, as people say them.
pub(super) fn age(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_cannot_move_the_cursor() {
        let evil = "a\u{1b}[2Jb\rc\u{202e}d\te\nf\u{9b}g";
        let escaped = Escaped(evil.as_bytes()).to_string();
        assert_eq!(escaped, "a\\u{1b}[2Jb\\rc\\u{202e}d\te\nf\\u{9b}g");
        assert_eq!(Escaped(&[b'a', 0xff]).to_string(), "a\u{fffd}");
    }
}
