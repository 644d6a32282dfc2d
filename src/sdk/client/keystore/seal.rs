//! The one place where secrets pass into storage and out of it.
//!
//! ```text
//! blob = u8 form = 1 ‖ nonce[24] ‖ XChaCha20-Poly1305(data key, nonce, aad, secret)
//! aad  = "Oncekey v1 record" ‖ u8 form ‖ u8 type ‖ record id
//! ```
//!
//! A blob opens only as the record that it was sealed as, so one key cannot be put in the place of
//! another. Nonces are random. With 24 bytes, the chance of a collision is negligible.

use oncekey_types::{DeviceId, OneTimePreKeyId, SignedPreKeyId, TimestampMs};
use oncekey_x3dh::Address;
use zeroize::Zeroizing;

use super::{
    KeyStoreError, SessionId,
    hide::Hider,
    lock::{DATA_KEY, StoreKey, StoreSecret, decrypt, encrypt, lock, unlock},
};
use crate::protocol::packet::MessageId;

/// The first byte of a blob that is sealed under the data key. The number must never be reused.
const SEALED: u8 = 1;

const LABEL: &[u8] = b"Oncekey v1 record";

pub(super) type Plaintext = Zeroizing<Vec<u8>>;

/// Which record a blob belongs to.
#[derive(Clone, Copy)]
pub(super) enum Record<'a> {
    Identity(&'a Address),
    Authentication(&'a Address),
    Account(&'a Address),
    NextAccount,
    PendingWrite(TimestampMs),
    SignedPreKey(SignedPreKeyId),
    OneTimePreKey(OneTimePreKeyId),
    OneTimeKemPreKey(OneTimePreKeyId),
    Session(SessionId),
    Trust(&'a [u8]),
    Tombstone([u8; 32]),
    Ratchet(SessionId),
    OwnState,
    Conversation(&'a [u8]),
    Payload(MessageId),
    Digest(&'a str),
    Inbox(i64),
}

impl Record<'_> {
    /// The name of the record in errors.
    pub(super) fn name(self) -> &'static str {
        self.kind().1
    }

    /// The number and the name of the kind of record. The numbers are stable and must never be
    /// reused.
    fn kind(self) -> (u8, &'static str) {
        match self {
            Self::Identity(_) => (1, "device"),
            Self::Authentication(_) => (2, "device"),
            Self::Account(_) => (3, "device"),
            Self::NextAccount => (30, "device"),
            Self::PendingWrite(_) => (31, "pending write"),
            Self::SignedPreKey(_) => (4, "signed prekey"),
            Self::OneTimePreKey(_) => (5, "one-time prekey"),
            Self::Session(_) => (6, "session"),
            Self::Trust(_) => (7, "trust record"),
            Self::Tombstone(_) => (40, "tombstone"),
            Self::Ratchet(_) => (10, "ratchet"),
            Self::OneTimeKemPreKey(_) => (12, "one-time KEM prekey"),
            Self::OwnState => (13, "access key"),
            Self::Conversation(_) => (14, "conversation"),
            Self::Payload(_) => (15, "message"),
            Self::Digest(_) => (16, "message"),
            Self::Inbox(_) => (17, "inbox"),
        }
    }

    fn aad(self) -> Vec<u8> {
        let mut aad = LABEL.to_vec();
        aad.extend_from_slice(&[SEALED, self.kind().0]);

        match self {
            Self::Identity(owner) | Self::Authentication(owner) | Self::Account(owner) => {
                let DeviceId(device) = owner.device();
                aad.extend_from_slice(&device.to_be_bytes());
                aad.extend_from_slice(owner.user());
            }
            Self::SignedPreKey(id) => aad.extend_from_slice(&id.0.to_be_bytes()),
            Self::NextAccount | Self::OwnState => {}
            Self::PendingWrite(time) => aad.extend_from_slice(&time.0.to_be_bytes()),
            Self::OneTimePreKey(id) | Self::OneTimeKemPreKey(id) => {
                aad.extend_from_slice(&id.0.to_be_bytes());
            }
            Self::Session(id) | Self::Ratchet(id) => aad.extend_from_slice(&id.0),
            Self::Trust(user) | Self::Conversation(user) => aad.extend_from_slice(user),
            Self::Tombstone(name_hash) => aad.extend_from_slice(&name_hash),
            Self::Payload(id) => aad.extend_from_slice(&id.0),
            Self::Digest(id) => aad.extend_from_slice(id.as_bytes()),
            Self::Inbox(number) => aad.extend_from_slice(&number.to_be_bytes()),
        }
        aad
    }
}

/// Seals and opens the blobs of one store.
pub(super) struct Sealer {
    data_key: StoreKey,
    pub(super) hider: Hider,
    #[cfg(test)]
    pub(super) opened_bytes: std::cell::Cell<usize>,
}

impl Sealer {
    fn new(data_key: StoreKey) -> Self {
        Self {
            hider: Hider::new(&data_key.to_bytes()),
            data_key,
            #[cfg(test)]
            opened_bytes: std::cell::Cell::default(),
        }
    }

    /// A sealer with a new data key.
    pub(super) fn generate() -> Self {
        Self::new(StoreKey::generate())
    }

    /// Encrypts the data key under `with`, for storage next to the blobs.
    pub(super) fn lock(&self, with: &StoreSecret) -> Result<Vec<u8>, KeyStoreError> {
        lock(with, DATA_KEY, &*self.data_key.to_bytes())
    }

    /// A sealer with a data key that [`lock`](Self::lock) has encrypted.
    pub(super) fn unlock(with: &StoreSecret, locked: &[u8]) -> Result<Self, KeyStoreError> {
        let key = unlock(with, DATA_KEY, locked)?;
        let key: &[u8; 32] = key.as_slice().try_into().map_err(|_| KeyStoreError::Locked)?;
        Ok(Self::new(StoreKey::from_bytes(key)))
    }

    /// The blob to store for `secret`.
    pub(super) fn seal(&self, record: Record<'_>, secret: &[u8]) -> Result<Vec<u8>, KeyStoreError> {
        encrypt(&self.data_key, &record.aad(), &[SEALED], secret)
            .ok_or(KeyStoreError::Damaged { record: record.name() })
    }

    /// The secret of a stored blob.
    pub(super) fn open(
        &self,
        record: Record<'_>,
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, KeyStoreError> {
        #[cfg(test)]
        self.opened_bytes.update(|bytes| bytes + blob.len());
        blob.strip_prefix(&[SEALED])
            .and_then(|sealed| decrypt(&self.data_key, &record.aad(), sealed))
            .ok_or(KeyStoreError::Damaged { record: record.name() })
    }

    /// The `N` secret bytes of a stored blob.
    pub(super) fn open_array<const N: usize>(
        &self,
        record: Record<'_>,
        blob: &[u8],
    ) -> Result<Zeroizing<[u8; N]>, KeyStoreError> {
        let secret = self.open(record, blob)?;
        let mut bytes = Zeroizing::new([0; N]);
        if secret.len() != N {
            return Err(KeyStoreError::Damaged { record: record.name() });
        }
        bytes.copy_from_slice(&secret);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use oncekey_types::UserId;

    use super::*;

    const OPK: Record<'_> = Record::OneTimePreKey(OneTimePreKeyId(7));

    #[test]
    fn a_blob_opens_only_as_the_record_it_was_sealed_as() {
        let sealer = Sealer::generate();
        let address =
            |user: &str, device| Address::new(&UserId::new(user).unwrap(), DeviceId(device));
        let one = address("alice", 1);
        let two = address("alice", 2);
        let bob = address("bob", 1);
        let records = [
            Record::Identity(&one),
            Record::Authentication(&one),
            Record::Account(&one),
            Record::Identity(&two),
            Record::Identity(&bob),
            Record::Trust(b"alice"),
            Record::SignedPreKey(SignedPreKeyId(7)),
            OPK,
            Record::OneTimePreKey(OneTimePreKeyId(8)),
            Record::Session(SessionId([7; 32])),
            Record::Trust(b"bob"),
            Record::Ratchet(SessionId([7; 32])),
            Record::OwnState,
            Record::Conversation(b"alice"),
            Record::Payload(MessageId([7; 16])),
            Record::Digest("alice"),
            Record::Inbox(7),
        ];
        for (sealed_as, record) in records.iter().enumerate() {
            let blob = sealer.seal(*record, &[9; 32]).unwrap();
            for (opened_as, other) in records.iter().enumerate() {
                let opened = sealer.open(*other, &blob).is_ok();
                assert_eq!(opened, sealed_as == opened_as, "{sealed_as} as {opened_as}");
            }
        }
    }

    #[test]
    fn every_changed_byte_every_cut_and_another_data_key_is_damage() {
        let sealer = Sealer::generate();
        let blob = sealer.seal(OPK, &[9; 32]).unwrap();
        assert_eq!(*sealer.open_array::<32>(OPK, &blob).unwrap(), [9; 32]);
        assert!(sealer.open_array::<31>(OPK, &blob).is_err());
        for position in 0..blob.len() {
            let mut changed = blob.clone();
            changed[position] ^= 1;
            assert!(sealer.open(OPK, &changed).is_err(), "byte {position}");
            assert!(sealer.open(OPK, &blob[..position]).is_err(), "cut at {position}");
        }
        assert!(Sealer::generate().open(OPK, &blob).is_err());
    }

    #[test]
    fn the_same_secret_never_gives_the_same_blob() {
        let sealer = Sealer::generate();
        assert_ne!(sealer.seal(OPK, &[9; 32]).unwrap(), sealer.seal(OPK, &[9; 32]).unwrap());
    }
}
