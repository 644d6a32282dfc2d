//! KeyPackages: whether they belong to the device, and are valid now.

use oncekey_api::{Code, Problem};
use oncekey_types::{UnixSeconds, key, limits::KEY_PACKAGE_MAX_BYTES};

use super::{
    key_package::{KeyPackage, KeyPackageError},
    signature_key::SignatureKey,
};
use crate::http::reply::{at, over_limit};

/// What all KeyPackages of an upload must match.
pub(super) struct Expected<'a> {
    pub(super) identity_key: &'a key::IdentityKey,
    /// The same key, parsed.
    pub(super) signature_key: &'a SignatureKey,
    pub(super) suite: u16,
    pub(super) now: UnixSeconds,
}

/// What a KeyPackage is uploaded as.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    OneTime,
    LastResort,
}

impl Expected<'_> {
    /// Checks the KeyPackage at `pointer` in the body. Returns when it expires.
    pub(super) fn check(
        &self,
        given: &key::OneTimePreKey,
        usage: Usage,
        pointer: &str,
    ) -> Result<UnixSeconds, Problem> {
        let detail = |reason: String| format!("the KeyPackage with the id {}: {reason}", given.id);
        let refused =
            |code, reason| Problem::with(code, detail(reason), at(format!("{pointer}/key")));
        let invalid = |error: KeyPackageError| refused(Code::InvalidKey, error.to_string());
        if !given.signature.0.is_empty() {
            let detail = detail("it contains its signatures; leave this empty".to_owned());
            return Err(Problem::with(
                Code::InvalidSignature,
                detail,
                at(format!("{pointer}/signature")),
            ));
        }
        let bytes = given.key.0.len();
        if bytes > KEY_PACKAGE_MAX_BYTES {
            let reason =
                format!("it has {bytes} bytes, and at most {KEY_PACKAGE_MAX_BYTES} are allowed");
            return Err(over_limit(
                format!("{pointer}/key"),
                KEY_PACKAGE_MAX_BYTES,
                detail(reason),
            ));
        }
        let package = KeyPackage::parse(&given.key.0).map_err(invalid)?;
        self.check_matches(&package, usage).map_err(|reason| refused(Code::InvalidKey, reason))?;
        package.verify(self.signature_key).map_err(invalid)?;
        self.check_lifetime(&package).map_err(|reason| refused(Code::InvalidValidity, reason))?;
        Ok(package.not_after)
    }

    fn check_matches(&self, package: &KeyPackage<'_>, usage: Usage) -> Result<(), String> {
        let key::IdentityKey { kind, key } = self.identity_key;
        if package.suite != self.suite {
            return Err(format!("its cipher suite is {}, not {}", package.suite, self.suite));
        }
        if package.signature_kind != *kind || package.signature_key != key.0 {
            return Err("its signature key is not the device's identity key".to_owned());
        }
        match usage {
            Usage::OneTime if package.is_last_resort => {
                Err("it is marked as a last-resort KeyPackage; upload it as last_resort".to_owned())
            }
            // Without the mark, its library deletes the private keys after the first use.
            Usage::LastResort if !package.is_last_resort => Err(
                "a last-resort KeyPackage needs the extension last_resort (10), or the component \
                 last_resort_key_package (4) in the extension app_data_dictionary (6)"
                    .to_owned(),
            ),
            Usage::OneTime | Usage::LastResort => Ok(()),
        }
    }

    /// MLS libraries tolerate no clock skew, so this check tolerates none either. They enforce no maximum lifetime,
    /// and the default lifetime of ts-mls never ends.
    fn check_lifetime(&self, package: &KeyPackage<'_>) -> Result<(), String> {
        let start = package.not_before.0;
        let end = package.not_after.0;
        let now = self.now.0;
        if end <= now {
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
