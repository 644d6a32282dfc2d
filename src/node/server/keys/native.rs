//! Checks prekeys in Oncekey's own format, in which a signature covers the key, its id, the user
//! and the device id.
//!
//! Each signature is verified by the same rules that clients apply. If the server were more
//! lenient, a device could publish keys that every sender rejects, and the senders would conclude
//! that the server had forged them.

use oncekey_api::{
    Code, Problem,
    keys::{self, PoolKeys, PreKey},
};
use oncekey_state_machine::command::PoolUpload;
use oncekey_types::{PreKeyKind, key, limits};
use oncekey_x3dh::{
    Address, Suite,
    keys::{
        IdentityPublic, KemPreKeyId, KemPreKeyKind, KemPreKeyPublic, OneTimePreKeyPublic,
        SignedMessage, SignedPreKeyPublic,
    },
    prekey::{BatchSignature, KemPreKey, OneTimePreKey, SignedPreKey},
};

use super::parse::{
    Validity, check_ids, invalid_key, prekey_pointer, signature, valid_key, verify, with_id, within,
};
use crate::http::reply::{at, internal, over_limit};

/// The device whose keys are checked.
pub(super) struct Owner {
    pub(super) address: Address,
    pub(super) identity: IdentityPublic,
}

/// Checks a signed prekey. Its signature covers whether the device has a KEM prekey, and the two
/// are stored as one. So this also takes the last-resort KEM prekey out of the `pools`.
pub(super) fn signed_prekey(
    owner: &Owner,
    given: keys::SignedPreKey,
    pools: &mut [PoolKeys],
    Validity { now, reusable_at }: Validity,
) -> Result<key::SignedPreKey, Problem> {
    within("/signed_prekey", check_id(given.id.0))?;

    let mut kem = None;
    if let Some(position) = pools.iter().position(|pool| pool.kind.is_kem())
        && let Some(last_resort) = pools[position].last_resort.take()
    {
        let checked = kem_prekey(owner, &given, last_resort);
        kem = Some(within(format!("/pools/{position}/last_resort"), checked)?);
    }

    let undated = || {
        let detail = "the signed prekey needs `created` and `expires`, as they were signed; for \
                      the keys of another library, set the identity key's kind to `opaque`";
        Problem::with(Code::InvalidBody, detail, at("/signed_prekey"))
    };
    let created = given.created.ok_or_else(undated)?;
    let expires = given.expires.ok_or_else(undated)?;
    // The slip is easy to make, because the `time` beside it is in milliseconds.
    if created.0 / 100 > now.0 {
        let detail = "`created` seems to be in milliseconds; send it and `expires` in Unix seconds";
        return Err(Problem::with(Code::InvalidValidity, detail, at("/signed_prekey/created")));
    }
    if expires <= reusable_at || expires <= created {
        let detail = "the signed prekey has expired, or expires before it was created";
        return Err(Problem::with(Code::InvalidValidity, detail, at("/signed_prekey/expires")));
    }

    let parsed = SignedPreKey {
        id: given.id,
        key: valid_key("/signed_prekey/key", SignedPreKeyPublic::from_bytes(&given.key.0))?,
        created,
        expires,
        min_suite: if kem.is_some() { Suite::Pqxdh } else { Suite::X3dh },
        signature: signature("/signed_prekey/signature", &given.signature.0)?,
    };
    verify("/signed_prekey/signature", parsed.verify(&owner.identity, &owner.address))?;

    let keys::SignedPreKey { id, key, signature, created, expires } = given;
    Ok(key::SignedPreKey { id, key, created, expires, signature, kem })
}

/// Checks the last-resort KEM prekey that comes with the signed prekey `signed`.
fn kem_prekey(
    owner: &Owner,
    signed: &keys::SignedPreKey,
    given: PreKey,
) -> Result<key::KemPreKey, Problem> {
    if given.id.is_some() {
        let detail = "the last-resort prekey has the id of its signed prekey; leave `id` out";
        return Err(invalid_key("/id", detail));
    }

    let parsed = KemPreKey {
        id: KemPreKeyId::last_resort(signed.id),
        kind: KemPreKeyKind::LastResort,
        key: valid_key("/key", KemPreKeyPublic::from_bytes(&given.key.0))?,
        signature: signature("/signature", &given.signature.0)?.into(),
    };
    verify("/signature", parsed.verify(&owner.identity, &owner.address))?;
    Ok(key::KemPreKey { key: given.key, signature: given.signature })
}

/// Checks the one-time prekeys of a pool. [`signed_prekey`] has taken its last-resort prekey.
pub(super) fn pool(owner: &Owner, given: PoolKeys) -> Result<PoolUpload, Problem> {
    check_ids(&given.one_time_prekeys, given.last_resort.as_ref())?;
    let PoolKeys { kind, one_time_prekeys: given, last_resort, replace, rationed } = given;
    if kind.is_key_package() {
        let detail = "a publish cannot have KeyPackages beside prekeys in Oncekey's format; \
                      register another device for MLS";
        return Err(invalid_key("/kind", detail));
    }
    if last_resort.is_some() {
        let detail = if kind.is_kem() {
            "in Oncekey's format, publish the last-resort prekey together with its signed prekey"
        } else {
            "in Oncekey's format, only ml-kem-1024 has a last-resort prekey"
        };
        return Err(invalid_key("/last_resort", detail));
    }

    let mut one_time_prekeys = Vec::with_capacity(given.len());
    let mut verified = None;
    for (position, prekey) in given.into_iter().enumerate() {
        let pointer = prekey_pointer(position);
        let prekey = within(&pointer, with_id(prekey))?;
        let root = within(&pointer, one_time_prekey(owner, kind, &prekey))?;

        // The keys of a batch are adjacent and share one signed Merkle root, which needs to be
        // verified only once.
        if verified.as_ref() != Some(&root) {
            let checked = owner.identity.verify(&root.message, &root.signature);
            within(&pointer, verify("/signature", checked))?;
            verified = Some(root);
        }
        one_time_prekeys.push(prekey);
    }
    Ok(PoolUpload { kind, replace, rationed, one_time_prekeys, ..PoolUpload::default() })
}

fn check_id(id: u32) -> Result<(), Problem> {
    let max = limits::PREKEY_ID_MAX;
    if id <= max {
        return Ok(());
    }

    let detail = format!("the prekey id {id} is too high; choose one from 0 to {max}");
    Err(over_limit("/id", max as usize, detail))
}

/// Checks the format of a one-time prekey, and returns the message that `identity` must have
/// signed: the Merkle root of the prekey's batch. JSON pointers in errors are relative to the
/// prekey.
pub(super) fn one_time_prekey(
    Owner { address: owner, identity }: &Owner,
    kind: PreKeyKind,
    given: &key::OneTimePreKey,
) -> Result<SignedMessage, Problem> {
    check_id(given.id.0)?;
    let signature = BatchSignature::from_bytes(&given.signature.0).map_err(|error| {
        Problem::with(Code::InvalidSignature, error.to_string(), at("/signature"))
    })?;

    match kind {
        PreKeyKind::X25519 => {
            let key = valid_key("/key", OneTimePreKeyPublic::from_bytes(&given.key.0))?;
            Ok(OneTimePreKey { id: given.id, key, signature }.signed_message(identity, owner))
        }
        PreKeyKind::MlKem1024 => {
            let parsed = KemPreKey {
                id: KemPreKeyId::one_time(given.id),
                kind: KemPreKeyKind::OneTime,
                key: valid_key("/key", KemPreKeyPublic::from_bytes(&given.key.0))?,
                signature,
            };
            Ok(parsed.signed_message(identity, owner))
        }
        // `pool` has refused KeyPackages.
        PreKeyKind::KeyPackage(_) => Err(internal()),
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::{DeviceId, OneTimePreKeyId, UserId};
    use oncekey_x3dh::keys::{IdentityKeyPair, OneTimePreKeyPair};

    use super::*;

    /// Returns a device and `count` one-time prekeys, signed in batches as a client signs them.
    fn device_with(count: u32) -> (Owner, PoolKeys) {
        let rng = &mut rand::rng();
        let identity = IdentityKeyPair::from_seed(&[1; 32]);
        let address = Address::new(&UserId::new("bob").unwrap(), DeviceId(1));
        let ids = (1..=count).map(OneTimePreKeyId);
        let keys = ids.map(|id| (id, *OneTimePreKeyPair::generate(id, rng).public())).collect();
        let signed = identity.sign_one_time_prekeys(&address, keys, rng).into_iter();
        let prekeys = signed.map(|prekey| PreKey {
            id: Some(prekey.id.0),
            key: (*prekey.key.as_bytes()).into(),
            signature: prekey.signature.to_bytes().into(),
        });
        let pool = PoolKeys { one_time_prekeys: prekeys.collect(), ..PoolKeys::default() };
        (Owner { address, identity: *identity.public() }, pool)
    }

    #[test]
    fn a_changed_prekey_is_refused_wherever_it_is_in_its_batch() {
        let (owner, given) = device_with(21);
        pool(&owner, given.clone()).unwrap();

        let changes: [fn(&mut PreKey); 5] = [
            |prekey| prekey.id = Some(1000),
            |prekey| prekey.key.0[0] ^= 1,
            |prekey| prekey.signature.0[0] ^= 1,
            |prekey| prekey.signature.0[64] ^= 1,
            |prekey| prekey.signature.0.truncate(64),
        ];
        for position in 0..given.one_time_prekeys.len() {
            for change in changes {
                let mut changed = given.clone();
                change(&mut changed.one_time_prekeys[position]);
                let problem = pool(&owner, changed).unwrap_err();
                let pointer = format!("/one_time_prekeys/{position}/signature");
                assert_eq!(problem.extensions.pointer, Some(pointer));
            }
        }
    }
}
