//! The plain profile.
//!
//! | op | does |
//! |---|---|
//! | `bundle` | public keys of a party, with the signature on the signed prekey |
//! | `alice` | the initiator: SK, AD and the header |
//! | `bob` | the responder: SK and AD |

use hex::encode;
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use oncekey_x3dh::{
    Failure, Suite,
    conformance::FixedRng,
    keys::{
        EphemeralPublic, IdentityKeyPair, IdentityKind, IdentityPublic, OneTimePreKeyPair,
        OneTimePreKeyPublic, Signature, SignedPreKeyPair, SignedPreKeyPublic,
    },
    plain::{Bundle, Error, HashFunction, Header, KeyEncoding, Profile},
};
use serde_json::{Value, json};

use crate::fields::{Fields, OpError};

/// The form of the identity keys.
fn kind(request: Fields<'_>) -> Result<IdentityKind, OpError> {
    let kinds = [("ED_25519", IdentityKind::Ed25519), ("CURVE_25519", IdentityKind::Curve25519)];
    request.choice("format", Some(IdentityKind::Ed25519), kinds)
}

fn encoding(request: Fields<'_>) -> Result<KeyEncoding, OpError> {
    let encodings = [("raw", KeyEncoding::Raw), ("djb05", KeyEncoding::Djb05)];
    request.choice("encode", Some(KeyEncoding::Raw), encodings)
}

fn profile<'a>(request: Fields<'_>, info: &'a [u8]) -> Result<Profile<'a>, OpError> {
    let hashes = [("SHA_256", HashFunction::Sha256), ("SHA_512", HashFunction::Sha512)];
    let hash = request.choice("hash", None, hashes)?;
    Ok(Profile { hash, encoding: encoding(request)?, info })
}

fn identity(request: Fields<'_>) -> Result<IdentityKeyPair, OpError> {
    let (kind, secret) = (kind(request)?, request.object("identity"));
    Ok(match secret.optional_bytes("seed")? {
        Some(_) => IdentityKeyPair::from_seed_as(kind, &secret.secret("seed")?)?,
        None => IdentityKeyPair::from_scalar(kind, &secret.secret("priv")?)?,
    })
}

/// The profile has no ids of prekeys.
fn signed_prekey(secret: Fields<'_>) -> Result<SignedPreKeyPair, OpError> {
    Ok(SignedPreKeyPair::from_secret(SignedPreKeyId(0), Suite::X3dh, &secret.secret("priv")?))
}

fn one_time_prekeys(request: Fields<'_>) -> Result<Vec<OneTimePreKeyPair>, OpError> {
    let secrets = request.secrets("pre_keys")?;
    let pair = |secret| OneTimePreKeyPair::from_secret(OneTimePreKeyId(0), secret);
    Ok(secrets.iter().map(pair).collect())
}

pub(crate) fn bundle(request: Fields<'_>) -> Result<Value, OpError> {
    let identity = identity(request)?;
    let spk = signed_prekey(request.object("signed_pre_key"))?;
    let profile = Profile { hash: HashFunction::Sha256, encoding: encoding(request)?, info: b"" };
    let signature = profile.sign(&identity, spk.public(), &mut rand::rng());
    let opks = one_time_prekeys(request)?;
    Ok(json!({
        "bundle": {
            "identity_key": encode(identity.public().as_bytes()),
            "signed_pre_key": encode(spk.public().as_bytes()),
            "signed_pre_key_sig": encode(signature.as_bytes()),
            "pre_keys": opks.iter().map(|opk| encode(opk.public().as_bytes())).collect::<Vec<_>>(),
        }
    }))
}

pub(crate) fn alice(request: Fields<'_>) -> Result<Value, OpError> {
    let identity = identity(request)?;
    let theirs = request.object("bundle");
    let opk = match theirs.secrets("pre_keys")?.as_slice() {
        [] => None,
        [opk] => Some(OneTimePreKeyPublic::from_bytes(opk)?),
        _ => return Err(OpError::malformed("a bundle has at most one entry in pre_keys")),
    };
    let signature = theirs.bytes("signed_pre_key_sig")?;
    let signature = signature.as_slice().try_into().map_err(OpError::malformed)?;
    let bundle = Bundle {
        identity: IdentityPublic::from_parts(kind(request)?, &theirs.bytes("identity_key")?)?,
        signed_prekey: SignedPreKeyPublic::from_bytes(&theirs.bytes("signed_pre_key")?)?,
        signature: Signature::from_bytes(signature),
        one_time_prekey: opk,
    };
    let (info, ad) = (request.bytes("info")?, request.optional_bytes("ad")?.unwrap_or_default());
    let profile = profile(request, &info)?;
    let started = match request.optional_bytes("ephemeral_priv")? {
        Some(_) => {
            let mut rng = FixedRng::<32>::new(request.secret("ephemeral_priv")?);
            profile.initiate(&identity, &bundle, &ad, &mut rng)
        }
        None => profile.initiate(&identity, &bundle, &ad, &mut rand::rng()),
    };
    let (agreed, header) = started.map_err(refused)?;
    Ok(json!({
        "sk": encode(agreed.sk()),
        "ad": encode(agreed.ad()),
        "header": {
            "identity_key": encode(header.identity.as_bytes()),
            "ephemeral_key": encode(header.ephemeral.as_bytes()),
            "signed_pre_key": encode(header.signed_prekey.as_bytes()),
            "pre_key": header.one_time_prekey.map(|opk| encode(opk.as_bytes())),
        }
    }))
}

/// The responder finds prekeys by their public keys.
pub(crate) fn bob(request: Fields<'_>) -> Result<Value, OpError> {
    let identity = identity(request)?;
    let json = request.object("header");
    let opk = json.optional_bytes("pre_key")?;
    let header = Header {
        identity: IdentityPublic::from_parts(kind(request)?, &json.bytes("identity_key")?)?,
        ephemeral: EphemeralPublic::from_bytes(&json.bytes("ephemeral_key")?)?,
        signed_prekey: SignedPreKeyPublic::from_bytes(&json.bytes("signed_pre_key")?)?,
        one_time_prekey: opk.map(|opk| OneTimePreKeyPublic::from_bytes(&opk)).transpose()?,
    };
    let mut spk = signed_prekey(request.object("signed_pre_key"))?;
    let old = request.object("old_signed_pre_key");
    if !old.0.is_null() && *spk.public() != header.signed_prekey {
        spk = signed_prekey(old)?;
    }
    if *spk.public() != header.signed_prekey {
        return Err(Failure::SpkUnknown.into());
    }
    let opks = one_time_prekeys(request)?;
    let opk = match &header.one_time_prekey {
        None => None,
        Some(named) => {
            let held = opks.iter().find(|opk| opk.public() == named);
            Some(held.ok_or(Failure::OpkMissing)?)
        }
    };
    let (info, ad) = (request.bytes("info")?, request.optional_bytes("ad")?.unwrap_or_default());
    let agreed =
        profile(request, &info)?.respond(&identity, &spk, opk, &header, &ad).map_err(refused)?;
    Ok(json!({ "sk": encode(agreed.sk()), "ad": encode(agreed.ad()) }))
}

fn refused(error: Error) -> OpError {
    let failure = match error {
        Error::Signature(_) => Failure::SignatureInvalid,
        Error::WrongPreKeys => Failure::OpkMissing,
        _ => Failure::Malformed,
    };
    OpError::new(error, failure.reason())
}
