//! Chooses the KEM prekey of a handshake: a one-time KEM prekey if there is one, otherwise the last-resort prekey.

use oncekey_types::PreKeyKind;
use oncekey_x3dh::keys::{KemPreKeyId, KemPreKeyPair};

use super::ReceiveError;
use crate::{
    flows::Client,
    keystore::{KemPreKeyRecord, SqliteKeyStore},
    protocol::wire,
};

impl Client {
    /// The kinds of one-time prekeys that a fetch asks for.
    pub(super) fn kinds_to_fetch(&self) -> Vec<PreKeyKind> {
        match self.config.one_time_kem_prekeys {
            0 => vec![PreKeyKind::X25519],
            _ => vec![PreKeyKind::X25519, PreKeyKind::MlKem1024],
        }
    }
}

/// The KEM prekey that a first message names, if it names one. `last_resort` belongs to the message's signed prekey.
/// Look for a replay first, because a replay names a key that is used.
pub(super) fn named_prekey(
    store: &SqliteKeyStore,
    named: Option<KemPreKeyId>,
    last_resort: KemPreKeyPair,
) -> Result<Option<KemPreKeyPair>, ReceiveError> {
    let Some(named) = named else { return Ok(None) };
    let Some(id) = wire::one_time_kem_id(named) else { return Ok(Some(last_resort)) };
    match store.one_time_kem_prekey(id)? {
        KemPreKeyRecord::Held(pair) => Ok(Some(*pair)),
        KemPreKeyRecord::Used => Err(ReceiveError::KemPreKeyAlreadyUsed { id }),
        KemPreKeyRecord::Gone(why) => Err(ReceiveError::UnknownKemPreKey { id, why }),
    }
}
