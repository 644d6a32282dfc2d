//! Ids of backups.

use core::{fmt, str::FromStr};

/// The id of a backup, displayed as 32 hexadecimal digits. Its first half is its
/// [lineage](Self::lineage), and the second is random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BackupId(pub [u8; 16]);

impl BackupId {
    pub fn new(lineage: u64, random: u64) -> Self {
        Self((u128::from(lineage) << 64 | u128::from(random)).to_be_bytes())
    }

    /// A number that the backups of a cluster share with those of all clusters that descend from it
    /// by restores. In a backup of release 0.1, it is random.
    pub fn lineage(self) -> u64 {
        let [first @ .., _, _, _, _, _, _, _, _] = self.0;
        u64::from_be_bytes(first)
    }
}

/// The string is not a backup id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("is not a backup id: expected 32 hexadecimal digits")]
pub struct InvalidBackupId;

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for BackupId {
    type Err = InvalidBackupId;

    fn from_str(text: &str) -> Result<Self, InvalidBackupId> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if text.len() != 32 || !text.bytes().all(is_digit) {
            return Err(InvalidBackupId);
        }

        let number = u128::from_str_radix(text, 16).map_err(|_| InvalidBackupId)?;
        Ok(Self(number.to_be_bytes()))
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for BackupId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for BackupId {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        alloc::string::String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn an_id_round_trips_as_text() {
        let id = BackupId(*b"\x00\x01\xffbackup number");
        assert_eq!(id.to_string(), "0001ff6261636b7570206e756d626572");
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in
            ["", "00", "0001FF6261636b7570206e756d626572", "+001ff6261636b7570206e756d626572"]
        {
            assert_eq!(text.parse::<BackupId>(), Err(InvalidBackupId), "{text}");
        }
    }
}
