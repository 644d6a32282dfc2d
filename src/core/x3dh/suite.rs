//! Cipher suites.

/// The algorithms of a handshake. A weaker suite compares as less than a stronger one. Both suites
/// also use Ed25519, SHA-256 and ChaCha20-Poly1305. The numbers are stable and must never be
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u16)]
pub enum Suite {
    /// X25519.
    X3dh = 0x0001,
    /// X25519 and ML-KEM-1024.
    Pqxdh = 0x0002,
}

impl Suite {
    /// The value that stands for the suite in messages, in signed prekeys and in the key schedule.
    pub fn number(self) -> u16 {
        self as u16
    }

    /// Whether a handshake in this suite uses a KEM prekey.
    pub fn uses_kem(self) -> bool {
        match self {
            Self::X3dh => false,
            Self::Pqxdh => true,
        }
    }

    /// The suite with this number, if this version supports it.
    pub fn from_number(number: u16) -> Option<Self> {
        [Self::X3dh, Self::Pqxdh].into_iter().find(|suite| suite.number() == number)
    }
}
