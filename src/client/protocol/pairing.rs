//! The text form of the keys that a new device shows.

use std::{fmt, str::FromStr};

use oncekey_types::ByteString;
use oncekey_x3dh::pairing::{PairingData, PairingDataError};

/// What the text of every code begins with.
const PREFIX: &str = "oncekey-device:";

/// What a new device shows on its screen, so that a device with the account key can scan it and add it to the user's
/// signed list.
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
/// A code that parses was made by the device that it names, for this user; see [`PairingData`]. Do not send it
/// through the server, which could replace it to add a device of its own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PairingCode(PairingData);

/// Why a text cannot be used as a [`PairingCode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PairingCodeError {
    /// The text does not begin with `oncekey-device:`.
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
    /// Wraps the signed keys of a device. Applications call [`Client::pairing_code`](crate::handshake::Client::pairing_code).
    #[doc(hidden)]
    pub fn new(data: PairingData) -> Self {
        Self(data)
    }

    /// The name and the public keys of the new device, whose signature is verified.
    pub(crate) fn data(&self) -> &PairingData {
        &self.0
    }
}

impl fmt::Display for PairingCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", ByteString(self.0.to_bytes()).to_text())
    }
}

impl FromStr for PairingCode {
    type Err = PairingCodeError;

    fn from_str(text: &str) -> Result<Self, PairingCodeError> {
        let text = text.trim().strip_prefix(PREFIX).ok_or(PairingCodeError::Prefix)?;
        let bytes = ByteString::from_text(text).ok_or(PairingCodeError::Base64)?;
        Ok(Self(PairingData::from_bytes(&bytes.0)?))
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, UserId};
    use oncekey_x3dh::{
        Address,
        keys::{AuthenticationKeyPair, IdentityKeyPair},
    };

    use super::*;

    fn code() -> PairingCode {
        let rng = &mut rand_core::UnwrapErr(getrandom::SysRng);
        let identity = IdentityKeyPair::generate(rng);
        let authentication = AuthenticationKeyPair::generate(rng);
        let owner = Address::new(&UserId::new("bob").unwrap(), DeviceId(2));
        PairingCode(PairingData::new(owner, &identity, *authentication.public(), rng))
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
