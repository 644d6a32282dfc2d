//! Safe display of names and messages, which other people have chosen.

use alloc::{borrow::Cow, string::String};
use core::fmt::{self, Write as _};

/// Displays a string that another user has chosen. Control characters and bidirectional overrides
/// are escaped, because with them that user could fake a line of the application's own output.
pub struct Escaped<'a>(pub &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            if is_unsafe(character) {
                character.escape_default().fmt(f)?;
            } else {
                character.fmt(f)?;
            }
        }
        Ok(())
    }
}

/// Like [`Escaped`], for output that is already laid out, so it keeps line feeds. The escapes are
/// those of JSON, so a JSON document keeps its value.
pub fn escape_output(text: &str) -> Cow<'_, str> {
    let needs_escape = |character| character != '\n' && is_unsafe(character);
    if !text.contains(needs_escape) {
        return text.into();
    }

    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escape(character) {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

/// Whether `character` controls a terminal, breaks a line, or changes the direction of the text.
fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    const HOSTILE: &str = "zoë\n\x1b[2J\u{9b}\u{202e}";

    #[test]
    fn a_name_stays_on_its_line_and_in_its_direction() {
        assert_eq!(Escaped(HOSTILE).to_string(), r"zoë\n\u{1b}[2J\u{9b}\u{202e}");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let json = serde_json::to_string_pretty(&[HOSTILE]).unwrap();
        let escaped = escape_output(&json);
        assert_eq!(escaped, "[\n  \"zoë\\n\\u001b[2J\\u009b\\u202e\"\n]");
        assert_eq!(serde_json::from_str::<[String; 1]>(&escaped).unwrap(), [HOSTILE]);
    }
}
