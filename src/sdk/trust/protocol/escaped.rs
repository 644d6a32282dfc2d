//! Safe display of names and messages.

use std::fmt;

/// Displays a string that another user has chosen. Control characters and bidirectional overrides
/// are escaped, because with them that user could fake a line of the application's own output.
pub struct Escaped<'a>(pub &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_direction =
            |character| matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        for character in self.0.chars() {
            if character.is_control() || is_direction(character) {
                character.escape_default().fmt(f)?;
            } else {
                character.fmt(f)?;
            }
        }
        Ok(())
    }
}
