//! The handshakes X3DH and PQXDH, the Double Ratchet, and sealed sender.
//!
//! The handshake has two profiles:
//!
//! * The native profile, in all modules except [`plain`]. Prekeys are signed with their owner, id
//!   and expiry; the shared secret is bound to the names, devices and keys of both sides; the first
//!   message has a payload. The formulas are in the documentation of [`prekey`] and [`device_list`]
//!   (signatures), [`schedule`] (key schedule), [`message`] (wire format), [`initiator`] and
//!   [`responder`].
//! * The [`plain`] profile: X3DH as specified by Signal, compatible with the Python package X3DH.
//!
//! Citations such as "X3DH, section 3.3" refer to Signal's specifications,
//! <https://signal.org/docs/>.
//!
//! The handshake is PQXDH if the bundle has a KEM prekey, and X3DH otherwise ([`Suite`]). A device
//! can state in its signed prekey that it requires PQXDH. A server then cannot downgrade the
//! handshake by leaving out the KEM prekey.
//!
//! Each step has its own type, so no check can be skipped. The first line shows Alice's steps, and
//! the second shows Bob's:
//!
//! ```text
//! Bundle ── verify ──▶ VerifiedBundle ── initiate ──▶ Initiated ── seal ──▶ Sealed
//! bytes ── ReceivedMessage::parse ── open ──▶ Opened ── accept ──▶ Accepted ── commit ──▶ Delivered
//! ```
//!
//! ```
//! use oncekey_types::{DeviceId, SignedPreKeyId, UnixSeconds, UserId};
//! use oncekey_x3dh::{
//!     Address, AppAd, Bundle, Expectations, LocalDevice, ReceivedMessage, Suite,
//!     keys::{IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, SignedPreKeyPair},
//! };
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let rng = &mut rand::rng();
//! let now = UnixSeconds(1_790_000_000);
//! let expires = UnixSeconds(now.0 + 90 * 24 * 3600);
//!
//! // Bob publishes.
//! let bob = Address::new(&UserId::new("bob")?, DeviceId(1));
//! let ik_b = IdentityKeyPair::generate(rng);
//! let spk_b = SignedPreKeyPair::generate(SignedPreKeyId(1), Suite::Pqxdh, rng);
//! let kem_b = KemPreKeyPair::generate(KemPreKeyId(1), KemPreKeyKind::LastResort, rng);
//! let bundle = Bundle {
//!     owner: bob.clone(),
//!     identity: *ik_b.public(),
//!     signed_prekey: spk_b.sign(&ik_b, &bob, now, expires, rng),
//!     one_time_prekey: None,
//!     kem_prekey: Some(kem_b.sign(&ik_b, &bob, rng)),
//! };
//!
//! // Alice fetches, verifies and sends.
//! let alice = Address::new(&UserId::new("alice")?, DeviceId(1));
//! let ik_a = IdentityKeyPair::generate(rng);
//! let local = LocalDevice { address: &alice, identity: &ik_a };
//! let sealed = bundle
//!     .verify(now, &Expectations::default())?
//!     .initiate(local, AppAd::default(), rng)?
//!     .seal(b"hello, bob")?;
//!
//! // Bob opens, stores and only then reads.
//! let local = LocalDevice { address: &bob, identity: &ik_b };
//! let delivered = ReceivedMessage::parse(&sealed.message, &bob)?
//!     .open(local, &spk_b, None, Some(&kem_b), AppAd::default())?
//!     .accept(&Expectations { identity: Some(ik_a.public()), ..Expectations::default() })?
//!     .commit(|record| {
//!         // Insert record.dedup(), delete the one-time prekeys, store record.session().
//!         Ok::<(), std::io::Error>(())
//!     })?;
//! assert_eq!(delivered.payload.as_bytes(), b"hello, bob");
//! assert_eq!(delivered.record.session().root().as_bytes(), sealed.session.root().as_bytes());
//! # Ok(())
//! # }
//! ```
//!
//! The crate does no I/O: times and random generators are arguments. A handshake ends with
//! [`SessionKeys`], from which you start our [`ratchet`] or your own. An [`envelope`] hides the
//! sender of a message from the service that delivers it.
//!
//! # Key compromise
//!
//! To compute the shared secret SK of a recorded handshake, an attacker needs secret keys for all
//! three of these parts:
//!
//! 1. For DH1: IK_A or SPK_B.
//! 2. For DH2 to DH4: either EK_A, or all of IK_B, SPK_B and OPK_B (if a one-time prekey was used).
//! 3. For SS, in PQXDH only: Bob's KEM prekey.
//!
//! So a one-time prekey provides forward secrecy only once the device has deleted its secret. A
//! quantum computer can recover all of these keys except the KEM prekey.
#![cfg_attr(not(test), no_std)]
#![deny(missing_docs)]

extern crate alloc;

mod address;
pub mod aead;
pub mod bundle;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
pub mod device_list;
mod encode;
pub mod envelope;
mod failure;
pub mod initiator;
pub mod keys;
pub mod message;
pub mod pairing;
pub mod plain;
pub mod prekey;
pub mod ratchet;
pub mod responder;
mod safety_number;
pub mod schedule;
mod suite;
#[cfg(test)]
mod tests;

pub use address::{Address, InvalidAddress, UserTooLong};
pub use bundle::{Bundle, Expectations, VerifiedBundle};
pub use failure::Failure;
pub use initiator::LocalDevice;
pub use responder::ReceivedMessage;
pub use safety_number::{InvalidSafetyCode, SafetyNumber};
pub use schedule::{AppAd, DedupKey, SessionKeys};
pub use suite::Suite;
