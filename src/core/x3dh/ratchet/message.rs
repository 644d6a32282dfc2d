//! The wire format and the encryption of one message.

use alloc::vec::Vec;

use rand_core::CryptoRng;
use zeroize::Zeroizing;

use super::{
    chain::{ChainPublic, Key},
    share::SHARE_BYTES,
};
use crate::{
    aead::{self, NONCE_BYTES},
    encode::{Reader, Writer},
    keys::DhPublic,
    schedule::TAG_BYTES,
};

/// The format version. A number must never be reused.
const VERSION: u8 = 2;
const HEADER_BYTES: usize = 1 + 32 + 4 + 4 + 2 + SHARE_BYTES;

/// The number of bytes by which a message is longer than its plaintext. The messages of the
/// initiator's first chain have no ML-KEM share, so they are 1,568 bytes shorter.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + NONCE_BYTES + TAG_BYTES;

/// The unencrypted header of a message, from which the recipient finds the message key.
#[derive(Clone, Copy)]
pub(super) struct Header<'a> {
    /// The sender's current ratchet key, which identifies the chain.
    pub(super) ratchet_key: DhPublic,
    /// PN: how many messages the sender's previous chain has.
    pub(super) previous: u32,
    /// N: the number of the message in its chain.
    pub(super) number: u32,
    /// The chain's ML-KEM [share](super::share).
    pub(super) share: &'a [u8],
}

impl Header<'_> {
    pub(super) fn chain_public(&self) -> ChainPublic<'_> {
        ChainPublic { ratchet_key: &self.ratchet_key, share: self.share }
    }

    fn write(&self, writer: Writer) -> Writer {
        let writer = writer.u8(VERSION).raw(self.ratchet_key.as_bytes());
        writer.u32(self.previous).u32(self.number).lp(self.share)
    }

    /// Returns `th ‖ header`, which the specification calls `CONCAT(AD, header)`. It binds a
    /// ciphertext to its session and authenticates the header.
    fn associated_data(&self, transcript: &[u8; 32]) -> Vec<u8> {
        self.write(Writer::default().raw(transcript)).finish()
    }

    /// Encrypts `plaintext` with the message key `key`, and returns `header ‖ nonce ‖ ciphertext`.
    pub(super) fn seal<R: CryptoRng + ?Sized>(
        &self,
        key: &Key,
        transcript: &[u8; 32],
        plaintext: &[u8],
        rng: &mut R,
    ) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        rng.fill_bytes(&mut nonce);
        #[expect(clippy::expect_used, reason = "the cipher refuses only more than 256 GiB")]
        let sealed = aead::seal(key, &nonce, &self.associated_data(transcript), plaintext)
            .expect("a plaintext of less than 256 GiB");

        let writer = Writer::with_capacity(OVERHEAD_BYTES + plaintext.len());
        self.write(writer).raw(&sealed).finish()
    }
}

/// A well-formed message. Nothing in it is authentic before it is opened.
pub(super) struct Message<'a> {
    pub(super) header: Header<'a>,
    /// The nonce and the ciphertext.
    sealed: &'a [u8],
}

impl<'a> Message<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        if reader.u8().ok()? != VERSION {
            return None;
        }

        let header = Header {
            ratchet_key: DhPublic::from_bytes(reader.array().ok()?).ok()?,
            previous: reader.u32().ok()?,
            number: reader.u32().ok()?,
            share: reader.lp().ok()?,
        };
        if !matches!(header.share.len(), 0 | SHARE_BYTES) {
            return None;
        }
        if reader.remaining() < NONCE_BYTES + TAG_BYTES {
            return None;
        }
        Some(Self { header, sealed: reader.take(reader.remaining()).ok()? })
    }

    /// Returns the plaintext if the message is authentic.
    pub(super) fn open(&self, key: &Key, transcript: &[u8; 32]) -> Option<Zeroizing<Vec<u8>>> {
        aead::open(key, &self.header.associated_data(transcript), self.sealed)
    }
}
