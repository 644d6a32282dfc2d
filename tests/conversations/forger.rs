//! Reads and writes envelopes with nothing but an identity key.

use oncekey_client::internal::Device;
use oncekey_types::{ByteString, PreKeyKind, TimestampMs};
use oncekey_x3dh::{
    AppAd, Bundle, Expectations, Suite, envelope,
    keys::{KemPreKeyId, KemPreKeyKind, KemPreKeyPublic, Signature, SignedPreKeyPublic},
    prekey::{BatchSignature, KemPreKey, SignedPreKey},
    ratchet::Ratchet,
};

use crate::packet::{Ciphertext, HANDSHAKE_AD, Packet, Payload};

pub(crate) fn open(keys: &Device, bytes: &[u8]) -> Option<Packet> {
    let unsealed = envelope::open(keys.local(), bytes).ok()?;
    Some(postcard::from_bytes(&unsealed.body).expect("packet.rs has the messenger's format"))
}

pub(crate) fn seal(from: &Device, to: &Device, packet: &Packet) -> Vec<u8> {
    let body = postcard::to_allocvec(packet).unwrap();
    envelope::seal(from.local(), to.address(), to.identity().public(), &body, &mut rand::rng())
        .unwrap()
}

/// Encrypts the first message of a new session. Returns `None` if the bundle has expired or is
/// another installation's.
pub(crate) fn begin_session(
    from: &Device,
    bundle: Bundle,
    payload: &Payload<'_>,
    now: TimestampMs,
) -> Option<Ciphertext> {
    let rng = &mut rand::rng();
    let signed_prekey = bundle.signed_prekey.key;
    let bundle = bundle.verify(now.to_seconds(), &Expectations::default()).ok()?;
    let initiated = bundle.initiate(from.local(), AppAd::new(HANDSHAKE_AD).unwrap(), rng).unwrap();
    // The renewal token is all zeros, and there is no crossing proof.
    let sealed = initiated.seal(&[0; 18]).unwrap();
    let mut ratchet = Ratchet::initiator(&sealed.session, &signed_prekey, rng).unwrap();
    Some(Ciphertext {
        session: *sealed.session.transcript().as_bytes(),
        handshake: Some(sealed.message),
        bytes: ratchet.encrypt(&postcard::to_allocvec(payload).unwrap(), rng),
    })
}

/// Leaves out the one-time prekey of X25519, which an attacker does not need.
pub(crate) fn parse_bundle(owner: &Device, fetched: &oncekey_api::bundle::Bundle) -> Bundle {
    let signature = |bytes: &ByteString| Signature::from_bytes(bytes.to_array().unwrap());
    let signed = fetched.signed_prekey.as_ref().unwrap();
    let (id, kind, kem) = match fetched.issued(PreKeyKind::MlKem1024) {
        Some(kem) => (KemPreKeyId::one_time(kem.id), KemPreKeyKind::OneTime, kem),
        None => {
            let kem = fetched.last_resort(PreKeyKind::MlKem1024).unwrap();
            (KemPreKeyId::last_resort(signed.id), KemPreKeyKind::LastResort, kem)
        }
    };
    Bundle {
        owner: owner.address().clone(),
        identity: *owner.identity().public(),
        signed_prekey: SignedPreKey {
            id: signed.id,
            key: SignedPreKeyPublic::from_bytes(&signed.key.0).unwrap(),
            created: signed.created.unwrap(),
            expires: signed.expires.unwrap(),
            min_suite: Suite::Pqxdh,
            signature: signature(&signed.signature),
        },
        one_time_prekey: None,
        kem_prekey: Some(KemPreKey {
            id,
            kind,
            key: KemPreKeyPublic::from_bytes(&kem.key.0).unwrap(),
            signature: BatchSignature::from_bytes(&kem.signature.0).unwrap(),
        }),
    }
}
