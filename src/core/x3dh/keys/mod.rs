//! The key types, and the rules by which keys and signatures are validated.
//!
//! | key | algorithm | holder |
//! |---|---|---|
//! | IK identity | Ed25519, as X25519 for DH | one per device |
//! | AK authentication | Ed25519, signs requests only | one per device |
//! | UK account | Ed25519, signs device lists only | one per user |
//! | operator | Ed25519, signs epochs and backups only | one per deployment |
//! | SPK signed prekey | X25519 | device |
//! | OPK one-time prekey | X25519 | device, one handshake |
//! | EK ephemeral | X25519 | initiator, one handshake |
//! | ratchet key | X25519 | one side of a session, one sending chain |
//! | KEM prekeys | ML-KEM-1024 | device, one handshake or as the last resort |
//! | KEM ratchet key | ML-KEM-1024 | responder of a session, one sending chain |
//!
//! * All public keys are validated when they are first parsed. So each key has exactly one
//!   encoding, and duplicates are equal byte by byte.
//!   * An Ed25519 key is a canonically encoded point that is torsion-free and not of low order.
//!   * An X25519 key is not of low order, and its u-coordinate is below p, so bit 255 is clear.
//!   * An ML-KEM key has only coefficients below the modulus.
//! * Servers and clients accept the same signatures, those that `verify_strict` of ed25519-dalek
//!   accepts: S is below the group order, R is canonical and not of low order, and the equation
//!   holds without the cofactor. Batch verification cannot enforce these rules, so each signature
//!   is verified on its own.
//! * A non-contributory Diffie-Hellman result is an error.
//! * Secret keys are erased when dropped, and are neither `Clone` nor `Debug`.

mod kem;
mod many_signatures;
mod public;
mod secret;
#[cfg(feature = "interop")]
mod xeddsa;

pub(crate) use kem::{KemCiphertext, KemRatchetKey, KemSecret};
pub use kem::{KemPreKeyId, KemPreKeyKind, KemPreKeyPair, KemPreKeyPublic};
pub(crate) use public::DhPublic;
pub use public::{
    AccountPublic, AuthenticationPublic, EphemeralPublic, IdentityKind, IdentityPublic, KeyError,
    OneTimePreKeyPublic, OperatorPublic, Signature, SignatureInvalid, SignedMessage,
    SignedPreKeyPublic,
};
pub use secret::{
    AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, NonContributory, OneTimePreKeyPair,
    OperatorKeyPair, SignedPreKeyPair,
};
pub(crate) use secret::{EphemeralKey, RatchetKey, SharedSecret};
