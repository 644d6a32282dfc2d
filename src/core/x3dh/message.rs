//! The wire format of the initial message.
//!
//! ```text
//! u8 version = 1 ‖ u16 suite ‖ u8 flags (bit 0 OPK, bit 1 PQ, others 0)
//! ‖ lp(userA) ‖ u32 devA ‖ lp(userB) ‖ u32 devB ‖ IK_A ‖ EK_A ‖ u32 spk_id ‖ [u32 opk_id]
//! ‖ [u32 kem_id ‖ lp(kem_ct)] ‖ u32 len ‖ ct
//! ```
//!
//! `lp(x)` is `x` with a 16-bit length prefix, and integers are big-endian.
//!
//! Do not trust any field before the message is decrypted. The fields go into CTX in the [key
//! schedule](crate::schedule), so a successful decryption authenticates all of them.

use alloc::vec::Vec;

use oncekey_types::{DeviceId, OneTimePreKeyId, SignedPreKeyId, limits, plural};

use crate::{
    address::{Address, UserTooLong},
    encode::{Reader, Truncated, Writer},
    keys::{EphemeralPublic, IdentityPublic, KemCiphertext, KemPreKeyId, KeyError},
    schedule::TAG_BYTES,
    suite::Suite,
};

const VERSION: u8 = 1;
const FLAG_OPK: u8 = 0b01;
const FLAG_PQ: u8 = 0b10;

/// Why an initial message cannot be parsed. The [module](self) describes the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The bytes end inside a field.
    #[error("the message is truncated")]
    Truncated,
    /// Bytes follow the ciphertext.
    #[error("the message has {bytes} trailing bytes")]
    Trailing {
        /// How many are left over.
        bytes: usize,
    },
    /// The format is not version 1.
    #[error("version {version} is not supported")]
    Version {
        /// The first byte of the message.
        version: u8,
    },
    /// The message names an unknown [`Suite`].
    #[error("suite {suite:#06x} is not supported")]
    Suite {
        /// The number in the message.
        suite: u16,
    },
    /// An unknown flag is set, or the PQ flag contradicts the suite.
    #[error("flags {flags:#010b} are not supported")]
    Flags {
        /// The fourth byte of the message.
        flags: u8,
    },
    /// The name of the sender or of the recipient is over its limit.
    #[error(transparent)]
    User(#[from] UserTooLong),
    /// The identity key or the ephemeral key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The ciphertext is shorter than its tag or over the limit, or the KEM ciphertext has the
    /// wrong length.
    #[error("a ciphertext must not have {}", plural(.bytes, "byte"))]
    CiphertextLength {
        /// The length that the message declares.
        bytes: usize,
    },
}

impl From<Truncated> for MessageError {
    fn from(_: Truncated) -> Self {
        Self::Truncated
    }
}

/// A well-formed initial message that is not decrypted yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialMessage {
    pub(crate) sender: Address,
    pub(crate) recipient: Address,
    pub(crate) identity: IdentityPublic,
    pub(crate) ephemeral: EphemeralPublic,
    pub(crate) spk_id: SignedPreKeyId,
    pub(crate) opk_id: Option<OneTimePreKeyId>,
    pub(crate) kem: Option<(KemPreKeyId, KemCiphertext)>,
    pub(crate) ct: Vec<u8>,
}

impl InitialMessage {
    /// Parses a message and validates its public keys. This does not authenticate the message.
    ///
    /// # Errors
    ///
    /// [`MessageError`] for any input that [`to_bytes`](Self::to_bytes) cannot have produced.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, MessageError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            VERSION => {}
            version => return Err(MessageError::Version { version }),
        }
        let suite = reader.u16()?;
        let suite = Suite::from_number(suite).ok_or(MessageError::Suite { suite })?;

        // Unknown flags are refused, and the PQ flag must agree with the suite.
        let flags = reader.u8()?;
        let has_kem = suite.uses_kem();
        if flags & !(FLAG_OPK | FLAG_PQ) != 0 {
            return Err(MessageError::Flags { flags });
        }
        if (flags & FLAG_PQ != 0) != has_kem {
            return Err(MessageError::Flags { flags });
        }

        let sender = read_address(&mut reader)?;
        let recipient = read_address(&mut reader)?;
        let identity = IdentityPublic::from_ed25519(reader.take(32)?)?;
        let ephemeral = EphemeralPublic::from_bytes(reader.take(32)?)?;

        // The prekeys of the recipient that the sender has used.
        let spk_id = SignedPreKeyId(reader.u32()?);
        let opk_id = match flags & FLAG_OPK {
            0 => None,
            _ => Some(OneTimePreKeyId(reader.u32()?)),
        };
        let kem = if has_kem { Some(read_kem(&mut reader)?) } else { None };

        let len = usize::try_from(reader.u32()?).unwrap_or(usize::MAX);
        if !(TAG_BYTES..=limits::INITIAL_PAYLOAD_MAX_BYTES + TAG_BYTES).contains(&len) {
            return Err(MessageError::CiphertextLength { bytes: len });
        }
        let ct = reader.take(len)?.to_vec();

        match reader.remaining() {
            0 => Ok(Self { sender, recipient, identity, ephemeral, spk_id, opk_id, kem, ct }),
            bytes => Err(MessageError::Trailing { bytes }),
        }
    }

    /// Encodes the message. Every message has exactly one encoding.
    pub fn to_bytes(&self) -> Vec<u8> {
        let opk_flag = if self.opk_id.is_some() { FLAG_OPK } else { 0 };
        let pq_flag = if self.kem.is_some() { FLAG_PQ } else { 0 };

        let writer = Writer::with_capacity(2 * limits::USER_ID_MAX_BYTES + 100 + self.ct.len())
            .u8(VERSION)
            .u16(self.suite().number())
            .u8(opk_flag | pq_flag)
            .lp(self.sender.user())
            .u32(self.sender.device().0)
            .lp(self.recipient.user())
            .u32(self.recipient.device().0)
            .raw(self.identity.as_bytes())
            .raw(self.ephemeral.as_bytes())
            .u32(self.spk_id.0);
        let writer = match self.opk_id {
            Some(id) => writer.u32(id.0),
            None => writer,
        };
        let writer = match &self.kem {
            Some((id, ct)) => writer.u32(id.0).lp(ct.as_bytes()),
            None => writer,
        };

        // The payload limit is far below 4 GiB.
        let len = u32::try_from(self.ct.len()).unwrap_or(u32::MAX);
        writer.u32(len).raw(&self.ct).finish()
    }

    pub(crate) fn suite(&self) -> Suite {
        if self.kem.is_some() { Suite::Pqxdh } else { Suite::X3dh }
    }

    /// The claimed sender.
    pub fn sender(&self) -> &Address {
        &self.sender
    }

    /// The claimed recipient.
    pub fn recipient(&self) -> &Address {
        &self.recipient
    }

    /// The sender's identity key (IK_A).
    pub fn sender_identity(&self) -> &IdentityPublic {
        &self.identity
    }

    /// The signed prekey of the handshake.
    pub fn signed_prekey_id(&self) -> SignedPreKeyId {
        self.spk_id
    }

    /// The one-time prekey of the handshake, if any.
    pub fn one_time_prekey_id(&self) -> Option<OneTimePreKeyId> {
        self.opk_id
    }

    /// The KEM prekey of the handshake, if it is PQXDH.
    pub fn kem_prekey_id(&self) -> Option<KemPreKeyId> {
        self.kem.as_ref().map(|(id, _)| *id)
    }
}

fn read_kem(reader: &mut Reader<'_>) -> Result<(KemPreKeyId, KemCiphertext), MessageError> {
    let id = KemPreKeyId(reader.u32()?);
    let ct = reader.lp()?;
    let bytes = ct.len();
    Ok((id, KemCiphertext::from_bytes(ct).ok_or(MessageError::CiphertextLength { bytes })?))
}

fn read_address(reader: &mut Reader<'_>) -> Result<Address, MessageError> {
    let user = reader.lp()?;
    let device = DeviceId(reader.u32()?);
    Ok(Address::from_bytes(user, device)?)
}
