//! Addresses of devices.

use alloc::{boxed::Box, string::String};
use core::{fmt, str::FromStr};

use oncekey_types::{DeviceId, UserId, debug_only, limits};

/// A device of a user. The user's name can be any bytes; servers accept only UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    user: Box<[u8]>,
    device: DeviceId,
}

/// The user's name is over [`USER_ID_MAX_BYTES`](limits::USER_ID_MAX_BYTES).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the user has {bytes} bytes, over the limit of {limit}", limit = limits::USER_ID_MAX_BYTES)]
pub struct UserTooLong {
    /// The length of the name that was refused.
    pub bytes: usize,
}

impl Address {
    /// Creates the address of one of `user`'s devices.
    pub fn new(user: &UserId, device: DeviceId) -> Self {
        Self { user: user.as_bytes().into(), device }
    }

    /// Creates an address from a user name that may be any bytes, even ones that a server refuses.
    ///
    /// # Errors
    ///
    /// [`UserTooLong`] if the name exceeds [`limits::USER_ID_MAX_BYTES`].
    pub fn from_bytes(user: &[u8], device: DeviceId) -> Result<Self, UserTooLong> {
        if user.len() > limits::USER_ID_MAX_BYTES {
            return Err(UserTooLong { bytes: user.len() });
        }
        Ok(Self { user: user.into(), device })
    }

    /// The user's name, as signatures and the key schedule cover it.
    pub fn user(&self) -> &[u8] {
        &self.user
    }

    /// The user, if the name is valid on a server.
    pub fn user_id(&self) -> Option<UserId> {
        let name = String::from_utf8(self.user.to_vec()).ok()?;
        UserId::new(name).ok()
    }

    /// The device id, which is unique among the devices of the user.
    pub fn device(&self) -> DeviceId {
        self.device
    }
}

/// A string does not have the form `user/device`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an address is a user's name, a slash and a device id, such as alice/1")]
pub struct InvalidAddress;

/// Formats the address as `alice/1`. Bytes of the name that are not UTF-8 become U+FFFD.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", String::from_utf8_lossy(&self.user), self.device)
    }
}

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let (user, device) = text.rsplit_once('/').ok_or(InvalidAddress)?;
        let user = UserId::new(user).map_err(|_| InvalidAddress)?;
        let device = device.parse().map_err(|_| InvalidAddress)?;
        Ok(Self::new(&user, DeviceId(device)))
    }
}

debug_only!(Address { device });
