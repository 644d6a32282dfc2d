//! How the setting `auth.backend_keys` lists a key of a backend, and what that key may do.

use std::{collections::BTreeSet, fmt, str::FromStr};

/// Something that a backend key may do, for any user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Right {
    /// Fetch bundles, read users, and count keys.
    Fetch,
    /// Publish and count keys, remove devices, and report failed handshakes.
    Write,
    Erase,
    /// Read the diagnosis of a user, which shows whether a given sender has fetched the user.
    Diagnose,
}

impl Right {
    pub const ALL: [Self; 4] = [Self::Fetch, Self::Write, Self::Erase, Self::Diagnose];
    /// The rights of a key that is listed without any.
    pub const DEFAULT: [Self; 3] = [Self::Fetch, Self::Write, Self::Erase];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fetch => "fetch",
            Self::Write => "write",
            Self::Erase => "erase",
            Self::Diagnose => "diagnose",
        }
    }
}

/// An entry of the setting: the SHA-256 hash of a key in hexadecimal, and optionally its rights, as
/// in `HASH:fetch+write`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedKey {
    pub hash: [u8; 32],
    /// Never empty.
    pub rights: BTreeSet<Right>,
}

/// Why an entry is malformed. No message shows the entry, which may be a key that was pasted by
/// mistake.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ListedKeyError {
    #[error(
        "must list the SHA-256 hash of each key in 64 hexadecimal digits, and not the key itself; \
         `oncekey token backend` prints both"
    )]
    Hash,
    #[error(
        "has an unknown right; after the hash and a colon, join `fetch`, `write`, `erase` or \
         `diagnose` with `+`"
    )]
    Right,
}

impl ListedKey {
    /// Names the key in metrics and logs, by the first eight digits of its hash.
    pub fn name(&self) -> String {
        hex::encode(&self.hash[..4])
    }

    /// The rights as the setting has them, such as `fetch+write`.
    pub fn rights_text(&self) -> String {
        Vec::from_iter(self.rights.iter().map(|right| right.as_str())).join("+")
    }
}

impl FromStr for Right {
    type Err = ListedKeyError;

    fn from_str(text: &str) -> Result<Self, ListedKeyError> {
        Self::ALL.into_iter().find(|right| right.as_str() == text).ok_or(ListedKeyError::Right)
    }
}

impl FromStr for ListedKey {
    type Err = ListedKeyError;

    fn from_str(text: &str) -> Result<Self, ListedKeyError> {
        let (hash, rights) = match text.split_once(':') {
            Some((hash, rights)) => (hash, rights.split('+').map(str::parse).collect()),
            None => (text, Ok(Right::DEFAULT.into())),
        };
        let hash = hex::FromHex::from_hex(hash).map_err(|_| ListedKeyError::Hash)?;
        Ok(Self { hash, rights: rights? })
    }
}

impl fmt::Display for ListedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.hash))?;
        if self.rights != Right::DEFAULT.into() {
            write!(f, ":{}", self.rights_text())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rights: &str) -> Result<ListedKey, ListedKeyError> {
        format!("{}{rights}", "ab".repeat(32)).parse()
    }

    #[test]
    fn a_bare_hash_may_do_everything_but_diagnose() {
        assert_eq!(parse("").unwrap().rights_text(), "fetch+write+erase");
        assert_eq!(parse("").unwrap().to_string(), "ab".repeat(32));
    }

    #[test]
    fn a_key_has_only_the_rights_that_are_listed() {
        let key = parse(":diagnose+fetch").unwrap();
        assert_eq!(key.rights, [Right::Fetch, Right::Diagnose].into());
        assert_eq!(key.to_string().parse(), Ok(key));
    }

    #[test]
    fn a_misspelled_right_is_not_taken_for_the_default() {
        for rights in [":", ":fetch+", ":Fetch", ":fetch,write", ":fetch:write", ": fetch"] {
            assert_eq!(parse(rights), Err(ListedKeyError::Right), "{rights}");
        }
        assert_eq!(parse(" fetch"), Err(ListedKeyError::Hash));
    }
}
