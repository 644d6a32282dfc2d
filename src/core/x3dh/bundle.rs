//! Prekey bundles and their verification.
//!
//! Verification alone does not show whom the identity key belongs to. For that, the caller passes
//! [`Expectations`]: pin the identity key of the first handshake, and expect it in later ones.

use oncekey_types::UnixSeconds;

use crate::{
    address::Address,
    device_list::VerifiedDeviceList,
    keys::{IdentityKind, IdentityPublic, SignatureInvalid},
    prekey::{KemPreKey, OneTimePreKey, SignedPreKey},
};

/// An unverified bundle of one device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bundle {
    /// The device whose bundle the caller asked for. Never take this address from the server's
    /// response, or the server could substitute the valid bundle of another device.
    pub owner: Address,
    /// Its identity key (IK).
    pub identity: IdentityPublic,
    /// Its signed prekey (SPK).
    pub signed_prekey: SignedPreKey,
    /// A one-time prekey (OPK), if there is one.
    pub one_time_prekey: Option<OneTimePreKey>,
    /// A KEM prekey. With it, the handshake is PQXDH, otherwise X3DH.
    pub kem_prekey: Option<KemPreKey>,
}

/// What the caller already knows about a peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expectations<'a> {
    /// The identity key that was pinned for the device.
    pub identity: Option<&'a IdentityPublic>,
    /// The user's device list, verified under the pinned account key.
    pub devices: Option<&'a VerifiedDeviceList>,
}

/// The identity key of a peer is not the expected one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The native profile takes only Ed25519 identity keys.
    #[error("only the plain profile supports identity keys of kind {kind:?}")]
    Kind {
        /// The kind of the peer's key.
        kind: IdentityKind,
    },
    /// The key differs from [`Expectations::identity`].
    #[error("the identity key is not the pinned one")]
    Changed,
    /// [`Expectations::devices`] does not have the device with this key.
    #[error("the identity key is not in the signed device list")]
    NotListed,
}

/// Why a bundle must not be used for a handshake (X3DH, section 3.3).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleError {
    /// The signature on the signed prekey is invalid. It also covers the key's owner, id, validity
    /// period and minimum suite.
    #[error("the signature on the signed prekey is invalid")]
    SignedPreKeySignature,
    /// The identity key has not signed this one-time prekey for this owner.
    #[error("the signature on the one-time prekey is invalid")]
    OneTimePreKeySignature,
    /// The signature on the KEM prekey is invalid. It also covers the key's owner and id, and
    /// whether it is a one-time or a last-resort prekey.
    #[error("the signature on the KEM prekey is invalid")]
    KemPreKeySignature,
    /// The signed prekey requires PQXDH, but the KEM prekey is missing. Only a server can cause
    /// this.
    #[error("the device requires PQXDH, but the bundle has no KEM prekey: ask another server")]
    KemPreKeyMissing,
    /// The owner has not rotated its signed prekey in time, a server hands out an old one, or the
    /// local clock is ahead.
    #[error("the signed prekey expired at {expires}")]
    Expired {
        /// The first second at which the key is no longer valid.
        expires: UnixSeconds,
    },
    /// The identity key is not the one that the caller expects.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Bundle {
    /// Verifies the bundle's identity key, signatures and expiry (X3DH and PQXDH, section 3.3).
    ///
    /// # Errors
    ///
    /// - [`BundleError::Identity`] if the identity key does not meet `expectations`.
    /// - One of the signature variants if the identity key has not signed a prekey for this owner.
    /// - [`BundleError::KemPreKeyMissing`] if the device requires PQXDH and there is no KEM prekey.
    /// - [`BundleError::Expired`] if the signed prekey has expired at `now`.
    pub fn verify(
        self,
        now: UnixSeconds,
        expectations: &Expectations<'_>,
    ) -> Result<VerifiedBundle, BundleError> {
        expectations.check(&self.owner, &self.identity)?;

        // The identity key must have signed every prekey. Signal's X3DH leaves the one-time prekey
        // unsigned; the module `prekey` explains why we sign it.
        self.signed_prekey
            .verify(&self.identity, &self.owner)
            .map_err(|SignatureInvalid| BundleError::SignedPreKeySignature)?;
        if let Some(opk) = &self.one_time_prekey {
            opk.verify(&self.identity, &self.owner)
                .map_err(|SignatureInvalid| BundleError::OneTimePreKeySignature)?;
        }
        if let Some(kem) = &self.kem_prekey {
            kem.verify(&self.identity, &self.owner)
                .map_err(|SignatureInvalid| BundleError::KemPreKeySignature)?;
        }

        // A server could downgrade the handshake to X3DH by leaving out the KEM prekey. It cannot
        // change `min_suite`, which the signature of the signed prekey covers.
        if self.signed_prekey.min_suite.uses_kem() && self.kem_prekey.is_none() {
            return Err(BundleError::KemPreKeyMissing);
        }

        // The expiry is signed too, so a server cannot hand out an old signed prekey forever.
        let expires = self.signed_prekey.expires;
        if expires <= now {
            return Err(BundleError::Expired { expires });
        }

        Ok(VerifiedBundle(self))
    }
}

impl Expectations<'_> {
    /// Checks that `identity` is the key that the caller expects for the device `peer`. Without a
    /// pinned key and a device list, every Ed25519 key passes (trust on first use).
    ///
    /// # Errors
    ///
    /// [`IdentityError`] if the key is not an Ed25519 key, is not in the device list, or differs
    /// from the pinned key.
    pub fn check(&self, peer: &Address, identity: &IdentityPublic) -> Result<(), IdentityError> {
        match identity.kind() {
            IdentityKind::Ed25519 => {}
            kind @ IdentityKind::Curve25519 => return Err(IdentityError::Kind { kind }),
        }

        // A key that is not in the device list is wrong, even if it is the pinned one.
        if self.devices.is_some_and(|devices| !devices.lists(peer, identity)) {
            return Err(IdentityError::NotListed);
        }
        if self.identity.is_some_and(|pinned| pinned != identity) {
            return Err(IdentityError::Changed);
        }
        Ok(())
    }
}

/// A verified bundle. Not `Clone`, because it must be used for only one handshake.
#[derive(Debug)]
pub struct VerifiedBundle(pub(crate) Bundle);

impl VerifiedBundle {
    /// The keys whose signatures were verified.
    pub fn bundle(&self) -> &Bundle {
        &self.0
    }
}
