//! Pairing: a new device shows its public keys to a device that has the user's account key.
//!
//! ```text
//! bytes = u8 version = 1 ‖ lp(user) ‖ u32 device ‖ u8 kind ‖ lp(IK) ‖ lp(AK) ‖ signature[64]
//! ```
//!
//! The new device's identity key signs
//! `lp("Oncekey v1 AK") ‖ lp(user) ‖ u32 device ‖ lp(IK) ‖ lp(AK)`, so no single field can be
//! replaced. But the data is only self-signed: an attacker who can replace all of it gets their own
//! device added. So transfer it from screen to camera, never through a server.

use alloc::vec::Vec;

use oncekey_types::{DeviceId, UnixSeconds};
use rand_core::CryptoRng;

use crate::{
    address::{Address, UserTooLong},
    device_list::ListedDevice,
    encode::{Reader, Truncated, Writer},
    keys::{
        AuthenticationPublic, IdentityKeyPair, IdentityKind, IdentityPublic, KeyError, Signature,
        SignatureInvalid,
    },
};

/// The format version. A number must never be reused.
const VERSION: u8 = 1;

/// The public keys of a new device, signed by its identity key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PairingData {
    owner: Address,
    identity: IdentityPublic,
    authentication: AuthenticationPublic,
    signature: Signature,
}

/// Why bytes are not the [`PairingData`] of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PairingDataError {
    /// The format is not version 1.
    #[error("version {version} of the pairing data is not supported")]
    Version {
        /// The first byte of the data.
        version: u8,
    },
    /// The bytes end inside a field.
    #[error("the pairing data is truncated")]
    Truncated,
    /// Bytes follow the signature.
    #[error("the pairing data has {bytes} trailing bytes")]
    Trailing {
        /// How many are left over.
        bytes: usize,
    },
    /// The user's name is over its limit.
    #[error(transparent)]
    User(#[from] UserTooLong),
    /// The identity key or the authentication key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The identity key has not signed this authentication key for this device.
    #[error(transparent)]
    Signature(#[from] SignatureInvalid),
}

impl From<Truncated> for PairingDataError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

impl PairingData {
    /// Signs the keys of the device at `owner`.
    pub fn new<R: CryptoRng + ?Sized>(
        owner: Address,
        identity: &IdentityKeyPair,
        authentication: AuthenticationPublic,
        rng: &mut R,
    ) -> Self {
        let signature = identity.sign_authentication_key(&owner, &authentication, rng);
        Self { owner, identity: *identity.public(), authentication, signature }
    }

    /// Parses pairing data, and verifies its signature.
    ///
    /// # Errors
    ///
    /// [`PairingDataError`] if the data is malformed, or has an unknown version, an invalid key or
    /// an invalid signature.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, PairingDataError> {
        let mut reader = Reader::new(bytes);
        let version = reader.u8()?;
        if version != VERSION {
            return Err(PairingDataError::Version { version });
        }

        let user = reader.lp()?;
        let device = DeviceId(reader.u32()?);
        let owner = Address::from_bytes(user, device)?;
        let kind = IdentityKind::from_tag(reader.u8()?)?;
        let identity = IdentityPublic::from_parts(kind, reader.lp()?)?;
        let authentication = AuthenticationPublic::from_bytes(reader.lp()?)?;
        let signature = Signature::from_bytes(reader.array()?);
        match reader.remaining() {
            0 => {}
            bytes => return Err(PairingDataError::Trailing { bytes }),
        }

        identity.verify_authentication_key(&owner, &authentication, &signature)?;
        Ok(Self { owner, identity, authentication, signature })
    }

    /// Encodes the data as the [module](self) describes.
    pub fn to_bytes(&self) -> Vec<u8> {
        Writer::default()
            .u8(VERSION)
            .lp(self.owner.user())
            .u32(self.owner.device().0)
            .u8(self.identity.kind().tag())
            .lp(self.identity.as_bytes())
            .lp(self.authentication.as_bytes())
            .raw(self.signature.as_bytes())
            .finish()
    }

    /// The new device. Check that it belongs to the local user before you add it.
    pub fn owner(&self) -> &Address {
        &self.owner
    }

    /// The entry for the user's device list.
    pub fn listed(&self, added_at: UnixSeconds) -> ListedDevice {
        ListedDevice {
            device: self.owner.device(),
            identity: self.identity,
            authentication: self.authentication,
            added_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::keys::AuthenticationKeyPair;

    fn pairing_data(user: &[u8], seed: u64) -> PairingData {
        let rng = &mut StdRng::seed_from_u64(seed);
        let identity = IdentityKeyPair::generate(rng);
        let authentication = AuthenticationKeyPair::generate(rng);
        let owner = Address::from_bytes(user, DeviceId(2)).unwrap();
        PairingData::new(owner, &identity, *authentication.public(), rng)
    }

    #[test]
    fn pairing_data_round_trips() {
        for user in [b"bob".as_slice(), &[0xff; 255], b"x"] {
            let shown = pairing_data(user, 1);
            let seen = PairingData::from_bytes(&shown.to_bytes()).unwrap();
            assert_eq!(seen, shown);
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_refused() {
        let bytes = pairing_data(b"bob", 1).to_bytes();
        for position in 0..bytes.len() {
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[position] ^= 1 << bit;
                assert!(PairingData::from_bytes(&flipped).is_err(), "bit {bit} of {position}");
            }
            assert!(PairingData::from_bytes(&bytes[..position]).is_err(), "cut at {position}");
        }
        let longer = [bytes.as_slice(), &[0]].concat();
        let trailing = Err(PairingDataError::Trailing { bytes: 1 });
        assert_eq!(PairingData::from_bytes(&longer), trailing);
        let later = [&[2], &bytes[1..]].concat();
        let version = Err(PairingDataError::Version { version: 2 });
        assert_eq!(PairingData::from_bytes(&later), version);
    }
}
