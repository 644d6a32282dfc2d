//! The Double Ratchet of Signal's specification (section 3), without header encryption, and with an
//! ML-KEM step in every round trip.
//!
//! ```text
//! X       = HKDF-SHA256-Extract(salt = RK, ikm = DH)
//! RK ‖ CK = HKDF-SHA256(salt = SS or zeros, ikm = X,
//!                       info = "Oncekey v2 ratchet" ‖ ratchet key ‖ share, 64)
//! MK      = HMAC-SHA256(CK, 0x01)
//! next CK = HMAC-SHA256(CK, 0x02)
//! header  = u8 version = 2 ‖ ratchet key[32] ‖ u32 PN ‖ u32 N ‖ lp(share)
//! message = header ‖ nonce[24] ‖ XChaCha20-Poly1305(MK, nonce, aad = th ‖ header, plaintext)
//! ```
//!
//! The first RK and `th` come from the handshake, and the responder's first ratchet key is its
//! signed prekey. As in section 3.5, each side generates its next ratchet key when it receives a
//! new one from its peer.
//!
//! The responder's *share* is a new ML-KEM-1024 key for each chain. The initiator's is a ciphertext
//! for that key, whose secret is SS. So a session whose state was copied heals even if the thief
//! can break X25519. A KEM secret beside Diffie-Hellman in the root chain follows Apple's PQ3
//! (Stebila, *Security analysis of the iMessage PQ3 protocol*, 2024). That one side always sends
//! the keys follows UniKEM (Auerbach et al., *How to Compare Bandwidth Constrained Two-Party Secure
//! Messaging Protocols*, USENIX Security 2025). This combination has no proof and no audit, and we
//! have not compared the two extractions with the text of PQ3's analysis.
//!
//! Every message has a random nonce, although its key is meant to be used only once. A device that
//! is restored from a backup derives the same message keys again. With a fixed nonce, it would then
//! reuse a key stream and leak plaintexts.
//!
//! ```
//! use oncekey_types::{SignedPreKeyId, UnixSeconds};
//! use oncekey_x3dh::{SessionKeys, Suite, keys::SignedPreKeyPair, ratchet::Ratchet};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let rng = &mut rand::rng();
//! # let now = UnixSeconds(1_790_000_000);
//! # let keys = SessionKeys::from_parts([1; 32].into(), [2; 32].into(), [3; 32]);
//! # let spk_b = SignedPreKeyPair::generate(SignedPreKeyId(1), Suite::Pqxdh, rng);
//! let mut alice = Ratchet::initiator(&keys, spk_b.public(), rng)?;
//! let message = alice.encrypt(b"hello, bob", rng);
//!
//! let (mut bob, plaintext) = Ratchet::responder(&keys, &spk_b, &message, now, rng)?;
//! assert_eq!(*plaintext, b"hello, bob");
//! let reply = bob.encrypt(b"hello, alice", rng);
//! assert_eq!(*alice.decrypt(&reply, now, rng)?, b"hello, alice");
//! # Ok(())
//! # }
//! ```

mod chain;
mod message;
mod session;
mod share;

pub use message::OVERHEAD_BYTES;
pub use session::{Ratchet, RatchetError, SKIPPED_MAX};
