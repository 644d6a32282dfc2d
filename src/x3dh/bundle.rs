//! Prekey bundles and their verification.
//!
//! Verification does not show whose identity key it is, unless the caller has [`Expectations`]: pin
//! the identity key of the first handshake and expect it in later ones.

use oncekey_types::UnixSeconds;

use crate::{
    address::Address,
    device_list::VerifiedDeviceList,
    keys::{IdentityKind, IdentityPublic, SignatureInvalid},
    prekey::{KemPreKey, OneTimePreKey, SignedPreKey},
    suite::Suite,
};

/// An unverified bundle of one device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bundle {
    /// The requested device. Never take it from the server's answer.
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
    #[error("only the plain profile supports identity keys of kind {kind:?}")]
    Kind { kind: IdentityKind },
    #[error("the identity key is not the pinned one")]
    Changed,
    #[error("the identity key is not in the signed device list")]
    NotListed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleError {
    #[error("the signature on the signed prekey is invalid")]
    SignedPreKeySignature,
    #[error("the signature on the one-time prekey is invalid")]
    OneTimePreKeySignature,
    #[error("the signature on the KEM prekey is invalid")]
    KemPreKeySignature,
    /// Only a server can cause this.
    #[error("the device requires PQXDH, but the bundle has no KEM prekey: ask another server")]
    KemPreKeyMissing,
    #[error("the signed prekey expired at {expires}")]
    Expired { expires: UnixSeconds },
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Bundle {
    /// Verifies the bundle at the time `now`.
    pub fn verify(
        self,
        now: UnixSeconds,
        expectations: &Expectations<'_>,
    ) -> Result<VerifiedBundle, BundleError> {
        expectations.check(&self.owner, &self.identity)?;
        self.signed_prekey
            .verify(&self.identity, &self.owner)
            .map_err(|SignatureInvalid| BundleError::SignedPreKeySignature)?;
        if let Some(opk) = &self.one_time_prekey {
            opk.verify(&self.identity, &self.owner)
                .map_err(|SignatureInvalid| BundleError::OneTimePreKeySignature)?;
        }
        match &self.kem_prekey {
            Some(kem) => kem
                .verify(&self.identity, &self.owner)
                .map_err(|SignatureInvalid| BundleError::KemPreKeySignature)?,
            None if self.signed_prekey.min_suite > Suite::X3dh => {
                return Err(BundleError::KemPreKeyMissing);
            }
            None => {}
        }
        let expires = self.signed_prekey.expires;
        if expires <= now {
            return Err(BundleError::Expired { expires });
        }
        Ok(VerifiedBundle(self))
    }
}

impl Expectations<'_> {
    /// Checks the identity key of a peer.
    pub fn check(&self, peer: &Address, identity: &IdentityPublic) -> Result<(), IdentityError> {
        match identity.kind() {
            IdentityKind::Ed25519 => {}
            kind @ IdentityKind::Curve25519 => return Err(IdentityError::Kind { kind }),
        }
        // A key that the list does not have is wrong, whatever was pinned.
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
    pub fn bundle(&self) -> &Bundle {
        &self.0
    }
}
