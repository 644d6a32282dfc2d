//! Checks the keys in uploads: points, signatures, times and the ranges of numbers. The state machine takes keys as opaque
//! bytes, and checks only what depends on the state.
//!
//! Each signature is verified by the rules that clients apply. A signature that only the server
//! accepted would let a device publish keys that every sender rejects as forged by the server.
//!
//! A problem names the invalid part as a JSON pointer.

use std::{
    collections::BTreeSet,
    fmt::Display,
    sync::{LazyLock, OnceLock},
};

use oncekey_api::{Code, Problem, device};
use oncekey_state_machine::command;
use oncekey_types::{
    ByteString, DeviceId, OneTimePreKeyId, PreKeyKind, SignalRegistrationId, UnixSeconds, UserId,
    key, limits,
};
use oncekey_x3dh::{
    Address,
    device_list::{DeviceList, DeviceListError, ListedDevice},
    keys::{
        AccountPublic, AuthenticationPublic, BulkVerifier, IdentityKind, IdentityPublic,
        SignedMessage,
    },
};

use super::{
    libsignal, mls, native,
    parse::{signature, valid_key, verify, wrong_signature},
    signature_key::SignatureKey,
};
use crate::http::reply::{at, over_limit};

pub(crate) fn authentication_key(key: &ByteString) -> Result<AuthenticationPublic, Problem> {
    valid_key("/authentication_key", AuthenticationPublic::from_bytes(&key.0))
}

/// A device's identity key. Its kind decides the form of the device's other keys.
enum Identity {
    Libsignal(IdentityPublic),
    /// With Ed25519, the device can have keys of the native profile and KeyPackages. With other keys, it can only have
    /// KeyPackages.
    Other(SignatureKey),
}

impl Identity {
    fn of(given: &key::IdentityKey) -> Result<Self, Problem> {
        match given.kind {
            key::IdentityKind::Curve25519 => libsignal::identity(&given.key).map(Self::Libsignal),
            kind => valid_key("/identity_key/key", SignatureKey::parse(kind, &given.key.0))
                .map(Self::Other),
        }
    }

    /// Like [`of`](Self::of), but faster, for a stored key that was already checked.
    fn of_stored(stored: &key::IdentityKey) -> Result<Self, Problem> {
        if stored.kind != key::IdentityKind::Ed25519 {
            return Self::of(stored);
        }
        let public = IdentityPublic::from_stored_ed25519(&stored.key.0);
        Ok(Self::Other(SignatureKey::Ed25519(valid_key("/identity_key/key", public)?)))
    }

    /// The key for signatures other than those of MLS.
    fn public(&self, pointer: &str) -> Result<&IdentityPublic, Problem> {
        match self {
            Self::Libsignal(public) | Self::Other(SignatureKey::Ed25519(public)) => Ok(public),
            Self::Other(_) => {
                let detail = "a device with an identity key of this kind has only KeyPackages";
                Err(Problem::with(Code::InvalidKey, detail, at(pointer)))
            }
        }
    }

    fn requires_signed_prekey(&self) -> bool {
        match self {
            Self::Libsignal(_) => true,
            Self::Other(_) => false,
        }
    }

    fn for_key_packages(&self) -> Result<&SignatureKey, Problem> {
        match self {
            Self::Other(key) => Ok(key),
            Self::Libsignal(_) => {
                let detail = "an identity key of libsignal cannot sign KeyPackages; register another device for MLS";
                Err(Problem::with(Code::InvalidKey, detail, at("/kind")))
            }
        }
    }
}

/// What is checked of a write, besides the form of its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    /// The identity key and all signatures.
    All,
    /// All signatures. The identity key was checked when the device registered.
    Signatures,
    /// Only signatures in KeyPackages, for a retry: its `seq` was used before, so it stores nothing.
    KeyPackages,
}

/// The device whose keys are checked.
pub(crate) struct Owner {
    address: Address,
    identity_key: key::IdentityKey,
    /// The same key, parsed on first use, which may be on another thread.
    identity: OnceLock<Result<Identity, Problem>>,
    checks: Checks,
}

impl Owner {
    pub(crate) fn new(address: Address, identity_key: key::IdentityKey, checks: Checks) -> Self {
        Self { address, identity_key, identity: OnceLock::new(), checks }
    }

    fn identity(&self) -> Result<&Identity, Problem> {
        let parse = || match self.checks {
            Checks::All => Identity::of(&self.identity_key),
            Checks::Signatures | Checks::KeyPackages => Identity::of_stored(&self.identity_key),
        };
        self.identity.get_or_init(parse).as_ref().map_err(Problem::clone)
    }
}

/// Checks every key and signature of a registration, and returns its command.
pub(crate) fn register(
    user: UserId,
    device: DeviceId,
    digest: [u8; 32],
    body: device::Register,
    by: command::Credentials,
    now: UnixSeconds,
) -> Result<command::Register, Problem> {
    let address = Address::new(&user, device);
    let owner = Owner::new(address, body.identity_key, Checks::All);
    let identity = owner.identity()?;
    match identity {
        Identity::Libsignal(_) => libsignal::device(device)?,
        Identity::Other(_) => {}
    }
    if let Some(SignalRegistrationId(id)) = body.registration_id {
        within("/registration_id", "the registration id", id, SignalRegistrationId::MAX.0)?;
    }
    let uses_tokens =
        body.authentication_key.0.is_empty() && body.authentication_signature.0.is_empty();
    if !uses_tokens {
        let authentication = authentication_key(&body.authentication_key)?;
        let pointer = "/authentication_signature";
        let signature = signature(pointer, &body.authentication_signature.0)?;
        let identity = identity.public("/authentication_key")?;
        let verified =
            identity.verify_authentication_key(&owner.address, &authentication, &signature);
        verify(pointer, verified)?;
    }
    if identity.requires_signed_prekey() && body.signed_prekey.is_none() {
        let detail = "libsignal needs a signed prekey in every bundle";
        return Err(Problem::with(Code::InvalidKey, detail, at("/signed_prekey")));
    }
    let one_time_prekeys = upload(&owner, PreKeyKind::X25519, body.one_time_prekeys, None, now)?;
    let signed_prekey =
        body.signed_prekey.map(|signed| signed_prekey(&owner, signed, now)).transpose()?;
    let device_list = body.device_list.map(|list| device_list(&user, list, "/device_list"));
    Ok(command::Register {
        info: command::DeviceInfo {
            identity_key: owner.identity_key,
            registration_id: body.registration_id,
            signed_prekey,
            last_resort: Vec::new(),
        },
        one_time_prekeys: one_time_prekeys.one_time,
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

/// Checks the ids, the times, the keys and the signatures of a signed prekey. A KEM prekey without an id gets the id of
/// the signed prekey.
pub(crate) fn signed_prekey(
    owner: &Owner,
    mut given: key::SignedPreKey,
    now: UnixSeconds,
) -> Result<key::SignedPreKey, Problem> {
    if given.expires <= now || given.expires <= given.created {
        let detail = "the signed prekey has expired, or expires before it was created";
        return Err(Problem::with(Code::InvalidValidity, detail, at("/signed_prekey/expires")));
    }
    prekey_id("/signed_prekey", given.id.0)?;
    if let Some(kem) = &mut given.kem {
        let id = kem.id.get_or_insert(OneTimePreKeyId(given.id.0));
        prekey_id("/signed_prekey/kem", id.0)?;
    }
    let identity = owner.identity()?;
    let public = identity.public("/signed_prekey")?;
    let public = match owner.checks {
        Checks::All | Checks::Signatures => Some(public),
        Checks::KeyPackages => None,
    };
    match identity {
        Identity::Libsignal(_) => libsignal::signed_prekey(public, &given)?,
        Identity::Other(_) => native::signed_prekey(&owner.address, public, &given)?,
    }
    Ok(given)
}

/// One-time prekeys that have passed their checks.
pub(crate) struct Upload {
    pub(crate) one_time: Vec<key::OneTimePreKey>,
    /// When each of them expires; empty if they do not.
    pub(crate) expires: Vec<UnixSeconds>,
    pub(crate) last_resort: Option<command::LastResort>,
}

/// Checks one-time prekeys, and perhaps a last-resort one, at the time `now`.
pub(crate) fn upload(
    owner: &Owner,
    kind: PreKeyKind,
    one_time: Vec<key::OneTimePreKey>,
    last_resort: Option<key::OneTimePreKey>,
    now: UnixSeconds,
) -> Result<Upload, Problem> {
    check_count_and_duplicates(&one_time)?;
    if let Some(prekey) = &last_resort {
        prekey_id("/last_resort", prekey.id.0)?;
    }
    let identity = owner.identity()?;
    match kind {
        PreKeyKind::KeyPackage(suite) => {
            let identity_key = &owner.identity_key;
            let signature_key = identity.for_key_packages()?;
            let expected = mls::Expected { identity_key, signature_key, suite, now };
            key_package_upload(&expected, one_time, last_resort)
        }
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => {
            prekey_upload(owner, kind, one_time, last_resort.as_ref())
        }
    }
}

fn key_package_upload(
    expected: &mls::Expected<'_>,
    one_time: Vec<key::OneTimePreKey>,
    last_resort: Option<key::OneTimePreKey>,
) -> Result<Upload, Problem> {
    let mut expires = Vec::new();
    for (position, given) in one_time.iter().enumerate() {
        expires.push(expected.check(given, mls::Usage::OneTime, &prekey_pointer(position))?);
    }
    let last_resort = match last_resort {
        Some(prekey) => {
            let expires = expected.check(&prekey, mls::Usage::LastResort, "/last_resort")?;
            let kind = PreKeyKind::KeyPackage(expected.suite);
            Some(command::LastResort { kind, prekey, expires })
        }
        None => None,
    };
    Ok(Upload { one_time, expires, last_resort })
}

fn prekey_upload(
    owner: &Owner,
    kind: PreKeyKind,
    one_time: Vec<key::OneTimePreKey>,
    last_resort: Option<&key::OneTimePreKey>,
) -> Result<Upload, Problem> {
    if last_resort.is_some() {
        let detail = "only KeyPackages have a last-resort prekey of their own; that of ml-kem-1024 is part \
                      of the signed prekey";
        return Err(Problem::with(Code::InvalidKey, detail, at("/last_resort")));
    }
    if !one_time.is_empty() {
        one_time_prekeys(owner, kind, &one_time)?;
    }
    Ok(Upload { one_time, expires: Vec::new(), last_resort: None })
}

/// Checks one-time prekeys for X25519 or ML-KEM: the form of each, and then all their signatures.
fn one_time_prekeys(
    owner: &Owner,
    kind: PreKeyKind,
    given: &[key::OneTimePreKey],
) -> Result<(), Problem> {
    static VERIFIER: LazyLock<BulkVerifier> = LazyLock::new(BulkVerifier::default);
    let identity = owner.identity()?;
    let public = identity.public("/one_time_prekeys")?;
    let signed = signed_messages(owner, kind, given)?;
    if owner.checks == Checks::KeyPackages {
        return Ok(());
    }
    let Some(invalid) = VERIFIER.first_invalid(public, &signed.messages) else { return Ok(()) };
    let pointer = format!("{}/signature", prekey_pointer(signed.positions[invalid]));
    match identity {
        Identity::Libsignal(_) => Err(libsignal::wrong_signature(&pointer)),
        Identity::Other(_) => Err(wrong_signature(&pointer)),
    }
}

/// The signatures to verify for an upload.
#[derive(Default)]
struct SignedMessages {
    messages: Vec<SignedMessage>,
    /// For each message, the position of the first key that it covers.
    positions: Vec<usize>,
}

/// Checks the form of each one-time prekey, and returns what the identity key must have signed.
fn signed_messages(
    owner: &Owner,
    kind: PreKeyKind,
    given: &[key::OneTimePreKey],
) -> Result<SignedMessages, Problem> {
    let identity = owner.identity()?;
    let public = identity.public("/one_time_prekeys")?;
    let mut signed = SignedMessages::default();
    for (position, prekey) in given.iter().enumerate() {
        let parsed = match identity {
            Identity::Libsignal(_) => libsignal::one_time_prekey(kind, prekey),
            Identity::Other(_) => {
                native::one_time_prekey(&owner.address, public, kind, prekey).map(Some)
            }
        };
        let parsed =
            parsed.map_err(|problem| prefix_pointer(&prekey_pointer(position), problem))?;
        let Some(message) = parsed else { continue };
        // The keys of a batch are adjacent and share one signed Merkle root, which needs to be verified only once.
        if signed.messages.last() != Some(&message) {
            signed.messages.push(message);
            signed.positions.push(position);
        }
    }
    Ok(signed)
}

fn prekey_pointer(position: usize) -> String {
    format!("/one_time_prekeys/{position}")
}

/// Checks the number of the keys, the range of their ids, and that no key comes twice. This is cheap, so it is done
/// before the first signature is verified.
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
    within(format_args!("{pointer}/id"), "the prekey id", id, limits::PREKEY_ID_MAX)
}

fn within(pointer: impl Display, what: &str, number: u32, max: u32) -> Result<(), Problem> {
    if number <= max {
        return Ok(());
    }
    let detail =
        format!("{what} {number} is too high for some senders; choose one from 0 to {max}");
    Err(over_limit(pointer.to_string(), max as usize, detail))
}

/// Checks a device list of `user`, at `pointer` in the body.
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

/// Puts `parent` in front of the pointer of `problem`.
pub(super) fn prefix_pointer(parent: &str, mut problem: Problem) -> Problem {
    problem.extensions.pointer.get_or_insert_default().insert_str(0, parent);
    problem
}

#[cfg(test)]
mod tests {
    use oncekey_x3dh::keys::{IdentityKeyPair, OneTimePreKeyPair};

    use super::*;

    /// A device, and so many one-time prekeys as its client library signs them.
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
        (Owner::new(address, identity_key, Checks::Signatures), prekeys.collect())
    }

    #[test]
    fn eighty_prekeys_cost_five_verifications() {
        let (owner, prekeys) = device_with(80);
        let signed = signed_messages(&owner, PreKeyKind::X25519, &prekeys).unwrap();
        assert_eq!(signed.positions, [0, 16, 32, 48, 64]);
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
