//! Derives the keys of the log from one secret that all nodes share.

use hkdf::Hkdf;
use oncekey_types::{Epoch, debug_only};
use sha2::Sha256;
use zeroize::Zeroizing;

use crate::{LogSigner, vrf};

/// The prefix of the line with the VRF key. That line is a comment, so that third-party witnesses
/// can parse the policy.
pub(crate) const VRF_LINE: &str = "# vrf ";

/// The secret from which the keys of the log are derived. `Debug` does not print it.
#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; 32]>);

debug_only!(Secret {});

/// The string is not a valid [`Secret`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the secret must be 64 hexadecimal digits; generate one with `openssl rand -hex 32`")]
pub struct InvalidSecret;

impl Secret {
    /// Parses 64 hexadecimal digits. Trailing whitespace is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidSecret`] if `text` has another length or any other character.
    pub fn from_text(text: &str) -> Result<Self, InvalidSecret> {
        let digits = text.trim_end().as_bytes();
        if digits.len() != 64 {
            return Err(InvalidSecret);
        }

        let value_of = |digit: u8| u8::try_from(char::from(digit).to_digit(16)?).ok();
        let mut secret = Zeroizing::new([0; 32]);
        for (byte, pair) in secret.iter_mut().zip(digits.chunks(2)) {
            let high = value_of(pair[0]).ok_or(InvalidSecret)?;
            let low = value_of(pair[1]).ok_or(InvalidSecret)?;
            *byte = (high << 4) | low;
        }
        Ok(Self(secret))
    }

    /// The VRF key, which maps user ids to labels that do not reveal them.
    pub fn vrf(&self) -> vrf::SecretKey {
        let mut seed = Zeroizing::new([0; 64]);
        self.derive(b"vrf", &mut *seed);
        vrf::SecretKey::from_seed(&seed)
    }

    /// The signer of the log `origin`, or `None` if that is not a valid log name. The logs of all
    /// epochs share one signing key, so that a client's policy stays valid after a restore. A
    /// signature covers the origin, so it is valid only for its own epoch.
    pub fn signer(&self, origin: &str) -> Option<LogSigner> {
        let mut seed = Zeroizing::new([0; 32]);
        let name = split_origin(origin).map_or(origin, |(name, _)| name);
        self.derive(format!("log {name}/{}", Epoch::FIRST).as_bytes(), &mut *seed);
        LogSigner::new(origin, &seed)
    }

    /// The public keys of a cluster's log, in the format of c2sp.org/tlog-policy: the VRF key in a
    /// comment, and a line for the log, with its `url` if that is given.
    pub fn policy(&self, name: &str, epoch: Epoch, url: Option<&str>) -> String {
        let url = url.map(|url| format!(" {url}")).unwrap_or_default();
        let signer = self.signer(&origin(name, epoch));
        let log = signer.map(|signer| format!("log {}{url}\n", signer.public()));
        format!("{VRF_LINE}{}\n{}", self.vrf().public(), log.unwrap_or_default())
    }

    fn derive(&self, purpose: &[u8], key: &mut [u8]) {
        let derived = Hkdf::<Sha256>::new(Some(b"Oncekey v1 tlog"), &*self.0).expand(purpose, key);
        debug_assert!(derived.is_ok(), "a key has less than 255 hashes");
    }
}

/// Returns the full name of a cluster's log, which C2SP calls its *origin*. It ends with the epoch,
/// because a restored cluster starts a new log.
pub fn origin(name: &str, epoch: Epoch) -> String {
    format!("{name}/{epoch}")
}

/// Splits an [`origin`] into its name and its epoch. Returns `None` if it does not end with an
/// epoch.
pub fn split_origin(origin: &str) -> Option<(&str, Epoch)> {
    let (name, digits) = origin.rsplit_once('/')?;
    let epoch: Epoch = digits.parse().ok()?;
    (epoch.to_string() == digits).then_some((name, epoch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_logs_of_a_name_share_a_key_and_no_text_but_a_secret_is_one() {
        let secret = Secret::from_text(&"0aF1".repeat(16)).unwrap();
        assert_eq!(secret.0[..2], [0x0a, 0xf1]);
        let [one, two] = [7, 8].map(|epoch| origin("keys.example", Epoch(epoch)));
        assert_eq!(one, "keys.example/7");
        let [one, two] = [one, two].map(|origin| secret.signer(&origin).unwrap().public().clone());
        assert!(one.is_same_key(&two));
        assert!(!one.is_same_key(secret.signer("other.example/7").unwrap().public()));
        for text in ["", "0a", &"0g".repeat(32), &"é".repeat(32), &"00".repeat(33)] {
            assert!(Secret::from_text(text).is_err(), "{text}");
        }
    }
}
