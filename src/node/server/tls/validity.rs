//! When a certificate is valid, and when its renewal is overdue.

use std::time::Duration;

use oncekey_raft::environment::Clock;
use oncekey_types::UnixSeconds;
use x509_parser::{prelude::X509Certificate, time::ASN1Time};

const DAY_S: u64 = 24 * 60 * 60;

/// The time in which a certificate, or all certificates of a chain, are valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    begins: UnixSeconds,
    pub expires: UnixSeconds,
    /// The whole lifetime of the certificate that expires first.
    lifetime_s: u64,
}

impl Validity {
    pub(super) const ALWAYS: Self = Self::between(UnixSeconds(0), UnixSeconds(u64::MAX));

    pub(crate) const fn between(begins: UnixSeconds, expires: UnixSeconds) -> Self {
        Self { begins, expires, lifetime_s: expires.0.saturating_sub(begins.0) }
    }

    pub fn of(certificate: &X509Certificate<'_>) -> Self {
        let seconds = |time: ASN1Time| UnixSeconds(time.timestamp().try_into().unwrap_or(0));
        let validity = certificate.validity();
        Self::between(seconds(validity.not_before), seconds(validity.not_after))
    }

    pub(super) fn and(self, other: Self) -> Self {
        let first = if other.expires < self.expires { other } else { self };
        Self { begins: self.begins.max(other.begins), ..first }
    }

    /// Checks the validity by this machine's clock, as rustls does. An error continues the sentence
    /// "the certificate …".
    pub(super) fn check_now(self) -> Result<(), &'static str> {
        let now = Clock::system().now().to_seconds();
        if now < self.begins {
            return Err("is not valid yet; check this machine's clock");
        }
        if now > self.expires {
            return Err("has expired; renew it");
        }
        Ok(())
    }

    pub(crate) fn left_s(self, now: UnixSeconds) -> u64 {
        self.expires.0.saturating_sub(now.0)
    }

    /// Whether it expires within `warning`, and in the last quarter of its lifetime. Until then a
    /// short-lived certificate is fine, because step-ca, cert-manager and certbot renew it when a
    /// third is left.
    pub fn is_expiring(self, now: UnixSeconds, warning: Duration) -> bool {
        self.left_s(now) <= warning.as_secs().min(self.lifetime_s / 4)
    }

    /// Whether it expires within a day, and in the last eighth of its lifetime.
    pub(crate) fn is_urgent(self, now: UnixSeconds) -> bool {
        self.left_s(now) <= DAY_S.min(self.lifetime_s / 8)
    }

    /// Whether it is valid for less than `warning` altogether.
    pub(super) fn is_short_lived(self, warning: Duration) -> bool {
        self.lifetime_s < warning.as_secs()
    }
}
