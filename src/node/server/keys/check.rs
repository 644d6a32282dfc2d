//! Checks the keys of devices that sign: authentication keys and device lists.

use oncekey_api::{Code, Problem};
use oncekey_state_machine::command;
use oncekey_types::{ByteString, UserId, key};
use oncekey_x3dh::{
    Address,
    device_list::{DeviceList, DeviceListError, ListedDevice},
    keys::{AccountPublic, AuthenticationPublic, IdentityKind, IdentityPublic},
};

use super::{
    libsignal,
    parse::{signature, valid_key, verify},
};
use crate::http::reply::at;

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
    command::ListedDevice { device: listed.device.into(), identity_key, authentication_key }
}
