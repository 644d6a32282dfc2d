//! The native profile, and safety numbers.
//!
//! | op | does |
//! |---|---|
//! | `native` | a whole handshake from its private keys: every value by its name in the formulas |
//! | `open` | Bob opens an initial message |
//! | `safety_number` | the 60 digits that two users compare |

use hex::encode;
use oncekey_types::{DeviceId, OneTimePreKeyId, SignedPreKeyId};
use oncekey_x3dh::{
    Address, AppAd, Expectations, Failure, LocalDevice, ReceivedMessage, SafetyNumber, Suite,
    conformance::{Native, TraceError},
    keys::{
        IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, KeyError, OneTimePreKeyPair,
        SignedPreKeyPair,
    },
    message::InitialMessage,
};
use serde_json::{Value, json};

use crate::fields::{Fields, OpError};

/// Bob's private keys.
struct Bob {
    identity: IdentityKeyPair,
    spk: SignedPreKeyPair,
    opk: Option<OneTimePreKeyPair>,
    kem: Option<KemPreKeyPair>,
    app_ad: Vec<u8>,
}

impl Bob {
    fn of(request: Fields<'_>) -> Result<Self, OpError> {
        let spk_id = SignedPreKeyId(request.number("spk_id")?);
        let opk = match (request.optional_bytes("opk_priv")?, request.number("opk_id")) {
            (None, Err(_)) => None,
            (Some(_), Ok(id)) => Some(OneTimePreKeyPair::from_secret(
                OneTimePreKeyId(id),
                &request.secret("opk_priv")?,
            )),
            _ => return Err(OpError::malformed("opk_id and opk_priv go together")),
        };
        let kem = match request.optional_bytes("kem_seed")? {
            None => None,
            Some(_) => Some(KemPreKeyPair::from_seed(
                KemPreKeyId(request.number("kem_id")?),
                KemPreKeyKind::OneTime,
                &request.secret("kem_seed")?,
            )),
        };
        Ok(Self {
            identity: IdentityKeyPair::from_seed(&request.secret("ikB_seed")?),
            spk: SignedPreKeyPair::from_secret(spk_id, Suite::X3dh, &request.secret("spk_priv")?),
            opk,
            kem,
            app_ad: request.optional_bytes("app_ad")?.unwrap_or_default(),
        })
    }

    fn app_ad(&self) -> Result<AppAd<'_>, OpError> {
        AppAd::new(&self.app_ad).map_err(OpError::malformed)
    }
}

fn address(request: Fields<'_>, user: &str, device: &str) -> Result<Address, OpError> {
    let (user, device) = (request.bytes(user)?, DeviceId(request.number(device)?));
    Address::from_bytes(&user, device).map_err(OpError::malformed)
}

/// Both sides of a handshake; an error when they disagree.
pub(crate) fn native(request: Fields<'_>) -> Result<Value, OpError> {
    let ik_a = IdentityKeyPair::from_seed(&request.secret("ikA_seed")?);
    let bob = Bob::of(request)?;
    let kem_b = match &bob.kem {
        None => None,
        Some(kem) => Some((kem, request.secret("kem_random")?)),
    };
    let trace = Native {
        alice: &address(request, "userA", "devA")?,
        bob: &address(request, "userB", "devB")?,
        ik_a: &ik_a,
        ek_a: request.secret("ekA_priv")?,
        ik_b: &bob.identity,
        spk_b: &bob.spk,
        opk_b: bob.opk.as_ref(),
        kem_b,
        app_ad: bob.app_ad()?,
        payload: &request.bytes("payload")?,
    }
    .run()
    .map_err(|error| match error {
        TraceError::Refused(failure) => failure.into(),
        TraceError::Disagreement => OpError::new(error, "disagreement"),
        _ => OpError::malformed(error),
    })?;
    Ok(json!({
        "ctx": encode(trace.ctx),
        "th": encode(trace.th),
        "sk": encode(trace.sk),
        "k_init": encode(trace.k_init),
        "rk": encode(trace.rk),
        "ck0": encode(trace.ck0),
        "dedup": encode(trace.dedup),
        "ct": encode(trace.ct),
        "IK_A": encode(ik_a.public().as_bytes()),
        "IK_B": encode(bob.identity.public().as_bytes()),
        "EK_A": encode(trace.ek_a),
        "SPK_B": encode(bob.spk.public().as_bytes()),
    }))
}

/// Bob opens a message. Without `userB` and `devB`, he is the recipient that it names.
pub(crate) fn open(request: Fields<'_>) -> Result<Value, OpError> {
    let bytes = request.bytes("message")?;
    let message = InitialMessage::from_bytes(&bytes).map_err(OpError::malformed)?;
    let me = match request.optional_bytes("userB")? {
        Some(_) => address(request, "userB", "devB")?,
        None => message.recipient().clone(),
    };
    let bob = Bob::of(request)?;
    let received = ReceivedMessage::parse(&bytes, &me).map_err(Failure::from)?;
    if message.signed_prekey_id() != bob.spk.id() {
        return Err(Failure::SpkUnknown.into());
    }
    let opk = match message.one_time_prekey_id() {
        None => None,
        Some(named) => {
            let held = bob.opk.as_ref().filter(|opk| opk.id() == named);
            Some(held.ok_or(Failure::OpkMissing)?)
        }
    };
    let kem = match message.kem_prekey_id() {
        None => None,
        Some(named) => {
            let held = bob.kem.as_ref().filter(|kem| kem.id() == named);
            Some(held.ok_or(Failure::KemMissing)?)
        }
    };
    let local = LocalDevice { address: &me, identity: &bob.identity };
    let delivered = received
        .open(local, &bob.spk, opk, kem, bob.app_ad()?)
        .map_err(Failure::from)?
        .accept(&Expectations::default())
        .map_err(Failure::from)?
        .commit(|_| Ok::<(), OpError>(()))?;
    Ok(json!({ "payload": encode(delivered.payload.as_bytes()) }))
}

/// The number for two keys, each with its type byte, or without as an account key.
///
/// The digits are the same in all versions of the format, which differ in the QR code.
pub(crate) fn safety_number(request: Fields<'_>) -> Result<Value, OpError> {
    if request.number("version")? > 2 {
        return Err(OpError::malformed("the version is not 0, 1 or 2"));
    }
    let (local, remote) =
        (typed_key(request.bytes("local_key")?)?, typed_key(request.bytes("remote_key")?)?);
    let (local_id, remote_id) = (request.bytes("local_id")?, request.bytes("remote_id")?);
    let number = SafetyNumber::of_typed_keys((&local, &local_id), (&remote, &remote_id));
    Ok(json!({ "number": number.to_string() }))
}

fn typed_key(key: Vec<u8>) -> Result<Vec<u8>, OpError> {
    /// The type byte of an Ed25519 account key.
    const ED25519: u8 = 0x06;
    match key.len() {
        32 => Ok([&[ED25519], key.as_slice()].concat()),
        33 => Ok(key),
        bytes => Err(KeyError::Length { bytes, expected: 32 }.into()),
    }
}
