//! Lets a new device learn its user's account key without trusting the servers.
//!
//! The new device shows a pairing code that contains a secret. An existing device scans the code,
//! and sends back the account key, authenticated with that secret.

use oncekey_x3dh::keys::AccountPublic;
use rand_core::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::encoding;

/// A secret that only a new device and those who have seen its screen know.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairingSecret(pub [u8; 16]);

/// The user's account key, with a tag that proves that its sender has seen the pairing code.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct PairingProof {
    #[serde(with = "encoding")]
    pub account: AccountPublic,
    tag: [u8; 32],
}

impl PairingSecret {
    pub fn generate(rng: &mut dyn CryptoRng) -> Self {
        let mut secret = [0; 16];
        rng.fill_bytes(&mut secret);
        Self(secret)
    }

    /// Binds `account` to this secret: `tag = SHA-256(label ‖ secret ‖ account)`. The servers never
    /// see the secret, so they cannot make a proof for another key.
    pub fn prove(&self, account: &AccountPublic) -> PairingProof {
        let hash = Sha256::new_with_prefix("Oncekey v1 pairing proof").chain_update(self.0);
        PairingProof {
            account: *account,
            tag: hash.chain_update(account.as_bytes()).finalize().into(),
        }
    }

    /// Whether `proof` was made with this secret. The tags are hashed before they are compared, so
    /// that the timing of the comparison leaks nothing about the correct tag.
    pub(crate) fn verifies(&self, proof: &PairingProof) -> bool {
        Sha256::digest(self.prove(&proof.account).tag) == Sha256::digest(proof.tag)
    }
}
