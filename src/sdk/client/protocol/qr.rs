//! Safety numbers, pairing codes and contact codes as QR codes, drawn with the characters of a
//! terminal.
//!
//! To compare a safety number that a camera has read, use [`SafetyNumber::matches_code`].

use oncekey_trust::protocol::ContactCode;
use oncekey_x3dh::SafetyNumber;
use qrcode::{EcLevel, QrCode, render::unicode::Dense1x2, types::QrError};

use super::PairingCode;

/// The content does not fit into a QR code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the code could not be made: {0}")]
pub struct QrCodeError(#[from] QrError);

/// The colours of the terminal. A QR code must be dark on light, so on a dark terminal it is drawn
/// inverted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Background {
    /// Dark text on a light background.
    Light,
    /// Light text on a dark background.
    #[default]
    Dark,
}

/// Draws the QR code of `number` as lines of Unicode blocks, for the other user to scan.
///
/// # Errors
///
/// [`QrCodeError`] if the content does not fit into a QR code.
pub fn draw(number: &SafetyNumber, background: Background) -> Result<String, QrCodeError> {
    draw_bytes(&number.to_code(), background)
}

/// Draws the QR code of a pairing code as lines of Unicode blocks.
///
/// # Errors
///
/// [`QrCodeError`] if the content does not fit into a QR code.
pub fn draw_pairing(code: &PairingCode, background: Background) -> Result<String, QrCodeError> {
    draw_bytes(code.to_string().as_bytes(), background)
}

/// Draws the QR code of a contact code as lines of Unicode blocks.
///
/// # Errors
///
/// [`QrCodeError`] if the content does not fit into a QR code.
pub fn draw_contact(code: &ContactCode, background: Background) -> Result<String, QrCodeError> {
    draw_bytes(code.to_string().as_bytes(), background)
}

fn draw_bytes(content: &[u8], background: Background) -> Result<String, QrCodeError> {
    let code = QrCode::with_error_correction_level(content, EcLevel::M)?;
    let (dark, light) = match background {
        Background::Light => (Dense1x2::Dark, Dense1x2::Light),
        Background::Dark => (Dense1x2::Light, Dense1x2::Dark),
    };
    let drawn = code.render().dark_color(dark).light_color(light).build();
    Ok(drawn + "\n")
}

#[cfg(test)]
mod tests {
    use oncekey_x3dh::keys::AccountKeyPair;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn a_code_is_dark_on_light_whatever_the_terminal() {
        let rng = &mut StdRng::seed_from_u64(1);
        let alice = AccountKeyPair::generate(rng);
        let bob = AccountKeyPair::generate(rng);
        let number = SafetyNumber::new((alice.public(), b"alice"), (bob.public(), b"bob"));
        // Rows 4 to 7: the quiet zone, and the upper half of a finder pattern.
        for (background, zone, rows) in [
            (Background::Light, "    ", ["█▀▀▀▀▀█", "█ ███ █"]),
            (Background::Dark, "████", [" ▄▄▄▄▄ ", " █   █ "]),
        ] {
            let drawn = draw(&number, background).unwrap();
            // Version 5 holds 84 bytes at level M.
            assert!(drawn.lines().all(|line| line.chars().count() == 4 + 37 + 4), "{drawn}");
            for (line, row) in drawn.lines().skip(2).zip(rows) {
                assert!(line.starts_with(&format!("{zone}{row}")), "{drawn}");
            }
        }
    }
}
