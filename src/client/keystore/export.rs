//! The backup of an identity.
//!
//! ```text
//! secret = IK[32] ‖ AK[32] ‖ (0x01 ‖ UK[32] | 0x00) ‖ the rest in JSON
//! ```

use oncekey_types::{
    ByteString, DeviceId, Epoch, OneTimePreKeyId, Seq, SignedPreKeyId, TimestampMs, UserId,
    debug_only, key::DeviceList as WireList,
};
use oncekey_x3dh::{
    Address,
    keys::{AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, IdentityPublic},
};
use rusqlite::params;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    KeyStoreError, SqliteKeyStore,
    change::{decode, encode},
    db::{Db, address_of, blob, int, user_of},
    device, events, export_file,
    lock::Unlock,
    pin,
    queues::Tx,
    schema::MIGRATIONS,
};
use crate::protocol::{Device, PinnedDeviceList, TrustDecision, TrustEvent, TrustEventId};

const RECORD: &str = "export";

/// A backup of a device's identity.
///
/// An export has the identity of the device and the keys that it trusts, but no prekeys, sessions or
/// accepted handshakes. A device that is restored from it cannot open messages to its old prekeys: it has
/// forgotten which of them were used, so any such message could be a replay.
///
/// What an attacker gains from an export:
///
/// * Anyone who opens it can act as the device from then on: publish prekeys under its identity, read
///   and send as it, and sign device lists if it had the account key. Peers notice nothing.
///   The owner's device notices writes on the server that are not its own
///   ([`WriteError::KeyStoreRolledBack`](crate::handshake::error::WriteError::KeyStoreRolledBack)), unless the server lies.
/// * Its passphrase can be guessed without any limit on attempts.
/// * It cannot be revoked. Changing the passphrase does not change copies that exist; after a theft, create a
///   new identity, and a device list without the old one.
/// * It does not open old messages: each took a prekey's secret that is not in it.
/// * Its length shows about how many peers there are.
pub struct Export {
    /// The device with its long-term secret keys.
    #[doc(hidden)]
    pub device: Device,
    /// Number of the last write.
    pub(crate) seq: Seq,
    /// Highest signed prekey id ever made or heard of.
    pub(crate) highest_signed_prekey: SignedPreKeyId,
    /// Highest one-time prekey id ever made or heard of.
    pub(crate) highest_one_time_prekey: OneTimePreKeyId,
    /// The identity key that is pinned for each device of a peer.
    pub(crate) identities: Vec<(Address, IdentityPublic)>,
    /// The device list that is pinned for each user.
    pub(crate) device_lists: Vec<(UserId, PinnedDeviceList)>,
    /// The changes of trust, each with the user's decision if there is one, the oldest first.
    pub(crate) trust_events: Vec<(TrustEvent, Option<TrustDecision>)>,
    /// What a messenger knows about access keys and contacts.
    pub(crate) contacts: ByteString,
}

debug_only!(Export { device });

impl Export {
    /// The bytes to keep elsewhere, locked.
    pub fn to_bytes(&self, with: &Unlock) -> Result<Vec<u8>, KeyStoreError> {
        export_file::seal(&self.encode()?, with, MIGRATIONS)
    }

    /// Opens what [`to_bytes`](Self::to_bytes) gave. [`KeyStoreError::Locked`] with another passphrase or key.
    pub fn from_bytes(bytes: &[u8], with: &Unlock) -> Result<Self, KeyStoreError> {
        decode_secret(&export_file::open(bytes, with, MIGRATIONS)?)
    }

    pub(crate) fn encode(&self) -> Result<Zeroizing<Vec<u8>>, KeyStoreError> {
        let damaged = || KeyStoreError::Damaged { record: RECORD };
        let device = &self.device;
        let identities = self.identities.iter().map(|(peer, identity)| {
            let identity = identity.to_tagged_bytes().to_vec();
            (peer.user().to_vec().into(), peer.device(), identity.into())
        });
        let device_lists = self.device_lists.iter();
        let trust_events = self.trust_events.iter().map(|(event, answer)| {
            let answer = answer.map(|answer| answer as u8);
            Ok((event.id.0, event.noticed, answer, encode(&event.change)?.into()))
        });
        let contents = serde_json::to_vec(&Contents {
            user: device.user().clone(),
            device: device.address().device(),
            seq: self.seq,
            highest_signed_prekey: self.highest_signed_prekey,
            highest_one_time_prekey: self.highest_one_time_prekey,
            identities: identities.collect(),
            device_lists: device_lists.map(|(user, list)| (user.clone(), list.to_wire())).collect(),
            trust_events: trust_events.collect::<Result<_, KeyStoreError>>()?,
            contacts: self.contacts.clone(),
        });
        let contents = contents.map_err(|_| damaged())?;
        // Sized up front: a buffer that grew would leave copies of the secrets behind.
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

/// What an export has beside the device's secrets.
#[derive(Serialize, Deserialize)]
struct Contents {
    user: UserId,
    device: DeviceId,
    seq: Seq,
    highest_signed_prekey: SignedPreKeyId,
    highest_one_time_prekey: OneTimePreKeyId,
    identities: Vec<(ByteString, DeviceId, ByteString)>,
    device_lists: Vec<(UserId, WireList)>,
    trust_events: Vec<(u64, TimestampMs, Option<u8>, ByteString)>,
    contacts: ByteString,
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
    let identities = contents.identities.into_iter().map(|(user, device, identity)| {
        let identity = IdentityPublic::from_tagged_bytes(&identity.0).ok()?;
        Some((Address::from_bytes(&user.0, device).ok()?, identity))
    });
    let device_lists = contents.device_lists.into_iter().map(|(user, list)| {
        let list = PinnedDeviceList::from_wire(&list, &user).ok()?;
        Some((user, list))
    });
    let trust_events = contents.trust_events.into_iter().map(|(id, noticed, answer, change)| {
        let answer = match answer {
            Some(number) => Some(TrustDecision::from_number(number)?),
            None => None,
        };
        let event = TrustEvent { id: TrustEventId(id), noticed, change: decode(&change.0).ok()? };
        Some((event, answer))
    });
    Some(Export {
        device: Device::from_keys(
            contents.user,
            contents.device,
            IdentityKeyPair::from_seed(identity),
            AuthenticationKeyPair::from_seed(authentication),
            account,
        ),
        seq: contents.seq,
        highest_signed_prekey: contents.highest_signed_prekey,
        highest_one_time_prekey: contents.highest_one_time_prekey,
        identities: identities.collect::<Option<_>>()?,
        device_lists: device_lists.collect::<Option<_>>()?,
        trust_events: trust_events.collect::<Option<_>>()?,
        contacts: contents.contacts,
    })
}

impl SqliteKeyStore {
    /// What of the device may leave it in a backup.
    pub(crate) fn export(&self) -> Result<Export, KeyStoreError> {
        // The backup can leak, so the next reset must make another account key.
        self.forget_reset()?;
        self.read(read)
    }

    /// Stores the device of a backup, unless there is one. It has lost all its prekeys.
    pub(crate) fn import(&self, export: &Export, now: TimestampMs) -> Result<(), KeyStoreError> {
        self.write(|db| {
            device::create(db, &export.device)?;
            db.execute(
                "UPDATE device SET seq = ?1, highest_spk = ?2, highest_opk = ?3",
                params![
                    int(export.seq.0),
                    export.highest_signed_prekey.0,
                    export.highest_one_time_prekey.0
                ],
            )?;
            // First, so that a question that a pin raises gets an id after theirs.
            for (event, answer) in &export.trust_events {
                events::put(db, event, *answer)?;
            }
            for (peer, identity) in &export.identities {
                pin::pin_identity(db, peer, identity, now)?;
            }
            for (user, list) in &export.device_lists {
                pin::pin_device_list(db, user, list, Epoch::FIRST, now)?;
            }
            Tx(db).import_contacts(&export.contacts.0)?;
            device::discard_prekeys(db)
        })
    }
}

fn read(db: Db<'_>) -> Result<Export, KeyStoreError> {
    let state = device::state(db)?;
    let peers = db.rows("SELECT user, device FROM identity_pin", [], |row| {
        address_of(blob(row, 0, "address")?, row.get(1)?)
    })?;
    let mut identities = Vec::new();
    for peer in peers {
        identities.extend(pin::identity(db, &peer)?.map(|identity| (peer, identity)));
    }
    let sql = "SELECT user FROM device_list_pin";
    let mut device_lists = Vec::new();
    for user in db.rows(sql, [], |row| user_of(row, 0, "pinned device list"))? {
        device_lists.extend(pin::device_list(db, &user)?.map(|list| (user, list)));
    }
    Ok(Export {
        device: device::device(db)?,
        seq: state.seq,
        highest_signed_prekey: state.highest_signed_prekey,
        highest_one_time_prekey: state.highest_one_time_prekey,
        identities,
        device_lists,
        trust_events: events::list(db, None)?,
        contacts: Tx(db).export_contacts()?.into(),
    })
}
