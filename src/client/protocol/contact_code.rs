//! The code with which a user invites others.

use std::{fmt, str::FromStr};

use oncekey_types::{AccessKey, ByteString, Seq, UserId, debug_only};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use super::{
    Fingerprint, encoding,
    packet::{decode, encode},
};

/// The prefix of every code.
const PREFIX: &str = "oncekey-contact:";
const VERSION: u8 = 1;

/// A user's name, access key and account key, as a link or a QR code. A conversation that begins with it never
/// identifies both users in one request, and no server can give false keys for the user.
///
/// `Display` gives the link, `oncekey-contact:` and base64url, and `parse` reads it. Everybody who has it can fetch the
/// user's keys anonymously, until the user [rotates the access key](crate::Messenger::rotate_access_key).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContactCode {
    pub(crate) user: UserId,
    pub(crate) access_key: AccessKey,
    #[serde(with = "encoding")]
    pub(crate) account: AccountPublic,
    /// The device that shows the code.
    pub(crate) device: Fingerprint,
    /// The position of the device list that it has.
    pub(crate) list: Seq,
}

/// A string is not a valid [`ContactCode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the contact code is incomplete or invalid, or needs a newer version of the application")]
pub struct ContactCodeError;

impl ContactCode {
    /// The user whose code this is.
    pub fn user(&self) -> &UserId {
        &self.user
    }
}

impl fmt::Display for ContactCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", ByteString(encode(&(VERSION, self)).to_vec()).to_text())
    }
}

impl FromStr for ContactCode {
    type Err = ContactCodeError;

    fn from_str(text: &str) -> Result<Self, ContactCodeError> {
        let bytes = text.trim().strip_prefix(PREFIX).and_then(ByteString::from_text);
        match bytes.and_then(|bytes| decode(&bytes.0)) {
            Some((VERSION, code)) => Ok(code),
            _ => Err(ContactCodeError),
        }
    }
}

debug_only!(ContactCode {});
