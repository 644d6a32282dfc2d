//! Sealed sender: the service that delivers an envelope (its carrier) learns only the recipient and
//! a padded size.
//!
//! ```text
//! envelope = header ‖ HPKE-Seal(IK_R, info = "Oncekey v1 envelope", aad = header, content)
//! header   = u8 version = 1 ‖ enc[32] ‖ hint("address", R) ‖ hint("identity", IK_R) ‖ check[4]
//! content  = S ‖ IK_S ‖ mac[32] ‖ u32 len ‖ body ‖ zeros up to the next size
//!
//! hint(name, x) = the first 4 bytes of SHA-256(lp("Oncekey v1 envelope " ‖ name) ‖ enc ‖ x)
//! check = hint("check", both hints)
//! K     = HKDF-SHA256(salt = 0³², ikm = DH(IK_S, IK_R), info = "Oncekey v1 envelope MAC", 32)
//! mac   = HMAC-SHA256(K, S ‖ IK_S ‖ R ‖ IK_R ‖ enc ‖ body)
//! ```
//!
//! S and R are the addresses of the sender and the recipient, as `lp(user) ‖ u32 device`. An
//! identity key is `u8 kind ‖ key[32]`. HPKE is RFC 9180 in base mode with DHKEM(X25519,
//! HKDF-SHA256), HKDF-SHA256 and ChaCha20-Poly1305; it takes the identity key in its X25519 form.
//!
//! HPKE in base mode does not authenticate the sender, so the content has a MAC. The MAC proves to
//! the recipient that the holder of IK_S sealed the body, even if the recipient's ratchet then
//! fails to decrypt that body. It is deniable: it proves nothing to a third party, because the
//! recipient could have computed it, too.
//!
//! The hints have no role in security. They let a device tell that an envelope was meant for
//! another device or installation, and report that instead of a failed decryption. `check` is a
//! checksum of the hints, so that a damaged header is not mistaken for such a misdelivery.
//!
//! An envelope has no forward secrecy and does not detect replays; its body must provide both. An
//! attacker with the recipient's identity key can open all recorded envelopes, and can forge
//! envelopes from anybody to that recipient.

use alloc::vec::Vec;

use hkdf::hmac::{Hmac, Mac};
use hpke::{
    Deserializable, HpkeError, Kem, OpModeR, OpModeS, Serializable,
    aead::{AeadTag, ChaCha20Poly1305},
    inout::InOutBuf,
    kdf::HkdfSha256,
    kem::X25519HkdfSha256,
};
use oncekey_types::{DeviceId, limits};
use rand_core::CryptoRng;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::{
    address::Address,
    encode::{Reader, Truncated, Writer},
    initiator::LocalDevice,
    keys::{IdentityPublic, NonContributory, SharedSecret},
    schedule::{TAG_BYTES, derive, hmac},
};

/// Every envelope is padded to one of these lengths, in bytes. The smallest has room for a PQXDH
/// handshake and a short message, so that a first message looks like a later one.
pub const SIZES: [usize; 4] = [2560, 8 * 1024, 32 * 1024, 96 * 1024];

/// The longest body, in bytes. It fits even if the sender has the longest possible name.
pub const BODY_MAX_BYTES: usize =
    SIZES[SIZES.len() - 1] - OVERHEAD_BYTES - limits::USER_ID_MAX_BYTES;

/// The format version. A number must never be reused.
const VERSION: u8 = 1;
const LABEL_HPKE: &[u8] = b"Oncekey v1 envelope";
const LABEL_MAC: &[u8] = b"Oncekey v1 envelope MAC";
const LABEL_ADDRESS: &[u8] = b"Oncekey v1 envelope address";
const LABEL_IDENTITY: &[u8] = b"Oncekey v1 envelope identity";
const LABEL_CHECK: &[u8] = b"Oncekey v1 envelope check";

const HEADER_BYTES: usize = 1 + 32 + 3 * 4;
/// The length of an envelope without the sender's name, the body and the padding. The terms are the
/// header, the rest of S, IK_S, `mac`, `len` and HPKE's tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + (2 + 4) + 33 + 32 + 4 + TAG_BYTES;

type Dhkem = X25519HkdfSha256;

/// Why a body was not sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SealError {
    /// The body is over [`BODY_MAX_BYTES`].
    #[error("the body has {bytes} bytes, over the limit of {BODY_MAX_BYTES}")]
    TooLong {
        /// The length of the body that was refused.
        bytes: usize,
    },
    /// The recipient's identity key is unfit for a key agreement.
    #[error(transparent)]
    NonContributory(#[from] NonContributory),
}

/// Why an envelope was not opened. The reason is derived from unauthenticated bytes, which the
/// carrier can choose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// The format is not version 1.
    #[error("version {version} of envelopes is not supported")]
    Version {
        /// The first byte of the envelope.
        version: u8,
    },
    /// The envelope is truncated or modified, or was not sealed by the identity key that it
    /// contains.
    #[error("the envelope is damaged or not authentic")]
    Damaged,
    /// The envelope is for another address.
    #[error("the envelope is for another device")]
    DeviceMismatch,
    /// The envelope is for this address with another identity key, as after a reinstallation.
    #[error("the envelope is for another installation of this device")]
    InstallationMismatch,
}

impl From<Truncated> for EnvelopeError {
    fn from(_: Truncated) -> Self {
        Self::Damaged
    }
}

/// The content of an envelope.
pub struct Unsealed {
    /// Who the sender claims to be. Trust this claim only if `identity` is the key that you trust
    /// for this address.
    pub sender: Address,
    /// The identity key whose holder has sealed the envelope.
    pub identity: IdentityPublic,
    /// The body, without padding.
    pub body: Zeroizing<Vec<u8>>,
}

/// The length of the shortest body that `from` seals in the same one of the [`SIZES`] as a body of
/// `bytes`. Padding a body to this length makes two envelopes look alike, and tells its recipient
/// no more than the size.
pub fn shortest_body_like(from: &Address, bytes: usize) -> usize {
    let overhead = OVERHEAD_BYTES + from.user().len();
    let smaller = SIZES[..SIZES.len() - 1].iter().rfind(|size| **size < overhead + bytes);
    smaller.map_or(0, |size| size + 1 - overhead)
}

/// Seals `body` for the device `to`, in the smallest of the [`SIZES`] that holds it.
///
/// # Errors
///
/// - [`SealError::TooLong`] if `body` exceeds [`BODY_MAX_BYTES`].
/// - [`SealError::NonContributory`] if the key agreement with `to_identity` fails.
pub fn seal<R: CryptoRng + ?Sized>(
    from: LocalDevice<'_>,
    to: &Address,
    to_identity: &IdentityPublic,
    body: &[u8],
    mut rng: &mut R,
) -> Result<Vec<u8>, SealError> {
    seal_dyn(from, to, to_identity, body, &mut rng)
}

/// Implements [`seal`]. This function is not generic, so that HPKE is compiled once in this crate
/// and not in each caller.
fn seal_dyn(
    from: LocalDevice<'_>,
    to: &Address,
    to_identity: &IdentityPublic,
    body: &[u8],
    mut rng: &mut dyn CryptoRng,
) -> Result<Vec<u8>, SealError> {
    let too_long = SealError::TooLong { bytes: body.len() };
    if body.len() > BODY_MAX_BYTES {
        return Err(too_long);
    }
    let needed = OVERHEAD_BYTES + from.address.user().len() + body.len();
    let size = SIZES.into_iter().find(|size| needed <= *size).ok_or(too_long)?;
    let len = u32::try_from(body.len()).map_err(|_| too_long)?;

    // enc, context = SetupBaseS(IK_R, info) (RFC 9180, section 5.1.1)
    let recipient_key = <Dhkem as Kem>::PublicKey::from_bytes(to_identity.dh().as_bytes())
        .map_err(|_| NonContributory)?;
    let (enc, mut context) = hpke::setup_sender_with_rng::<ChaCha20Poly1305, HkdfSha256, Dhkem>(
        &OpModeS::Base,
        &recipient_key,
        LABEL_HPKE,
        &mut rng,
    )
    .map_err(|_| NonContributory)?;
    let header = Header::new(enc.to_bytes().into(), to, to_identity);

    // Authenticate the sender with a MAC whose key comes from DH(IK_S, IK_R).
    let sender = device_bytes(from.address, from.identity.public());
    let secret = from.identity.diffie_hellman(to_identity.dh())?;
    let mac = mac(&secret, &sender, &device_bytes(to, to_identity), &header.enc, body);

    // The buffer never grows and is encrypted in place, so no copy of the body stays in memory.
    let mut envelope = Writer::with_capacity(size)
        .raw(&header.to_bytes())
        .raw(&sender)
        .raw(&mac.finalize().into_bytes())
        .u32(len)
        .raw(body)
        .finish();
    envelope.resize(size - TAG_BYTES, 0);

    let (header, content) = envelope.split_at_mut(HEADER_BYTES);
    let tag = context.seal_inout_detached(content.into(), header).map_err(|_| too_long)?;
    envelope.extend_from_slice(&tag.to_bytes());
    Ok(envelope)
}

/// Opens an envelope for the device `me`, and verifies that the identity key in it has sealed it.
///
/// # Errors
///
/// [`EnvelopeError`] if the envelope has an unknown version, is meant for another device or
/// installation, or is damaged or forged.
pub fn open(me: LocalDevice<'_>, bytes: &[u8]) -> Result<Unsealed, EnvelopeError> {
    let header = Header::parse(bytes)?;

    // Compare the hints with those that an envelope for this device would have.
    let expected = Header::new(header.enc, me.address, me.identity.public());
    if header.address != expected.address {
        return Err(EnvelopeError::DeviceMismatch);
    }
    if header.identity != expected.identity {
        return Err(EnvelopeError::InstallationMismatch);
    }

    let content = decrypt(me, &header.enc, bytes).map_err(|_| EnvelopeError::Damaged)?;
    authenticate(me, &header.enc, &content).ok_or(EnvelopeError::Damaged)
}

/// Decrypts the content with HPKE. The caller has checked that the envelope has one of the
/// [`SIZES`], so it is long enough for a header and a tag.
fn decrypt(
    me: LocalDevice<'_>,
    enc: &[u8; 32],
    envelope: &[u8],
) -> Result<Zeroizing<Vec<u8>>, HpkeError> {
    let (header, rest) = envelope.split_at(HEADER_BYTES);
    let (ciphertext, tag) = rest.split_at(rest.len() - TAG_BYTES);

    let mut content = Zeroizing::new(ciphertext.to_vec());
    hpke::single_shot_open_inout_detached::<ChaCha20Poly1305, HkdfSha256, Dhkem>(
        &OpModeR::Base,
        &Deserializable::from_bytes(&*me.identity.dh_secret())?,
        &Deserializable::from_bytes(enc)?,
        LABEL_HPKE,
        InOutBuf::from(content.as_mut_slice()),
        header,
        &AeadTag::from_bytes(tag)?,
    )?;
    Ok(content)
}

/// Parses the content and verifies its MAC. Anybody can encrypt to an identity key, so the content
/// can be anything.
fn authenticate(me: LocalDevice<'_>, enc: &[u8; 32], content: &[u8]) -> Option<Unsealed> {
    let mut reader = Reader::new(content);
    let sender = Address::from_bytes(reader.lp().ok()?, DeviceId(reader.u32().ok()?)).ok()?;
    let identity = IdentityPublic::from_tagged_bytes(reader.take(33).ok()?).ok()?;
    let claimed_mac = reader.take(32).ok()?;
    let len = usize::try_from(reader.u32().ok()?).ok()?;
    let body = reader.take(len).ok()?;
    let padding = reader.take(reader.remaining()).ok()?;

    // Only the holder of the claimed identity key, or this device, can have computed the MAC.
    let secret = me.identity.diffie_hellman(identity.dh()).ok()?;
    let recipient = device_bytes(me.address, me.identity.public());
    let mac = mac(&secret, &device_bytes(&sender, &identity), &recipient, enc, body);
    mac.verify_slice(claimed_mac).ok()?;

    // The MAC does not cover the padding, so only zeros are allowed there.
    if padding.iter().any(|byte| *byte != 0) {
        return None;
    }
    Some(Unsealed { sender, identity, body: Zeroizing::new(body.to_vec()) })
}

/// Computes `HMAC-SHA256(K, S ‖ IK_S ‖ R ‖ IK_R ‖ enc ‖ body)`, where K is derived from `secret`.
/// The caller finalizes or verifies the result.
fn mac(
    secret: &SharedSecret,
    sender: &[u8],
    recipient: &[u8],
    enc: &[u8; 32],
    body: &[u8],
) -> Hmac<Sha256> {
    let mac = hmac(&derive(None, secret.as_bytes(), &[LABEL_MAC]));
    mac.chain_update(sender).chain_update(recipient).chain_update(enc).chain_update(body)
}

fn address_bytes(address: &Address) -> Vec<u8> {
    Writer::default().lp(address.user()).u32(address.device().0).finish()
}

fn device_bytes(address: &Address, identity: &IdentityPublic) -> Vec<u8> {
    [address_bytes(address).as_slice(), &identity.to_tagged_bytes()].concat()
}

/// The part of an envelope that is not encrypted.
struct Header {
    /// The encapsulated key of HPKE. It is new for every envelope and salts the hints, so that they
    /// do not repeat.
    enc: [u8; 32],
    /// The hint of the recipient's address.
    address: [u8; 4],
    /// The hint of the recipient's identity key.
    identity: [u8; 4],
}

impl Header {
    fn new(enc: [u8; 32], to: &Address, to_identity: &IdentityPublic) -> Self {
        let address = hint(LABEL_ADDRESS, &enc, &address_bytes(to));
        let identity = hint(LABEL_IDENTITY, &enc, &to_identity.to_tagged_bytes());
        Self { enc, address, identity }
    }

    fn parse(envelope: &[u8]) -> Result<Self, EnvelopeError> {
        let mut reader = Reader::new(envelope);
        match reader.u8()? {
            VERSION => {}
            version => return Err(EnvelopeError::Version { version }),
        }
        let header =
            Self { enc: reader.array()?, address: reader.array()?, identity: reader.array()? };

        if !SIZES.contains(&envelope.len()) {
            return Err(EnvelopeError::Damaged);
        }
        // Encoding the header again recomputes `check`.
        if !envelope.starts_with(&header.to_bytes()) {
            return Err(EnvelopeError::Damaged);
        }
        Ok(header)
    }

    fn to_bytes(&self) -> Vec<u8> {
        let hints = [self.address, self.identity].concat();
        let check = hint(LABEL_CHECK, &self.enc, &hints);
        Writer::default().u8(VERSION).raw(&self.enc).raw(&hints).raw(&check).finish()
    }
}

fn hint(label: &[u8], enc: &[u8; 32], value: &[u8]) -> [u8; 4] {
    let hash = Sha256::digest(Writer::default().lp(label).raw(enc).raw(value).finish());
    core::array::from_fn(|index| hash[index])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::IdentityKeyPair;

    /// Whoever encrypts an envelope chooses its content, so only the MAC stands against these
    /// changes.
    #[test]
    fn the_mac_binds_the_sender_the_recipient_the_encapsulation_and_the_body() {
        let rng = &mut rand::rng();
        let [alice, bob, carol] = [b"alice", b"bobby", b"carol"].map(|user| {
            (Address::from_bytes(user, DeviceId(1)).unwrap(), IdentityKeyPair::generate(rng))
        });
        let [alice, bob, carol] =
            [&alice, &bob, &carol].map(|(address, identity)| LocalDevice { address, identity });
        let sealed = seal(alice, bob.address, bob.identity.public(), b"hello", rng).unwrap();
        let enc = Header::parse(&sealed).unwrap().enc;
        let content = decrypt(bob, &enc, &sealed).unwrap();
        assert!(authenticate(bob, &enc, &content).is_some());

        assert!(authenticate(bob, &[9; 32], &content).is_none());
        assert!(authenticate(carol, &enc, &content).is_none());
        assert!(
            authenticate(LocalDevice { address: carol.address, ..bob }, &enc, &content).is_none()
        );
        // Bob and Alice have the same MAC key, so a reflection must fail on the order of the names.
        for (claimed, me) in [(carol, bob), (bob, alice)] {
            let sender = device_bytes(claimed.address, claimed.identity.public());
            let forged = [&sender, &content[sender.len()..]].concat();
            assert!(authenticate(me, &enc, &forged).is_none());
        }
        // The bits are those of all fields and of some padding. The sign of IK_S does not change
        // the MAC key.
        for bit in 0..8 * 100 {
            let mut changed = content.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(authenticate(bob, &enc, &changed).is_none(), "bit {bit}");
        }
    }
}
