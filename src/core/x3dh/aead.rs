//! XChaCha20-Poly1305 with a random nonce, for the ratchet and for key stores.
//!
//! These functions are not generic, so the cipher is compiled once, at this crate's optimization
//! level instead of the caller's.

use alloc::vec::Vec;

use chacha20poly1305::{AeadInOut as _, KeyInit as _, XChaCha20Poly1305};
use zeroize::Zeroizing;

use crate::schedule::TAG_BYTES;

/// The length of a nonce.
pub const NONCE_BYTES: usize = 24;

/// Encrypts `plaintext` and returns `nonce ‖ ciphertext ‖ tag`. The nonce must be random.
///
/// Returns `None` only if the plaintext exceeds the cipher's limit of 256 GiB.
pub fn seal(
    key: &[u8; 32],
    nonce: &[u8; NONCE_BYTES],
    aad: &[u8],
    plaintext: &[u8],
) -> Option<Vec<u8>> {
    // Allocate the final size at once: a reallocation would leave a copy of the plaintext in freed
    // memory.
    let mut sealed = Vec::with_capacity(NONCE_BYTES + plaintext.len() + TAG_BYTES);
    sealed.extend_from_slice(nonce);
    sealed.extend_from_slice(plaintext);

    let buffer = sealed.get_mut(NONCE_BYTES..)?;
    let cipher = XChaCha20Poly1305::new(key.into());
    let tag = cipher.encrypt_inout_detached(nonce.into(), aad, buffer.into()).ok()?;
    sealed.extend_from_slice(&tag);
    Some(sealed)
}

/// Decrypts the output of [`seal`]. Returns `None` if it is truncated or not authentic.
pub fn open(key: &[u8; 32], aad: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (nonce, ciphertext) = sealed.split_first_chunk::<NONCE_BYTES>()?;
    let mut buffer = Zeroizing::new(ciphertext.to_vec());
    XChaCha20Poly1305::new(key.into()).decrypt_in_place(nonce.into(), aad, &mut *buffer).ok()?;
    Some(buffer)
}
