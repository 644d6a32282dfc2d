//! Compares the devices of a backup with those that the backend has now.
//!
//! No backup knows of the removals and registrations after it. The backend does, because it keeps
//! its devices for their logins.

use std::io::BufRead;

use oncekey_api::backup::DeviceAddress;
use oncekey_state_machine::backup::StoredDevice;
use oncekey_types::{AnyDeviceId, ByteString, SignalRegistrationId, UserId, key::IdentityKey};
use serde::{Deserialize, de::IgnoredAny};
use sha2::{Digest as _, Sha256};

use crate::lines::{RecordsError, UserRecord, read_records};

/// A line of the list. It may be one of an import, but a misspelled field must not pass for an
/// absent one.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    user: UserId,
    device: AnyDeviceId,
    identity_key: Option<IdentityKey>,
    registration_id: Option<SignalRegistrationId>,
    #[serde(default, rename = "signed_prekey")]
    _signed_prekey: IgnoredAny,
    #[serde(default, rename = "pools")]
    _pools: IgnoredAny,
    #[serde(default, rename = "authentication_key")]
    _authentication_key: IgnoredAny,
    #[serde(default, rename = "authentication_signature")]
    _authentication_signature: IgnoredAny,
    #[serde(default, rename = "device_list")]
    _device_list: IgnoredAny,
    #[serde(default, rename = "epoch")]
    _epoch: IgnoredAny,
}

impl UserRecord for Line {
    const EXAMPLE: &'static str =
        r#"{"user":"bob","device":1,"identity_key":{"kind":"curve25519","key":"BXk2…"}}"#;

    fn user(&self) -> &UserId {
        &self.user
    }

    fn device_name(&self) -> Option<&str> {
        self.device.name()
    }
}

/// The backend's devices, ordered by address. Each takes about 150 bytes.
pub struct CurrentDevices(Vec<CurrentDevice>);

struct CurrentDevice {
    user: UserId,
    device: AnyDeviceId,
    line: u64,
    identity: Option<KeyHash>,
    registration_id: Option<SignalRegistrationId>,
    is_in_backup: bool,
}

/// An identity key can have thousands of bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyHash([u8; 16]);

impl KeyHash {
    fn of(key: &ByteString) -> Self {
        let mut first = [0; 16];
        first.copy_from_slice(&Sha256::digest(&key.0)[..16]);
        Self(first)
    }
}

impl CurrentDevices {
    /// Reads one device from each line of `file` that is not blank.
    ///
    /// # Errors
    ///
    /// If the file cannot be read or is empty, a line is no device, or two lines contradict each
    /// other.
    pub fn read(file: impl BufRead) -> Result<Self, RecordsError> {
        let mut devices = Vec::new();
        read_records(file, |line, Line { user, device, identity_key, registration_id, .. }| {
            let identity = identity_key.map(|identity| KeyHash::of(&identity.key));
            devices.push(CurrentDevice {
                user,
                device,
                line,
                identity,
                registration_id,
                is_in_backup: false,
            });
            Ok(())
        })?;
        if devices.is_empty() {
            return Err(RecordsError::NoDevices);
        }

        devices.sort_unstable_by(|a, b| (a.address(), a.line).cmp(&(b.address(), b.line)));
        for [a, b] in devices.windows(2).filter_map(<[_]>::first_chunk) {
            let differ = (a.identity, a.registration_id) != (b.identity, b.registration_id);
            if a.address() == b.address() && differ {
                return Err(RecordsError::Contradiction(a.line, b.line));
            }
        }
        devices.dedup_by(|a, b| a.address() == b.address());
        Ok(Self(devices))
    }

    /// Returns whether the backend still has this installation of the backup, and notes that.
    pub(crate) fn note_in_backup(&mut self, stored: &StoredDevice) -> bool {
        let address = (&stored.user, stored.device);
        let Ok(position) = self.0.binary_search_by(|other| other.address().cmp(&address)) else {
            return false;
        };

        // Like a publish, it compares registration ids only if both sides have one.
        let current = &mut self.0[position];
        let identity = KeyHash::of(&stored.info.identity_key.key);
        let registration_ids = current.registration_id.zip(stored.info.registration_id);
        current.is_in_backup = current.identity.is_none_or(|current| current == identity)
            && registration_ids.is_none_or(|(current, stored)| current == stored);
        current.is_in_backup
    }

    /// The devices that the restored cluster will lack.
    pub(crate) fn missing(self, is_erased: impl Fn(&UserId) -> bool) -> Vec<DeviceAddress> {
        let missing = self.0.into_iter().filter(|one| !one.is_in_backup || is_erased(&one.user));
        missing.map(|CurrentDevice { user, device, .. }| DeviceAddress { user, device }).collect()
    }
}

impl CurrentDevice {
    fn address(&self) -> (&UserId, AnyDeviceId) {
        (&self.user, self.device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_would_remove_the_wrong_devices_is_refused() {
        let bob = r#"{"user":"bob","device":1,"registration_id":7}"#;
        let refusal =
            |text: String| CurrentDevices::read(text.as_bytes()).err().unwrap().to_string();

        assert_eq!(
            CurrentDevices::read(format!("\u{feff}{bob}\r\n\n{bob}").as_bytes()).unwrap().0.len(),
            1
        );
        assert!(refusal("\n".into()).contains("is empty"));
        assert!(refusal(format!("{bob}\n{}", bob.replace('7', "8"))).starts_with("lines 1 and 2 "));
        assert!(
            refusal(bob.replace("registration_id", "registrationId")).starts_with("line 1 is not")
        );
        assert!(refusal(bob.replace("bob", "zoe\u{308}")).contains("NFC"));
    }
}
