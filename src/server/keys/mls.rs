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

impl Expected<'_> {
    /// Checks the KeyPackage at `pointer` in the body. Returns when it expires.
    pub(super) fn check(
        &self,
        given: &key::OneTimePreKey,
        is_last_resort: bool,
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
        self.matches(&package, is_last_resort)
            .map_err(|reason| refused(Code::InvalidKey, reason))?;
        package.verify(self.signature_key).map_err(invalid)?;
        self.is_current(&package).map_err(|reason| refused(Code::InvalidValidity, reason))?;
        Ok(package.not_after)
    }

    fn matches(&self, package: &KeyPackage<'_>, is_last_resort: bool) -> Result<(), String> {
        let key::IdentityKey { kind, key } = self.identity_key;
        Err(if package.suite != self.suite {
            format!("its cipher suite is {}, not {}", package.suite, self.suite)
        } else if (package.signature_kind, package.signature_key) != (*kind, &key.0) {
            "its signature key is not the device's identity key".to_owned()
        } else if package.is_last_resort && !is_last_resort {
            "it is marked as a last-resort KeyPackage; upload it as last_resort".to_owned()
        } else if is_last_resort && !package.is_last_resort {
            // Without the mark, its library deletes the private keys after the first use.
            "a last-resort KeyPackage needs the extension last_resort (10), or the component \
             last_resort_key_package (4) in the extension app_data_dictionary (6)"
                .to_owned()
        } else {
            return Ok(());
        })
    }

    /// Libraries allow no skew of clocks, so neither does this. They enforce no longest lifetime, and by default that
    /// of ts-mls never ends.
    fn is_current(&self, package: &KeyPackage<'_>) -> Result<(), String> {
        let start = package.not_before.0;
        let end = package.not_after.0;
        let now = self.now.0;
        Err(if end <= now {
            format!(
                "it expired at the Unix time {end}, and the server's clock shows {now}; check the device's \
                 clock, and make a new one"
            )
        } else if start > now {
            format!(
                "its lifetime has not begun: it starts at the Unix time {start}, and the server's clock shows \
                 {now}; check the device's clock, and let lifetimes start an hour in the past"
            )
        } else {
            return Ok(());
        })
    }
}
