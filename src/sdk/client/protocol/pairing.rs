//! The text form of the keys that a new device shows.

use std::{fmt, str::FromStr};

use oncekey_trust::protocol::PairingSecret;
use oncekey_types::{ByteString, debug_only};
use oncekey_x3dh::pairing::{PairingData, PairingDataError};
use rand_core::CryptoRng;

use super::Device;

/// The prefix of every code.
const PREFIX: &str = "oncekey-device:";

/// What a new device shows on its screen, so that a device with the account key can scan it and add
/// it to the user's signed list.
///
/// ```text
/// new device                                  device with the account key
/// pairing_code() ── QR code, or text ──────▶  add_paired(&code)
/// publish()                                      signs and puts the next list
/// ```
///
/// The text of a code is `oncekey-device:` and the bytes of a [`PairingData`] in base64url
/// without padding; its QR code holds the same text.
///
/// Parsing verifies that the identity key in the code has signed the user's name and the device id;
/// see [`PairingData`]. But anybody can make such a code with a key of their own. So do not send it
/// through the server, which could replace it to add its own device.
///
/// The last 16 bytes are a secret for this one pairing. The device that scans the code uses it to
/// prove the account key to the new messenger. Without that proof, the servers could show the new
/// device a list under an account key of their own.
#[derive(Clone, PartialEq, Eq)]
pub struct PairingCode {
    data: PairingData,
    secret: PairingSecret,
}

debug_only!(PairingCode { data });

/// Why a string cannot be used as a [`PairingCode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PairingCodeError {
    /// The string does not begin with `oncekey-device:`.
    #[error("the text is not a pairing code")]
    Prefix,
    /// What follows the prefix is not base64url without padding.
    #[error("the pairing code is not base64url")]
    Base64,
    /// The bytes are malformed, or the device that they name has not signed them.
    #[error(transparent)]
    Data(#[from] PairingDataError),
}

impl PairingCode {
    pub(crate) fn new(device: &Device, secret: PairingSecret, rng: &mut dyn CryptoRng) -> Self {
        let authentication = *device.authentication().public();
        let data =
            PairingData::new(device.address().clone(), device.identity(), authentication, rng);
        Self { data, secret }
    }

    pub(crate) fn secret(&self) -> &PairingSecret {
        &self.secret
    }

    /// The name and the public keys of the new device, whose signature is verified.
    pub(crate) fn data(&self) -> &PairingData {
        &self.data
    }
}

impl fmt::Display for PairingCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = ByteString([&self.data.to_bytes()[..], &self.secret.0].concat());
        write!(f, "{PREFIX}{}", bytes.to_text())
    }
}

impl FromStr for PairingCode {
    type Err = PairingCodeError;

    fn from_str(text: &str) -> Result<Self, PairingCodeError> {
        let text = text.trim().strip_prefix(PREFIX).ok_or(PairingCodeError::Prefix)?;
        let bytes = ByteString::from_text(text).ok_or(PairingCodeError::Base64)?;
        let (data, secret) = bytes.0.split_last_chunk().ok_or(PairingDataError::Truncated)?;
        Ok(Self { data: PairingData::from_bytes(data)?, secret: PairingSecret(*secret) })
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, UserId};

    use super::*;

    fn code() -> PairingCode {
        let rng = &mut rand_core::UnwrapErr(getrandom::SysRng);
        let device = Device::generate(UserId::new("bob").unwrap(), DeviceId(2), None, rng);
        PairingCode::new(&device, PairingSecret::generate(rng), rng)
    }

    #[test]
    fn a_code_comes_back_as_it_went() {
        let code = code();
        assert_eq!(code.to_string().parse(), Ok(code.clone()));
        assert_eq!(format!(" {code}\n").parse(), Ok(code.clone()), "as it is pasted");
        assert!(code.to_string().starts_with("oncekey-device:AQAD"), "{code}");
    }

    #[test]
    fn any_other_text_is_refused_and_says_why() {
        let good = code().to_string();
        let cut = good[..PREFIX.len() + 180].to_owned();
        for (text, error) in [
            (String::new(), PairingCodeError::Prefix),
            (good.replace("oncekey-", ""), PairingCodeError::Prefix),
            (format!("{good}="), PairingCodeError::Base64),
            (good.replace("AQAD", "A AD"), PairingCodeError::Base64),
            (cut, PairingCodeError::Data(PairingDataError::Truncated)),
        ] {
            assert_eq!(text.parse::<PairingCode>(), Err(error), "{text}");
        }
    }
}
