//! The code with which a user invites others.

use std::{fmt, str::FromStr};

use oncekey_types::{AccessKey, ByteString, Seq, UserId, debug_only};
use oncekey_x3dh::keys::AccountPublic;
use serde::{Deserialize, Serialize};

use super::encoding::{self, decode, encode};

/// The prefix of every code.
const PREFIX: &str = "oncekey-contact:";
const VERSION: u8 = 2;

/// A user's name, access key and account key, as a link or a QR code. Whoever has the code knows
/// the real account key, so no server can give them false keys for the user. Their requests about
/// the user are also anonymous, as long as the servers accept the access key.
///
/// `Display` gives the link, which is `oncekey-contact:` followed by base64url, and `parse` reads
/// it. Everybody who has the code can fetch the user's keys anonymously, until the user rotates the
/// access key (`Messenger::rotate_access_key`).
#[derive(Clone, PartialEq, Eq)]
pub struct ContactCode {
    #[doc(hidden)]
    pub user: UserId,
    #[doc(hidden)]
    pub access_key: SharedAccessKey,
    #[doc(hidden)]
    pub account: AccountPublic,
}

/// The format of a code.
#[derive(Serialize, Deserialize)]
struct Encoded {
    format: u8,
    user: UserId,
    key: AccessKey,
    #[serde(with = "encoding")]
    account: AccountPublic,
    list: Seq,
    version: u64,
}

/// A user's access key as it is shared with contacts. Keys are ordered first by `list` and then by
/// `version`. So a key that is shared after a device's removal is newer than any key from that
/// device, however high a version the device has claimed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedAccessKey {
    pub key: AccessKey,
    /// The sequence number of the sender's device list.
    pub list: Seq,
    pub version: u64,
}

impl SharedAccessKey {
    /// Caps the claimed sequence number at `list`, a list that is known to contain the sender.
    /// Otherwise a stolen device could claim a future list, and its key would outrank later ones.
    pub(crate) fn no_later_than(self, list: Seq) -> Self {
        Self { list: self.list.min(list), ..self }
    }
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
        let Self { user, access_key, account } = self.clone();
        let SharedAccessKey { key, list, version } = access_key;
        let encoded = Encoded { format: VERSION, user, key, account, list, version };
        write!(f, "{PREFIX}{}", ByteString(encode(&encoded).to_vec()).to_text())
    }
}

impl FromStr for ContactCode {
    type Err = ContactCodeError;

    fn from_str(text: &str) -> Result<Self, ContactCodeError> {
        let bytes = text.trim().strip_prefix(PREFIX).and_then(ByteString::from_text);
        match bytes.and_then(|bytes| decode(&bytes.0)) {
            Some(Encoded { format: VERSION, user, key, account, list, version }) => {
                Ok(Self { user, access_key: SharedAccessKey { key, list, version }, account })
            }
            _ => Err(ContactCodeError),
        }
    }
}

debug_only!(ContactCode {});
