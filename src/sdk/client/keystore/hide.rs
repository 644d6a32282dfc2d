//! *Hides* the values that would tell a reader of the locked file who the peers are.
//!
//! ```text
//! hidden = nonce[24] ‖ XChaCha20-Poly1305(cipher key, nonce, value ‖ 0x80 ‖ zeros)
//! nonce  = the start of HMAC-SHA-256(nonce key, value)
//! ```
//!
//! As in SIV (RFC 5297), equal values give equal results, so that queries and indexes still work.
//! Both keys are derived from the data key. A text column has the result in base64url.

use hkdf::Hkdf;
use oncekey_types::ByteString;
use oncekey_x3dh::aead;
use sha2::Sha256;
use zeroize::Zeroizing;

/// Values are padded to a multiple of this, so that most names have the same length.
const BLOCK_BYTES: usize = 48;
const END: u8 = 0x80;

pub(super) struct Hider {
    nonce_key: Zeroizing<[u8; 32]>,
    cipher_key: Zeroizing<[u8; 32]>,
}

impl Hider {
    pub(super) fn new(data_key: &[u8; 32]) -> Self {
        Self {
            nonce_key: hmac(data_key, b"Oncekey v1 hidden nonce"),
            cipher_key: hmac(data_key, b"Oncekey v1 hidden value"),
        }
    }

    pub(super) fn hide(&self, value: &[u8]) -> Vec<u8> {
        let digest = hmac(&self.nonce_key, value);
        let nonce = std::array::from_fn(|index| digest[index]);
        let mut padded = [value, &[END]].concat();
        padded.resize(padded.len().next_multiple_of(BLOCK_BYTES), 0);

        #[expect(clippy::expect_used, reason = "the cipher refuses only hundreds of gigabytes")]
        aead::seal(&self.cipher_key, &nonce, &[], &padded).expect("the value can be encrypted")
    }

    pub(super) fn hide_as_text(&self, value: &[u8]) -> String {
        ByteString(self.hide(value)).to_text()
    }

    /// Returns `None` if `hidden` is damaged.
    pub(super) fn reveal(&self, hidden: &[u8]) -> Option<Vec<u8>> {
        let padded = aead::open(&self.cipher_key, &[], hidden)?;
        Some(padded[..padded.iter().rposition(|byte| *byte == END)?].to_vec())
    }

    pub(super) fn reveal_text(&self, hidden: &[u8]) -> Option<Vec<u8>> {
        self.reveal(&ByteString::from_text(str::from_utf8(hidden).ok()?)?.0)
    }
}

/// HKDF's extraction is HMAC, with the salt as its key.
fn hmac(key: &[u8; 32], message: &[u8]) -> Zeroizing<[u8; 32]> {
    Zeroizing::new(Hkdf::<Sha256>::extract(Some(key), message).0.into())
}
