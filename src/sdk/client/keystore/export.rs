//! The backup of an identity.
//!
//! ```text
//! secret = IK[32] ‖ AK[32] ‖ (0x01 ‖ UK[32] | 0x00) ‖ the rest in JSON
//! ```
//!
//! IK, AK and UK are the seeds of the identity key, the authentication key and the user's account
//! key.

use oncekey_trust::TrustRecord;
use oncekey_types::{DeviceId, OneTimePreKeyId, SignedPreKeyId, TimestampMs, UserId, debug_only};
use oncekey_x3dh::keys::{AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair};
use rusqlite::params;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, int},
    device, export_file,
    lock::StoreSecret,
    queues::{Conversation, OwnState, Tx},
    schema::MIGRATIONS,
    tombstone::{self, Tombstone},
    trust,
};
use crate::protocol::Device;

const RECORD: &str = "export";

/// A backup of a device's identity.
///
/// An export has the identity of the device and the keys that it trusts, but no prekeys, sessions
/// or accepted handshakes. A device that is restored from it cannot open messages to its old
/// prekeys: it has forgotten which of them were used, so any such message could be a replay.
///
/// What an attacker gains from an export:
///
/// * Anyone who opens it can act as the device from then on: publish prekeys under its identity,
///   read and send as it, and sign device lists if it had the account key. Peers notice nothing.
///   The owner's device notices writes on the server that are not its own
///   ([`WriteError::KeyStoreRolledBack`](crate::handshake::error::WriteError::KeyStoreRolledBack)),
///   unless the server lies.
/// * Its passphrase can be guessed without any limit on attempts.
/// * It cannot be revoked. Changing the passphrase does not change copies that exist; after a
///   theft, create a new identity, and a device list without the old one.
/// * It does not decrypt old messages, because that takes the secrets of prekeys, and an export has
///   none.
/// * Its length shows about how many peers there are.
pub struct Export {
    /// The device with its long-term secret keys.
    #[doc(hidden)]
    pub device: Device,
    /// The time of the last write.
    pub(crate) last_write: TimestampMs,
    /// Highest signed prekey id that the device has created or skipped.
    pub(crate) highest_signed_prekey: SignedPreKeyId,
    /// Highest one-time prekey id that the device has created or skipped.
    pub(crate) highest_one_time_prekey: OneTimePreKeyId,
    /// What the device trusts about each user.
    #[doc(hidden)]
    pub trust: Vec<TrustRecord>,
    pub(crate) own: OwnState,
    pub(crate) tombstones: Vec<Tombstone>,
    pub(crate) conversations: Vec<(UserId, Conversation)>,
}

debug_only!(Export { device });

impl Export {
    /// Encrypts the backup under a passphrase or key, for storage elsewhere.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Damaged`] if the contents cannot be encoded, or [`KeyStoreError::Locked`]
    /// if the encryption fails. Neither is expected in practice.
    pub fn to_bytes(&self, with: &StoreSecret) -> Result<Vec<u8>, KeyStoreError> {
        export_file::seal(&self.encode()?, with, MIGRATIONS)
    }

    /// Decrypts the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    ///
    /// * [`KeyStoreError::Locked`] if the passphrase or key is wrong, or the ciphertext was
    ///   changed.
    /// * [`KeyStoreError::Version`] if this library cannot read the export's version.
    /// * [`KeyStoreError::Damaged`] if the bytes are not an export.
    pub fn from_bytes(bytes: &[u8], with: &StoreSecret) -> Result<Self, KeyStoreError> {
        decode_secret(&export_file::open(bytes, with, MIGRATIONS)?)
    }

    pub(crate) fn encode(&self) -> Result<Zeroizing<Vec<u8>>, KeyStoreError> {
        let damaged = || KeyStoreError::Damaged { record: RECORD };
        let device = &self.device;
        let contents = serde_json::to_vec(&Contents {
            user: device.user().clone(),
            device: device.address().device(),
            last_write: self.last_write,
            highest_signed_prekey: self.highest_signed_prekey,
            highest_one_time_prekey: self.highest_one_time_prekey,
            trust: self.trust.clone(),
            own: self.own.clone(),
            tombstones: self.tombstones.clone(),
            conversations: self.conversations.clone(),
        });
        let contents = contents.map_err(|_| damaged())?;

        // Allocate the full size at once, because a growing buffer would leave copies of the
        // secrets behind.
        let mut secret = Zeroizing::new(Vec::with_capacity(3 * 32 + 1 + contents.len()));
        secret.extend_from_slice(&*device.identity().to_seed().ok_or_else(damaged)?);
        secret.extend_from_slice(&*device.authentication().to_seed());
        secret.push(device.account().is_some().into());
        if let Some(account) = device.account() {
            secret.extend_from_slice(&*account.to_seed());
        }
        secret.extend_from_slice(&contents);
        Ok(secret)
    }
}

/// The contents of an export other than the device's secrets.
#[derive(Serialize, Deserialize)]
struct Contents {
    user: UserId,
    device: DeviceId,
    last_write: TimestampMs,
    highest_signed_prekey: SignedPreKeyId,
    highest_one_time_prekey: OneTimePreKeyId,
    trust: Vec<TrustRecord>,
    own: OwnState,
    tombstones: Vec<Tombstone>,
    conversations: Vec<(UserId, Conversation)>,
}

pub(crate) fn decode_secret(secret: &[u8]) -> Result<Export, KeyStoreError> {
    parse(secret).ok_or(KeyStoreError::Damaged { record: RECORD })
}

fn parse(secret: &[u8]) -> Option<Export> {
    let (identity, rest) = secret.split_first_chunk::<32>()?;
    let (authentication, rest) = rest.split_first_chunk::<32>()?;
    let (account, contents) = match rest.split_first()? {
        (0, rest) => (None, rest),
        (1, rest) => {
            let (account, rest) = rest.split_first_chunk::<32>()?;
            (Some(AccountKeyPair::from_seed(account)), rest)
        }
        _ => return None,
    };

    let contents: Contents = serde_json::from_slice(contents).ok()?;
    Some(Export {
        device: Device::from_keys(
            contents.user,
            contents.device,
            IdentityKeyPair::from_seed(identity),
            AuthenticationKeyPair::from_seed(authentication),
            account,
        ),
        last_write: contents.last_write,
        highest_signed_prekey: contents.highest_signed_prekey,
        highest_one_time_prekey: contents.highest_one_time_prekey,
        trust: contents.trust,
        own: contents.own,
        tombstones: contents.tombstones,
        conversations: contents.conversations,
    })
}

impl SqliteKeyStore {
    /// Reads the parts of the device's state that belong in a backup.
    pub(crate) fn export(&self) -> Result<Export, KeyStoreError> {
        // If this backup leaks, the user must be able to replace the account key that it contains.
        // So the next reset must generate a new key, and not be taken for a retry of the last
        // reset.
        self.forget_reset()?;
        self.read(read)
    }

    /// Stores the device of a backup, without any prekeys. Fails if the store already has a device.
    pub(crate) fn import(&self, export: &Export, now: TimestampMs) -> Result<(), KeyStoreError> {
        self.write(|db| {
            device::create(db, &export.device)?;
            db.execute(
                "UPDATE device SET last_write_ms = ?1, highest_spk = ?2, highest_opk = ?3",
                params![
                    int(export.last_write.0),
                    export.highest_signed_prekey.0,
                    export.highest_one_time_prekey.0
                ],
            )?;

            for record in &export.trust {
                trust::import(db, &export.device, record, now)?;
            }
            for tombstone in &export.tombstones {
                tombstone::put(db, tombstone)?;
            }
            Tx(db).update_own_state(|stored| *stored = export.own.restored())?;
            for (user, conversation) in &export.conversations {
                Tx(db).update_conversation(user, |stored| {
                    stored.forgotten_until.clone_from(&conversation.forgotten_until);
                })?;
            }

            device::discard_prekeys(db)
        })
    }
}

fn read(db: Db<'_>) -> Result<Export, KeyStoreError> {
    let state = device::state(db)?;
    Ok(Export {
        device: device::device(db)?,
        last_write: state.written(),
        highest_signed_prekey: state.highest_signed_prekey,
        highest_one_time_prekey: state.highest_one_time_prekey,
        trust: Tx(db).known_users()?,
        own: Tx(db).own_state()?,
        tombstones: tombstone::all(db)?,
        conversations: Tx(db).conversations()?,
    })
}
