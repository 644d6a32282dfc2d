//! KeyPackages: whether they belong to the device, and have not expired.

use oncekey_api::{Code, Problem};
use oncekey_types::{UnixSeconds, key};

use crate::{http::reply::at, keys::key_package::KeyPackage};

/// Checks a KeyPackage of the cipher suite `suite` at the time `now`. Returns when it expires.
pub(super) fn key_package(
    identity_key: &key::IdentityKey,
    suite: u16,
    given: &key::OneTimePreKey,
    is_last_resort: bool,
    pointer: &str,
    now: UnixSeconds,
) -> Result<UnixSeconds, Problem> {
    let refused = |code, field, detail: &str| {
        let detail = format!("the KeyPackage with the id {}: {detail}", given.id);
        Err(Problem::with(code, detail, at(format!("{pointer}/{field}"))))
    };
    if !given.signature.0.is_empty() {
        return refused(
            Code::InvalidSignature,
            "signature",
            "it contains its signatures; leave this empty",
        );
    }
    let package = match KeyPackage::parse(&given.key.0) {
        Ok(package) => package,
        Err(error) => return refused(Code::InvalidKey, "key", &error.to_string()),
    };
    let problem = if package.suite != suite {
        format!("its cipher suite is {}, not {suite}", package.suite)
    } else if package.signature_key != identity_key.key {
        "its signature key is not the device's identity key".to_owned()
    } else if package.is_last_resort && !is_last_resort {
        "it has the extension last_resort; upload it as last_resort".to_owned()
    } else if is_last_resort && !package.is_last_resort {
        "a last-resort KeyPackage needs the extension last_resort (0x000A)".to_owned()
    } else if package.not_after <= now || package.not_after <= package.not_before {
        let detail = "it has expired, or ends before it starts";
        return refused(Code::InvalidValidity, "key", detail);
    } else {
        return Ok(package.not_after);
    };
    refused(Code::InvalidKey, "key", &problem)
}
