//! Secret keys.

use ed25519_dalek::{Signer, SigningKey};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use rand_core::CryptoRng;
use x25519_dalek::{ReusableSecret, StaticSecret};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::public::{
    AccountPublic, AuthenticationPublic, DhPublic, EphemeralPublic, IdentityPublic,
    OneTimePreKeyPublic, OperatorPublic, Signature, SignedPreKeyPublic,
};
#[cfg(feature = "interop")]
use super::{
    public::{IdentityKind, KeyError},
    xeddsa,
};
use crate::suite::Suite;

/// A Diffie-Hellman result was all zeros, because the public key has low order. An attacker knows
/// such a result without any secret key (RFC 7748, section 6.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the key agreement was not contributory")]
pub struct NonContributory;

/// The result of one Diffie-Hellman.
pub(crate) struct SharedSecret(x25519_dalek::SharedSecret);

impl SharedSecret {
    fn new(secret: x25519_dalek::SharedSecret) -> Result<Self, NonContributory> {
        if secret.was_contributory() { Ok(Self(secret)) } else { Err(NonContributory) }
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }
}

/// A device's identity key pair (IK). Signs only the messages that this crate defines.
pub struct IdentityKeyPair {
    secret: IdentitySecret,
    public: IdentityPublic,
}

enum IdentitySecret {
    Seed(SigningKey),
    #[cfg(feature = "interop")]
    Scalar(StaticSecret),
}

impl IdentityKeyPair {
    /// Generates an Ed25519 identity.
    pub fn generate<R: CryptoRng + ?Sized>(rng: &mut R) -> Self {
        Self::from_seed(&random_seed(rng))
    }

    /// Restores an Ed25519 identity from its seed.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(seed);
        let public = IdentityPublic::of_ed25519(&key);
        Self { secret: IdentitySecret::Seed(key), public }
    }

    /// The public key that peers pin and that verifies the device's prekeys.
    pub fn public(&self) -> &IdentityPublic {
        &self.public
    }

    /// The seed, to be stored; `None` when the identity was created from a scalar.
    pub fn to_seed(&self) -> Option<Zeroizing<[u8; 32]>> {
        match &self.secret {
            IdentitySecret::Seed(key) => Some(Zeroizing::new(key.to_bytes())),
            #[cfg(feature = "interop")]
            IdentitySecret::Scalar(_) => None,
        }
    }

    /// Signs `message`. Only XEdDSA uses `rng`.
    pub(crate) fn sign<R: CryptoRng + ?Sized>(&self, message: &[u8], rng: &mut R) -> Signature {
        match &self.secret {
            IdentitySecret::Seed(key) => {
                let _ = rng;
                Signature::from_bytes(key.sign(message).to_bytes())
            }
            #[cfg(feature = "interop")]
            IdentitySecret::Scalar(scalar) => {
                xeddsa::sign(scalar.as_bytes(), self.public.kind(), message, rng)
            }
        }
    }

    pub(crate) fn diffie_hellman(&self, other: &DhPublic) -> Result<SharedSecret, NonContributory> {
        SharedSecret::new(StaticSecret::from(*self.dh_secret()).diffie_hellman(&other.0))
    }

    /// The secret in its X25519 form.
    pub(crate) fn dh_secret(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(match &self.secret {
            IdentitySecret::Seed(key) => key.to_scalar_bytes(),
            #[cfg(feature = "interop")]
            IdentitySecret::Scalar(scalar) => scalar.to_bytes(),
        })
    }
}

#[cfg(feature = "interop")]
impl IdentityKeyPair {
    /// Creates an identity with a public key of type `kind` from a scalar; it signs with XEdDSA.
    /// Identities of other implementations may have no seed.
    ///
    /// # Errors
    ///
    /// [`KeyError`] if the public key of the scalar is invalid.
    pub fn from_scalar(kind: IdentityKind, scalar: &[u8; 32]) -> Result<Self, KeyError> {
        let public = IdentityPublic::from_parts(kind, &xeddsa::public_key(scalar, kind))?;
        Ok(Self { secret: IdentitySecret::Scalar(StaticSecret::from(*scalar)), public })
    }

    /// Creates an identity with a public key of type `kind` from an Ed25519 seed.
    ///
    /// # Errors
    ///
    /// For a Curve25519 identity, the errors of [`from_scalar`](Self::from_scalar).
    pub fn from_seed_as(kind: IdentityKind, seed: &[u8; 32]) -> Result<Self, KeyError> {
        match kind {
            IdentityKind::Ed25519 => Ok(Self::from_seed(seed)),
            IdentityKind::Curve25519 => {
                let scalar = Zeroizing::new(SigningKey::from_bytes(seed).to_scalar_bytes());
                Self::from_scalar(kind, &scalar)
            }
        }
    }
}

macro_rules! ed25519_pair {
    ($(#[$doc:meta])* $name:ident, $public:ident, $sign:vis) => {
        $(#[$doc])*
        pub struct $name {
            secret: SigningKey,
            public: $public,
        }

        impl $name {
            /// Makes a key pair from 32 random bytes.
            pub fn generate<R: CryptoRng + ?Sized>(rng: &mut R) -> Self {
                Self::from_seed(&random_seed(rng))
            }

            /// Derives the key pair from its seed (RFC 8032, section 5.1.5).
            pub fn from_seed(seed: &[u8; 32]) -> Self {
                let secret = SigningKey::from_bytes(seed);
                let public = $public::of(&secret);
                Self { secret, public }
            }

            /// The seed, to be stored.
            pub fn to_seed(&self) -> Zeroizing<[u8; 32]> {
                Zeroizing::new(self.secret.to_bytes())
            }

            /// The public key that verifies the signatures of this pair.
            pub fn public(&self) -> &$public {
                &self.public
            }

            /// Signs `message` as it is, without a label or a hash (RFC 8032, section 5.1.6).
            $sign fn sign(&self, message: &[u8]) -> Signature {
                Signature::from_bytes(self.secret.sign(message).to_bytes())
            }
        }

        // `SigningKey` erases itself.
        impl ZeroizeOnDrop for $name {}
    };
}

ed25519_pair! {
    /// A device's authentication key pair (AK). Signs only requests.
    AuthenticationKeyPair, AuthenticationPublic, pub
}
ed25519_pair! {
    /// A user's account key pair (UK). Signs only device lists.
    AccountKeyPair, AccountPublic, pub(crate)
}
ed25519_pair! {
    /// The key pair of a cluster's operator. It signs only backups, and the new epoch that a
    /// cluster gets when it is restored from one.
    OperatorKeyPair, OperatorPublic, pub
}

macro_rules! x25519_pair {
    ($(#[$doc:meta])* $name:ident, $id:ident, $public:ident
        $(, $(#[$field_doc:meta])* $field:ident: $type:ty)?) => {
        $(#[$doc])*
        pub struct $name {
            id: $id,
            $($field: $type,)?
            secret: StaticSecret,
            public: $public,
        }

        impl $name {
            /// Makes a key pair from 32 random bytes. A device must never use an `id` twice.
            pub fn generate<R: CryptoRng + ?Sized>(
                id: $id,
                $($field: $type,)?
                rng: &mut R,
            ) -> Self {
                Self::from_secret(id, $($field,)? &random_seed(rng))
            }

            /// Restores the key pair from the output of [`to_secret`](Self::to_secret).
            pub fn from_secret(id: $id, $($field: $type,)? secret: &[u8; 32]) -> Self {
                let secret = StaticSecret::from(*secret);
                let public = $public::of(x25519_dalek::PublicKey::from(&secret));
                Self { id, $($field,)? secret, public }
            }

            /// The secret, to be stored.
            pub fn to_secret(&self) -> Zeroizing<[u8; 32]> {
                Zeroizing::new(self.secret.to_bytes())
            }

            /// The id by which a first message refers to this key.
            pub fn id(&self) -> $id {
                self.id
            }

            $($(#[$field_doc])*
            pub fn $field(&self) -> $type {
                self.$field
            })?

            /// The public key that is signed and goes into a bundle.
            pub fn public(&self) -> &$public {
                &self.public
            }

            pub(crate) fn diffie_hellman(
                &self,
                other: &DhPublic,
            ) -> Result<SharedSecret, NonContributory> {
                SharedSecret::new(self.secret.diffie_hellman(&other.0))
            }
        }

        // `StaticSecret` erases itself.
        impl ZeroizeOnDrop for $name {}
    };
}

x25519_pair! {
    /// A signed prekey pair (SPK).
    SignedPreKeyPair, SignedPreKeyId, SignedPreKeyPublic,
    /// The weakest suite in which the device accepts handshakes with this key.
    min_suite: Suite
}
x25519_pair! {
    /// A one-time prekey pair (OPK).
    OneTimePreKeyPair, OneTimePreKeyId, OneTimePreKeyPublic
}

// `SigningKey` and `StaticSecret` erase themselves.
impl ZeroizeOnDrop for IdentityKeyPair {}

/// An initiator's ephemeral key pair (EK). Cannot be stored.
pub(crate) struct EphemeralKey {
    secret: ReusableSecret,
    public: EphemeralPublic,
}

impl EphemeralKey {
    pub(crate) fn generate<R: CryptoRng + ?Sized>(rng: &mut R) -> Self {
        let secret = ReusableSecret::random_from_rng(rng);
        let public = EphemeralPublic::of(x25519_dalek::PublicKey::from(&secret));
        Self { secret, public }
    }

    pub(crate) fn public(&self) -> &EphemeralPublic {
        &self.public
    }

    pub(crate) fn diffie_hellman(&self, other: &DhPublic) -> Result<SharedSecret, NonContributory> {
        SharedSecret::new(self.secret.diffie_hellman(&other.0))
    }
}

/// The key pair that one side of a Double Ratchet uses for one sending chain.
pub(crate) struct RatchetKey {
    secret: StaticSecret,
    public: DhPublic,
}

impl RatchetKey {
    pub(crate) fn generate<R: CryptoRng + ?Sized>(rng: &mut R) -> Self {
        Self::from_secret(&random_seed(rng))
    }

    pub(crate) fn from_secret(secret: &[u8; 32]) -> Self {
        let secret = StaticSecret::from(*secret);
        Self { public: DhPublic(x25519_dalek::PublicKey::from(&secret)), secret }
    }

    pub(crate) fn secret(&self) -> &[u8; 32] {
        self.secret.as_bytes()
    }

    pub(crate) fn public(&self) -> &DhPublic {
        &self.public
    }

    pub(crate) fn diffie_hellman(&self, other: &DhPublic) -> Result<SharedSecret, NonContributory> {
        SharedSecret::new(self.secret.diffie_hellman(&other.0))
    }
}

fn random_seed<R: CryptoRng + ?Sized>(rng: &mut R) -> Zeroizing<[u8; 32]> {
    let mut seed = Zeroizing::new([0; 32]);
    rng.fill_bytes(&mut *seed);
    seed
}

#[cfg(test)]
mod tests {
    use core::fmt::Debug;

    use rand::{SeedableRng, rngs::StdRng};
    use serde::Serialize;
    use static_assertions::{assert_impl_all, assert_not_impl_any};

    use super::*;
    use crate::keys::{KemPreKeyPair, KemRatchetKey, KemSecret};

    macro_rules! assert_secret {
        ($($name:ty),+ $(,)?) => {$(
            assert_impl_all!($name: ZeroizeOnDrop);
            assert_not_impl_any!($name: Clone, Debug, Serialize);
        )+};
    }

    assert_secret!(
        IdentityKeyPair,
        AuthenticationKeyPair,
        AccountKeyPair,
        OperatorKeyPair,
        SignedPreKeyPair,
        OneTimePreKeyPair,
        KemPreKeyPair,
        crate::schedule::SessionKeys,
        crate::schedule::RootKey,
        crate::schedule::ChainKey,
        crate::plain::Agreed,
        crate::responder::Payload,
        crate::ratchet::Ratchet,
    );
    // The inner types erase themselves.
    assert_impl_all!(SigningKey: ZeroizeOnDrop);
    assert_impl_all!(StaticSecret: ZeroizeOnDrop);
    assert_impl_all!(ReusableSecret: ZeroizeOnDrop);
    assert_impl_all!(x25519_dalek::SharedSecret: ZeroizeOnDrop);
    assert_impl_all!(ml_kem::DecapsulationKey1024: ZeroizeOnDrop);
    assert_not_impl_any!(EphemeralKey: Clone, Debug, Serialize);
    assert_not_impl_any!(RatchetKey: Clone, Debug, Serialize);
    assert_not_impl_any!(KemRatchetKey: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::envelope::Unsealed: Clone, Debug, Serialize);
    assert_not_impl_any!(SharedSecret: Clone, Debug, Serialize);
    assert_not_impl_any!(KemSecret: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::schedule::Ikm: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::schedule::SharedKey: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::schedule::InitialKey: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::responder::Opened: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::responder::Accepted: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::initiator::Initiated: Clone, Debug, Serialize);
    assert_not_impl_any!(crate::initiator::Sealed: Clone, Debug, Serialize);

    #[test]
    fn a_key_agreement_with_a_point_of_low_order_is_refused() {
        // Parsing refuses such a key already.
        let low = DhPublic([0; 32].into());
        let identity = IdentityKeyPair::generate(&mut StdRng::seed_from_u64(3));
        assert_eq!(identity.diffie_hellman(&low).err(), Some(NonContributory));
    }
}
