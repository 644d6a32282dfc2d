//! Proves the account key to a new device, with the secret from its pairing code.

use oncekey_x3dh::keys::AccountPublic;
use rand_core::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::encoding;

/// A secret that only a new device and those who have seen its screen know.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairingSecret(pub [u8; 16]);

/// Proves to a new device that the device which has scanned its code has this account key.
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

    pub fn prove(&self, account: &AccountPublic) -> PairingProof {
        let hash = Sha256::new_with_prefix("Oncekey v1 pairing proof").chain_update(self.0);
        PairingProof {
            account: *account,
            tag: hash.chain_update(account.as_bytes()).finalize().into(),
        }
    }

    /// Compares hashes of the tags, so that the time of the comparison says nothing about the right one.
    pub(crate) fn verifies(&self, proof: &PairingProof) -> bool {
        Sha256::digest(self.prove(&proof.account).tag) == Sha256::digest(proof.tag)
    }
}
