//! Checks the keys of a publish or an import, and makes its command.
//!
//! The identity key says which format the keys have. A `curve25519` key has libsignal's, and an
//! `opaque` key has any. All other keys have KeyPackages, except that an `ed25519` key may have
//! prekeys in Oncekey's format instead.

use std::collections::BTreeSet;

use oncekey_api::{Code, Problem, keys};
use oncekey_state_machine::command::{
    AuthenticationKey, Credentials, PoolUpload, PublishKeys, PublishMode, SignedPublish,
};
use oncekey_types::{
    AnyDeviceId, PreKeyKind, UnixSeconds, UserId,
    key::{IdentityKey, IdentityKind, SignedPreKey},
    limits,
};
use oncekey_x3dh::{Address, keys::IdentityPublic};

use super::{
    check::{device_list, verify_authentication_key},
    key_package, libsignal, mls, native, opaque,
    parse::{Validity, invalid_key, valid_key, within},
    signature_key::SignatureKey,
};
use crate::http::reply::{at, over_limit};

/// The device that a publish is for.
#[derive(Clone)]
pub(crate) struct Author {
    pub(crate) user: UserId,
    pub(crate) device: AnyDeviceId,
    /// The credentials of a signed request.
    pub(crate) signed_by: Option<Credentials>,
}

impl Author {
    /// The device's address, for a `format` that has no place for a name.
    fn address(&self, format: &str) -> Result<Address, Problem> {
        let number = self.device.number().ok_or_else(|| {
            let detail = format!(
                "a device {format} needs a number from 0 to {} without leading zeros; only devices \
                 with opaque keys or KeyPackages that do not sign can have names",
                u32::MAX
            );
            Problem::new(Code::InvalidBody, detail)
        })?;
        Ok(Address::new(&self.user, number))
    }
}

/// The work that checking a request takes.
pub(crate) struct Work {
    pub(crate) signatures: usize,
    /// The time that verifying those signatures takes, as a multiple of one Ed25519 signature.
    pub(crate) cost: usize,
}

impl Work {
    pub(crate) fn of(body: &keys::PublishKeys) -> Self {
        let signatures = usize::from(body.signed_prekey.is_some())
            + usize::from(body.authentication_key.is_some())
            + usize::from(body.device_list.is_some());
        let mut work = Self { signatures, cost: signatures };

        for pool in &body.pools {
            let keys = pool.one_time_prekeys.len() + usize::from(pool.last_resort.is_some());
            let signatures = match pool.kind {
                PreKeyKind::X25519 => {
                    pool.one_time_prekeys.iter().filter(|key| !key.signature.0.is_empty()).count()
                }
                PreKeyKind::MlKem1024 => keys,
                PreKeyKind::KeyPackage(_) => 2 * keys,
            };
            work.signatures += signatures;
            work.cost += signatures * key_package::slowness(pool.kind);
        }
        work
    }
}

/// Checks every key of `body` against `identity_key` at the time `now`, and returns the command.
pub(crate) fn command(
    author: Author,
    mode: PublishMode,
    identity_key: IdentityKey,
    body: keys::PublishKeys,
    now: UnixSeconds,
) -> Result<PublishKeys, Problem> {
    check_limits(&body.pools)?;

    let signed = signed_parts(&author, &identity_key, &body)?;

    let keys::PublishKeys { time, epoch, registration_id, signed_prekey, pools, .. } = body;

    // A device that has been offline for long must not get lost in a migration.
    let is_import = matches!(mode, PublishMode::Import { .. });
    let validity = Validity { now, reusable_at: if is_import { UnixSeconds(0) } else { now } };
    let (signed_prekey, pools) = prekeys(&author, &identity_key, signed_prekey, pools, validity)?;
    Ok(PublishKeys {
        user: author.user,
        device: author.device,
        time,
        epoch,
        mode,
        identity_key,
        registration_id,
        signed_prekey,
        pools,
        signed,
    })
}

/// Checks the prekeys of `author`, by the rules of their format.
fn prekeys(
    author: &Author,
    identity_key: &IdentityKey,
    signed_prekey: Option<keys::SignedPreKey>,
    mut pools: Vec<keys::PoolKeys>,
    validity: Validity,
) -> Result<(Option<SignedPreKey>, Vec<PoolUpload>), Problem> {
    if identity_key.kind == IdentityKind::Opaque {
        opaque::identity(&identity_key.key)?;
        let prekey =
            within("/signed_prekey", signed_prekey.map(opaque::signed_prekey).transpose())?;
        return Ok((prekey, check_pools(pools, opaque::pool)?));
    }

    if identity_key.kind == IdentityKind::Curve25519 {
        author.address("with libsignal's keys")?;
        let identity = libsignal::identity(&identity_key.key)?;
        let prekey = signed_prekey.map(|given| libsignal::signed_prekey(&identity, given));
        let prekey = within("/signed_prekey", prekey.transpose())?;
        return Ok((prekey, check_pools(pools, |pool| libsignal::pool(&identity, pool))?));
    }

    let has_prekeys =
        signed_prekey.is_some() || pools.iter().any(|pool| !pool.kind.is_key_package());
    if identity_key.kind == IdentityKind::Ed25519 && has_prekeys {
        let address = author.address("with Oncekey's keys")?;
        let identity = IdentityPublic::from_ed25519(&identity_key.key.0);
        let owner = native::Owner { address, identity: valid_key("/identity_key/key", identity)? };
        let prekey =
            signed_prekey.map(|given| native::signed_prekey(&owner, given, &mut pools, validity));
        let prekey = prekey.transpose()?;
        return Ok((prekey, check_pools(pools, |pool| native::pool(&owner, pool))?));
    }

    let parsed = SignatureKey::parse(identity_key.kind, &identity_key.key.0);
    let signature_key = valid_key("/identity_key/key", parsed)?;
    if signed_prekey.is_some() {
        return Err(invalid_key("/signed_prekey", mls::ONLY_KEY_PACKAGES));
    }
    let expected = mls::Expected { identity_key, signature_key, validity };
    Ok((None, check_pools(pools, |pool| expected.pool(pool))?))
}

/// Checks the parts of `body` that only a signed publish may have. Returns `None` if the publish is
/// not signed.
fn signed_parts(
    author: &Author,
    identity_key: &IdentityKey,
    body: &keys::PublishKeys,
) -> Result<Option<SignedPublish>, Problem> {
    let authentication = authentication(author, identity_key, body)?;
    let list = body.device_list.clone().map(|list| device_list(&author.user, list, "/device_list"));
    let device_list = list.transpose()?;
    let unless_removed = body.unless_removed;

    match author.signed_by.clone() {
        Some(by) => Ok(Some(SignedPublish { by, authentication, device_list, unless_removed })),
        None if authentication.is_some() || device_list.is_some() || unless_removed => {
            let detail = "only a signed publish has authentication_key, device_list or \
                          unless_removed; sign it, or leave them out";
            Err(Problem::new(Code::RequestSignatureMissing, detail))
        }
        None => Ok(None),
    }
}

/// Returns the authentication key in `body`, if there is one, after checking that the identity key
/// has signed it.
fn authentication(
    author: &Author,
    identity_key: &IdentityKey,
    body: &keys::PublishKeys,
) -> Result<Option<AuthenticationKey>, Problem> {
    let Some(key) = body.authentication_key.clone() else { return Ok(None) };
    let identity = match identity_key.kind {
        IdentityKind::Curve25519 => libsignal::identity(&identity_key.key)?,
        IdentityKind::Ed25519 => {
            valid_key("/identity_key/key", IdentityPublic::from_ed25519(&identity_key.key.0))?
        }
        _ => {
            let detail =
                "only a device with a curve25519 or ed25519 identity key can sign its requests";
            return Err(invalid_key("/authentication_key", detail));
        }
    };

    let address = author.address("that signs its requests")?;
    let signature = body.authentication_signature.clone().unwrap_or_default();
    verify_authentication_key(&address, &identity, &key, &signature)?;
    Ok(Some(AuthenticationKey { key, signature }))
}

fn check_pools(
    pools: Vec<keys::PoolKeys>,
    check: impl Fn(keys::PoolKeys) -> Result<PoolUpload, Problem>,
) -> Result<Vec<PoolUpload>, Problem> {
    let numbered = pools.into_iter().enumerate();
    numbered.map(|(position, pool)| within(format!("/pools/{position}"), check(pool))).collect()
}

/// Checks the number and size of the pools, and that no kind appears twice. This is cheap, so it is
/// done before the first signature is verified.
fn check_limits(pools: &[keys::PoolKeys]) -> Result<(), Problem> {
    let limit = limits::PREKEY_KINDS_MAX;
    if pools.len() > limit {
        let detail = format!("the request has {} pools; send at most {limit}", pools.len());
        return Err(over_limit("/pools", limit, detail));
    }

    let mut kinds = BTreeSet::new();
    for (position, pool) in pools.iter().enumerate() {
        if !kinds.insert(pool.kind) {
            let detail = format!("the kind {} has two pools; merge them", pool.kind);
            let pointer = format!("/pools/{position}/kind");
            return Err(Problem::with(Code::InvalidBody, detail, at(pointer)));
        }

        let count = pool.one_time_prekeys.len();
        let limit = limits::POOL_MAX;
        if count > limit {
            let detail = format!("the pool has {count} one-time prekeys; send the newest {limit}");
            return Err(over_limit(format!("/pools/{position}/one_time_prekeys"), limit, detail));
        }
    }
    Ok(())
}
