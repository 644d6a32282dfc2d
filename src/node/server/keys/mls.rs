//! Checks the pools that an MLS device publishes: each KeyPackage must be valid, belong to the
//! device, and be within its lifetime.

use oncekey_api::{
    Code, Problem,
    keys::{PoolKeys, PreKey},
};
use oncekey_state_machine::command::{LastResort, PoolUpload};
use oncekey_types::{OneTimePreKeyId, PreKeyKind, UnixSeconds, key, limits::KEY_PACKAGE_MAX_BYTES};

use super::{
    key_package::{self, KeyPackage, KeyPackageError},
    parse::{Validity, invalid_key, prekey_pointer, within},
    signature_key::SignatureKey,
};
use crate::http::reply::{at, over_limit};

pub(super) const ONLY_KEY_PACKAGES: &str = "a device with this kind of identity key publishes only \
    KeyPackages; the identity keys of libsignal have the kind curve25519";

/// What all KeyPackages of a request must match.
pub(super) struct Expected<'a> {
    pub(super) identity_key: &'a key::IdentityKey,
    /// The same key, parsed.
    pub(super) signature_key: SignatureKey,
    pub(super) validity: Validity,
}

/// What a KeyPackage is uploaded as.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    OneTime,
    LastResort,
}

struct Checked {
    prekey: key::OneTimePreKey,
    expires: UnixSeconds,
}

impl Expected<'_> {
    /// Checks the KeyPackages of a pool. JSON pointers in problems are relative to the pool.
    pub(super) fn pool(&self, given: PoolKeys) -> Result<PoolUpload, Problem> {
        let kind = given.kind;
        let PreKeyKind::KeyPackage(suite) = kind else {
            return Err(invalid_key("/kind", ONLY_KEY_PACKAGES));
        };

        let PoolKeys { replace, rationed, .. } = given;
        let mut pool = PoolUpload { kind, replace, rationed, ..PoolUpload::default() };
        for (position, prekey) in given.one_time_prekeys.into_iter().enumerate() {
            let checked = self.check(prekey, suite, Usage::OneTime);
            let Checked { prekey, expires } = within(prekey_pointer(position), checked)?;
            pool.one_time_prekeys.push(prekey);
            pool.expires.push(expires);
        }

        if let Some(prekey) = given.last_resort {
            let checked = self.check(prekey, suite, Usage::LastResort);
            let Checked { prekey, expires } = within("/last_resort", checked)?;
            pool.last_resort = Some(LastResort { kind, prekey, expires });
        }
        Ok(pool)
    }

    /// Checks one KeyPackage, and returns it in the form in which it is stored.
    fn check(&self, given: PreKey, suite: u16, usage: Usage) -> Result<Checked, Problem> {
        let PreKey { id, key, signature } = given;
        if !signature.0.is_empty() {
            let detail = "a KeyPackage contains its signatures; leave this field out";
            return Err(Problem::with(Code::InvalidSignature, detail, at("/signature")));
        }

        let message = key_package::into_message(key.0);
        let bytes = message.len();
        if bytes > KEY_PACKAGE_MAX_BYTES {
            let detail = format!(
                "the KeyPackage has {bytes} bytes, and at most {KEY_PACKAGE_MAX_BYTES} are allowed"
            );
            return Err(over_limit("/key", KEY_PACKAGE_MAX_BYTES, detail));
        }

        let refused = |code, reason: String| {
            Problem::with(code, format!("the KeyPackage is invalid: {reason}"), at("/key"))
        };
        let invalid = |error: KeyPackageError| refused(Code::InvalidKey, error.to_string());
        let package = KeyPackage::parse(&message).map_err(invalid)?;
        self.check_matches(&package, suite, usage)
            .map_err(|reason| refused(Code::InvalidKey, reason))?;
        package.verify(&self.signature_key).map_err(invalid)?;
        self.check_lifetime(&package, usage)
            .map_err(|reason| refused(Code::InvalidValidity, reason))?;

        let expires = package.not_after;
        let id = OneTimePreKeyId(id.unwrap_or_default());
        Ok(Checked { prekey: key::OneTimePreKey { id, key: message.into(), signature }, expires })
    }

    /// Checks that `package` has the pool's cipher suite and the device's signature key, and is
    /// marked as a last resort exactly if it is uploaded as one.
    fn check_matches(
        &self,
        package: &KeyPackage<'_>,
        suite: u16,
        usage: Usage,
    ) -> Result<(), String> {
        let key::IdentityKey { kind, key } = self.identity_key;
        if package.suite != suite {
            return Err(format!("its cipher suite is {}, not {suite}", package.suite));
        }
        if package.signature_kind != *kind || package.signature_key != key.0 {
            return Err("its signature key is not the device's identity key".to_owned());
        }

        match usage {
            Usage::OneTime if package.is_last_resort => {
                Err("it is marked as a last-resort KeyPackage; upload it as last_resort".to_owned())
            }
            // Without the mark, the device's MLS library deletes the private keys after the first
            // use.
            Usage::LastResort if !package.is_last_resort => Err(
                "a last-resort KeyPackage needs the extension last_resort (10), or the component \
                 last_resort_key_package (4) in the extension app_data_dictionary (6)"
                    .to_owned(),
            ),
            Usage::OneTime | Usage::LastResort => Ok(()),
        }
    }

    /// Checks that the KeyPackage is valid now.
    ///
    /// MLS libraries tolerate no clock skew, so we tolerate none either. We set no maximum
    /// lifetime, because the libraries enforce none, and by default a KeyPackage of ts-mls never
    /// expires.
    fn check_lifetime(&self, package: &KeyPackage<'_>, usage: Usage) -> Result<(), String> {
        let start = package.not_before.0;
        let end = package.not_after.0;
        let now = self.validity.now.0;
        let needed_at = match usage {
            Usage::OneTime => now,
            Usage::LastResort => self.validity.reusable_at.0,
        };

        if end <= needed_at {
            return Err(format!(
                "it expired at the Unix time {end}, and the server's clock shows {now}; check the device's \
                 clock, and make a new one"
            ));
        }
        if start > now {
            return Err(format!(
                "its lifetime has not begun: it starts at the Unix time {start}, and the server's clock shows \
                 {now}; check the device's clock, and let lifetimes start an hour in the past"
            ));
        }
        Ok(())
    }
}
