//! Validates the keys that a device uploads in Oncekey's native format: their curve points,
//! signatures, timestamps and ids.
//!
//! Each signature is verified by the same rules that clients apply. If the server were more
//! lenient, a device could publish keys that every sender rejects, and the senders would conclude
//! that the server had forged them.

use std::{collections::BTreeSet, fmt::Display};

use oncekey_api::{Code, Problem, device};
use oncekey_state_machine::command;
use oncekey_types::{
    ByteString, DeviceId, OneTimePreKeyId, PreKeyKind, UnixSeconds, UserId, key, limits,
};
use oncekey_x3dh::{
    Address,
    device_list::{DeviceList, DeviceListError, ListedDevice},
    keys::{AccountPublic, AuthenticationPublic, IdentityKind, IdentityPublic, SignedMessage},
};

use super::{
    libsignal, native,
    parse::{invalid_key, prekey_pointer, signature, valid_key, verify, within},
};
use crate::http::reply::{at, over_limit};

pub(crate) fn authentication_key(key: &ByteString) -> Result<AuthenticationPublic, Problem> {
    valid_key("/authentication_key", AuthenticationPublic::from_bytes(&key.0))
}

/// Checks that `identity` has signed `key` as the authentication key of the device at `address`.
pub(super) fn verify_authentication_key(
    address: &Address,
    identity: &IdentityPublic,
    key: &ByteString,
    given: &ByteString,
) -> Result<(), Problem> {
    let key = authentication_key(key)?;
    let pointer = "/authentication_signature";
    let signature = signature(pointer, &given.0)?;
    verify(pointer, identity.verify_authentication_key(address, &key, &signature))
}

const ONLY_NATIVE_KEYS: &str = "publish the keys of libsignal and MLS with `POST …/keys`";

/// Whether the signatures of a write are verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signatures {
    Verify,
    /// The write's `seq` was used before, so the state machine will not store its keys, and
    /// verifying them would be wasted work.
    Skip,
}

/// The device whose keys are checked.
pub(crate) struct Owner {
    address: Address,
    identity: IdentityPublic,
    signatures: Signatures,
}

impl Owner {
    /// Creates the owner for a registered device, whose identity key was validated at registration.
    pub(crate) fn registered(
        address: Address,
        identity_key: &key::IdentityKey,
        signatures: Signatures,
    ) -> Result<Self, Problem> {
        let identity = IdentityPublic::from_stored_ed25519(ed25519(identity_key)?);
        Ok(Self { address, identity: valid_key("/identity_key/key", identity)?, signatures })
    }
}

fn ed25519(identity_key: &key::IdentityKey) -> Result<&[u8], Problem> {
    if identity_key.kind != key::IdentityKind::Ed25519 {
        return Err(invalid_key("/identity_key/kind", ONLY_NATIVE_KEYS));
    }
    Ok(&identity_key.key.0)
}

/// Checks every key and signature of a registration, and returns the command for the state machine.
pub(crate) fn register(
    user: UserId,
    device: DeviceId,
    digest: [u8; 32],
    body: device::Register,
    by: command::Credentials,
    now: UnixSeconds,
) -> Result<command::Register, Problem> {
    let address = Address::new(&user, device);
    let identity = IdentityPublic::from_ed25519(ed25519(&body.identity_key)?);
    let identity = valid_key("/identity_key/key", identity)?;

    verify_authentication_key(
        &address,
        &identity,
        &body.authentication_key,
        &body.authentication_signature,
    )?;

    let owner = Owner { address, identity, signatures: Signatures::Verify };
    one_time_prekeys(&owner, PreKeyKind::X25519, &body.one_time_prekeys)?;
    let signed_prekey = signed_prekey(&owner, body.signed_prekey, now)?;
    let device_list = body.device_list.map(|list| device_list(&user, list, "/device_list"));

    Ok(command::Register {
        info: command::DeviceInfo {
            identity_key: body.identity_key,
            registration_id: None,
            signed_prekey: Some(signed_prekey),
            last_resort: Vec::new(),
        },
        one_time_prekeys: body.one_time_prekeys,
        device_list: device_list.transpose()?,
        user,
        device,
        tag: command::WriteTag { seq: body.seq, digest },
        follows: body.follows,
        authentication_key: body.authentication_key,
        authentication_signature: body.authentication_signature,
        epoch: body.epoch,
        by,
    })
}

/// Checks the ids, the times, the keys and the signatures of a signed prekey. A KEM prekey without
/// an id gets the id of the signed prekey.
pub(crate) fn signed_prekey(
    owner: &Owner,
    mut given: key::SignedPreKey,
    now: UnixSeconds,
) -> Result<key::SignedPreKey, Problem> {
    prekey_id("/signed_prekey", given.id.0)?;
    if let Some(kem) = &mut given.kem {
        kem.id.get_or_insert(OneTimePreKeyId(given.id.0));
    }

    let identity = (owner.signatures == Signatures::Verify).then_some(&owner.identity);
    native::signed_prekey(&owner.address, identity, &given, now)?;
    Ok(given)
}

/// Checks that each one-time prekey is well-formed, and then verifies all their signatures.
pub(crate) fn one_time_prekeys(
    owner: &Owner,
    kind: PreKeyKind,
    given: &[key::OneTimePreKey],
) -> Result<(), Problem> {
    if kind.is_key_package() {
        return Err(invalid_key("/kind", ONLY_NATIVE_KEYS));
    }

    check_count_and_duplicates(given)?;
    let signed = signed_messages(owner, kind, given)?;
    if owner.signatures == Signatures::Skip {
        return Ok(());
    }

    for (position, root) in signed {
        let verified = owner.identity.verify(&root.message, &root.signature);
        within(prekey_pointer(position), verify("/signature", verified))?;
    }
    Ok(())
}

/// Checks the form of each one-time prekey, and returns what the identity key must have signed.
/// Each message comes with the position of the first key that it covers.
fn signed_messages(
    owner: &Owner,
    kind: PreKeyKind,
    given: &[key::OneTimePreKey],
) -> Result<Vec<(usize, SignedMessage)>, Problem> {
    let mut signed = Vec::new();
    for (position, prekey) in given.iter().enumerate() {
        let message = native::one_time_prekey(&owner.address, &owner.identity, kind, prekey);
        let message = within(format_args!("/one_time_prekeys/{position}"), message)?;

        // The keys of a batch are adjacent and share one signed Merkle root, which needs to be
        // verified only once.
        if signed.last().is_none_or(|(_, previous)| *previous != message) {
            signed.push((position, message));
        }
    }
    Ok(signed)
}

/// Checks the number of the keys, the range of their ids, and that no key comes twice. This is
/// cheap, so it is done before the first signature is verified.
fn check_count_and_duplicates(given: &[key::OneTimePreKey]) -> Result<(), Problem> {
    if given.len() > limits::UPLOAD_MAX {
        let detail = format!("{} one-time prekeys in one upload", given.len());
        return Err(over_limit("/one_time_prekeys", limits::UPLOAD_MAX, detail));
    }

    for (position, prekey) in given.iter().enumerate() {
        prekey_id(format_args!("/one_time_prekeys/{position}"), prekey.id.0)?;
    }

    let mut seen = BTreeSet::new();
    match given.iter().position(|prekey| !seen.insert(&prekey.key)) {
        None => Ok(()),
        Some(position) => {
            let pointer = format!("/one_time_prekeys/{position}/key");
            Err(Problem::with(Code::InvalidKey, "duplicate key", at(pointer)))
        }
    }
}

/// Checks the id of the prekey at `pointer`.
fn prekey_id(pointer: impl Display, id: u32) -> Result<(), Problem> {
    let max = limits::PREKEY_ID_MAX;
    if id <= max {
        return Ok(());
    }

    let detail = format!("the prekey id {id} is too high; choose one from 0 to {max}");
    Err(over_limit(format!("{pointer}/id"), max as usize, detail))
}

/// Checks that a device list belongs to `user` and is signed by the account key that comes with it.
/// `pointer` is the list's place in the body, for errors.
pub(crate) fn device_list(
    user: &UserId,
    given: key::DeviceList,
    pointer: &str,
) -> Result<command::DeviceList, Problem> {
    let account = AccountPublic::from_bytes(&given.account_key.0);
    let account = valid_key(&format!("{pointer}/account_key"), account)?;
    let at_signature = format!("{pointer}/signature");
    let signature = signature(&at_signature, &given.signature.0)?;

    let bad_list = |detail: String| {
        Problem::with(Code::InvalidDeviceList, detail, at(format!("{pointer}/list")))
    };
    let list = DeviceList::from_bytes(&given.list.0)
        .map_err(|error: DeviceListError| bad_list(error.to_string()))?;
    if list.user() != user.as_bytes() {
        return Err(bad_list("the device list belongs to another user".to_owned()));
    }

    let verified = verify(&at_signature, list.verify(&account, &signature))?;
    let list = verified.list();
    Ok(command::DeviceList {
        seq: list.seq(),
        prev_hash: list.prev_hash().0,
        hash: list.hash().0,
        devices: list.devices().iter().map(listed_device).collect(),
        signed: given,
    })
}

fn listed_device(listed: &ListedDevice) -> command::ListedDevice {
    let bare = listed.identity.as_bytes();
    let identity_key = match listed.identity.kind() {
        IdentityKind::Ed25519 => {
            key::IdentityKey { kind: key::IdentityKind::Ed25519, key: (*bare).into() }
        }
        IdentityKind::Curve25519 => libsignal::identity_key(bare),
    };

    let authentication_key = (*listed.authentication.as_bytes()).into();
    command::ListedDevice { device: listed.device, identity_key, authentication_key }
}

#[cfg(test)]
mod tests {
    use oncekey_x3dh::keys::{IdentityKeyPair, OneTimePreKeyPair};

    use super::*;

    /// Returns a device and `count` one-time prekeys, signed in batches as a client signs them.
    fn device_with(count: u32) -> (Owner, Vec<key::OneTimePreKey>) {
        let rng = &mut rand::rng();
        let identity = IdentityKeyPair::from_seed(&[1; 32]);
        let address = Address::new(&UserId::new("bob").unwrap(), DeviceId(1));
        let ids = (1..=count).map(OneTimePreKeyId);
        let keys = ids.map(|id| (id, *OneTimePreKeyPair::generate(id, rng).public())).collect();
        let signed = identity.sign_one_time_prekeys(&address, keys, rng).into_iter();
        let prekeys = signed.map(|prekey| key::OneTimePreKey {
            id: prekey.id,
            key: (*prekey.key.as_bytes()).into(),
            signature: prekey.signature.to_bytes().into(),
        });
        let key = (*identity.public().as_bytes()).into();
        let identity_key = key::IdentityKey { kind: key::IdentityKind::Ed25519, key };
        (Owner::registered(address, &identity_key, Signatures::Verify).unwrap(), prekeys.collect())
    }

    #[test]
    fn eighty_prekeys_cost_five_verifications() {
        let (owner, prekeys) = device_with(80);
        let signed = signed_messages(&owner, PreKeyKind::X25519, &prekeys).unwrap();
        let positions: Vec<_> = signed.iter().map(|(position, _)| *position).collect();
        assert_eq!(positions, [0, 16, 32, 48, 64]);
        one_time_prekeys(&owner, PreKeyKind::X25519, &prekeys).unwrap();
    }

    #[test]
    fn a_changed_prekey_is_refused_wherever_it_is_in_its_batch() {
        let (owner, prekeys) = device_with(21);
        let changes: [fn(&mut key::OneTimePreKey); 5] = [
            |prekey| prekey.id.0 += 1000,
            |prekey| prekey.key.0[0] ^= 1,
            |prekey| prekey.signature.0[0] ^= 1,
            |prekey| prekey.signature.0[64] ^= 1,
            |prekey| prekey.signature.0.truncate(64),
        ];
        for position in 0..prekeys.len() {
            for change in changes {
                let mut changed = prekeys.clone();
                change(&mut changed[position]);
                let problem = one_time_prekeys(&owner, PreKeyKind::X25519, &changed).unwrap_err();
                let pointer = format!("/one_time_prekeys/{position}/signature");
                assert_eq!(problem.extensions.pointer, Some(pointer));
            }
        }
    }
}
