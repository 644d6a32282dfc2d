//! A device's long-term keys, and the *writes* that it builds with them. A write is a request that
//! changes the device's keys on the servers: a registration, a rotation, an upload or a removal.
//!
//! Each write gets the next sequence number. Its keys get ids above every id that this device has
//! generated, or that the servers have reported as used. A [`PreparedWrite`] has the secrets of the
//! keys that the write publishes, so that the [`Client`](crate::handshake::Client) can store them
//! before it sends the write.

use std::{sync::Arc, time::Duration};

use oncekey_api::{
    device::{AddOneTimePreKeys, Register, ReplaceSignedPreKey},
    path,
};
use oncekey_http::Signer;
use oncekey_trust::{
    OwnDevice,
    protocol::{CLOCK_TOLERANCE, DeviceListRefused, ListChange, PinnedDeviceList, wire},
};
use oncekey_types::{
    DeviceId, OneTimePreKeyId, PreKeyKind, RegistrationId, Seq, SignedPreKeyId, TimestampMs,
    UnixSeconds, UserId, debug_only,
    key::{DeviceList, OneTimePreKey, SignedPreKey},
    limits,
};
use oncekey_x3dh::{
    Address, LocalDevice, Suite,
    device_list::ListedDevice,
    keys::{
        AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, KemPreKeyId, KemPreKeyKind,
        KemPreKeyPair, OneTimePreKeyPair, SignedPreKeyPair,
    },
};
use parking_lot::Mutex;
use rand_core::CryptoRng;

use super::{DeviceState, HeldSignedPreKey, PendingWrite, PreparedWrite, WriteKind};

/// How long keys live, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lifetimes {
    /// The age at which a device that is online rotates its signed prekey.
    pub rotate_after_s: u64,
    /// The validity period of a signed prekey. One-time prekeys that nobody takes are replaced
    /// after this time.
    pub valid_for_s: u64,
    /// How long the secret of a signed prekey is kept after it was replaced or found to have
    /// expired.
    pub retain_for_s: u64,
}

const DAY_S: u64 = 24 * 60 * 60;

impl Default for Lifetimes {
    /// 7 days, 90 days, 30 days.
    fn default() -> Self {
        Self { rotate_after_s: 7 * DAY_S, valid_for_s: 90 * DAY_S, retain_for_s: 30 * DAY_S }
    }
}

impl Lifetimes {
    /// Time until a device that is online should replace `spk`.
    pub(crate) fn due_in(&self, spk: &HeldSignedPreKey, now: TimestampMs) -> Duration {
        if spk.created > now.plus(CLOCK_TOLERANCE).to_seconds() {
            // The key was created while the clock was ahead, so its signed expiry is too late.
            // Replace it now.
            return Duration::ZERO;
        }
        let due = spk.created.0.saturating_add(self.rotate_after_s);
        Duration::from_secs(due.saturating_sub(now.to_seconds().0))
    }
}

/// Why a device cannot make a write. Nothing was stored or sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PrepareError {
    /// One write cannot carry this many one-time prekeys.
    #[error("an upload must have 1 to {limit} one-time prekeys, not {count}")]
    UploadSize {
        /// How many were asked for.
        count: usize,
        /// The most that one write may carry: [`UPLOAD_MAX`](limits::UPLOAD_MAX).
        limit: usize,
    },
    /// Key ids and sequence numbers only increase, and one of them has reached its highest value.
    #[error("the ids of this device are used up; register another device")]
    IdsExhausted,
    /// The body could not be written as JSON, which is a bug.
    #[error("the request could not be encoded")]
    Encoding,
}

/// A device with its long-term secrets. It makes writes, but neither stores nor sends them;
/// applications use a [`Client`](crate::handshake::Client), which does.
pub struct Device {
    user: UserId,
    address: Address,
    identity: IdentityKeyPair,
    authentication: Arc<AuthenticationKeyPair>,
    /// `Messenger` sets the account key once it learns that this is the user's first device. An
    /// account key reset replaces the key.
    account: Mutex<Option<Arc<AccountKeyPair>>>,
}

impl Device {
    /// A new device with a new identity. Give it the user's `account` key if this device may
    /// change the user's device list.
    pub fn generate(
        user: UserId,
        device: DeviceId,
        account: Option<AccountKeyPair>,
        rng: &mut dyn CryptoRng,
    ) -> Self {
        let identity = IdentityKeyPair::generate(rng);
        let authentication = AuthenticationKeyPair::generate(rng);
        Self::from_keys(user, device, identity, authentication, account)
    }

    /// Creates a device from stored keys.
    pub fn from_keys(
        user: UserId,
        device: DeviceId,
        identity: IdentityKeyPair,
        authentication: AuthenticationKeyPair,
        account: Option<AccountKeyPair>,
    ) -> Self {
        let address = Address::new(&user, device);
        let authentication = Arc::new(authentication);
        let account = Mutex::new(account.map(Arc::new));
        Self { user, address, identity, authentication, account }
    }

    /// Sets the account key. The previous key is erased from memory when the last reference to it
    /// is dropped.
    pub(crate) fn set_account(&self, account: AccountKeyPair) {
        *self.account.lock() = Some(Arc::new(account));
    }

    /// The user who owns the device.
    pub fn user(&self) -> &UserId {
        &self.user
    }

    /// The user and the device id, which every signature over its prekeys covers.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Its identity key pair (IK).
    pub fn identity(&self) -> &IdentityKeyPair {
        &self.identity
    }

    /// Its authentication key pair (AK).
    pub fn authentication(&self) -> &AuthenticationKeyPair {
        &self.authentication
    }

    /// Returns the signer for a call that starts at `started_at`, and for its retries.
    pub fn signer(&self, started_at: TimestampMs) -> Signer {
        let key_id = path::key_id(&self.user, self.address.device());
        Signer::new(key_id, Arc::clone(&self.authentication), started_at)
    }

    /// The user's account key pair, if this device has it.
    pub fn account(&self) -> Option<Arc<AccountKeyPair>> {
        self.account.lock().clone()
    }

    /// This device's entry for a device list, marked as added at `now`.
    pub fn listed(&self, now: TimestampMs) -> ListedDevice {
        ListedDevice {
            device: self.address().device(),
            identity: *self.identity().public(),
            authentication: *self.authentication().public(),
            added_at: now.to_seconds(),
        }
    }

    /// Applies `change` to the `current` device list, and signs the result. Returns `None` if there
    /// is nothing to change, or if this device does not have the account key.
    ///
    /// # Errors
    ///
    /// Fails if the list would exceed a limit, or if another account key has signed `current` and
    /// `change` is not a reset.
    pub fn next_device_list(
        &self,
        current: Option<&PinnedDeviceList>,
        change: &ListChange,
    ) -> Result<Option<PinnedDeviceList>, DeviceListRefused> {
        let Some(account) = self.account() else {
            return Ok(None);
        };
        PinnedDeviceList::sign_next(self.address(), &account, current, change)
    }

    /// The public keys that the trust rules need of this device.
    pub(crate) fn public(&self) -> OwnDevice<'_> {
        let account = self.account().map(|account| *account.public());
        OwnDevice { user: &self.user, identity: self.identity.public(), account }
    }

    /// This device's half of a handshake.
    pub fn local(&self) -> LocalDevice<'_> {
        LocalDevice { address: &self.address, identity: &self.identity }
    }

    /// Builds the write that registers the device, with a new signed prekey and up to
    /// [`UPLOAD_MAX`](limits::UPLOAD_MAX) one-time prekeys. If `follows` is set, the write replaces
    /// the registration with that id.
    pub fn register(
        &self,
        state: &DeviceState,
        follows: Option<RegistrationId>,
        one_time_prekeys: usize,
        device_list: Option<DeviceList>,
        mut signing: Signing<'_>,
    ) -> Result<PreparedWrite, PrepareError> {
        let seq = next_seq(state)?;

        let pairs = new_one_time_prekeys(state, one_time_prekeys, signing.rng)?;
        // Each key is signed separately. Batch signatures would make the request larger, and nobody
        // can send to the device until this upload has finished.
        let signed = pairs.iter().map(|pair| pair.sign(&self.identity, &self.address, signing.rng));
        let one_time_prekeys = signed.map(|prekey| wire::one_time_prekey(&prekey)).collect();
        let (spk, signed_prekey) = self.signed_prekey(state, &mut signing)?;

        let identity = &self.identity;
        let authentication = self.authentication.public();
        let signature =
            identity.sign_authentication_key(&self.address, authentication, signing.rng);

        let body = serde_json::to_vec(&Register {
            seq,
            follows,
            identity_key: wire::identity(identity.public()),
            authentication_key: (*authentication.as_bytes()).into(),
            authentication_signature: (*signature.as_bytes()).into(),
            signed_prekey,
            one_time_prekeys,
            device_list,
            epoch: state.epoch,
        });
        prepared(state, WriteKind::Register, seq, body, Some(spk), pairs)
    }

    /// Makes the write that replaces the signed prekey and the last-resort KEM prekey with new
    /// ones.
    pub fn rotate(
        &self,
        state: &DeviceState,
        mut signing: Signing<'_>,
    ) -> Result<PreparedWrite, PrepareError> {
        let seq = next_seq(state)?;
        let (spk, signed_prekey) = self.signed_prekey(state, &mut signing)?;
        let epoch = state.epoch;
        let body = serde_json::to_vec(&ReplaceSignedPreKey { seq, signed_prekey, epoch });
        prepared(state, WriteKind::Rotate, seq, body, Some(spk), Vec::new())
    }

    /// Makes the write that adds 1 to [`UPLOAD_MAX`](limits::UPLOAD_MAX) one-time prekeys.
    pub fn replenish(
        &self,
        state: &DeviceState,
        one_time_prekeys: usize,
        rng: &mut dyn CryptoRng,
    ) -> Result<PreparedWrite, PrepareError> {
        self.upload(state, Upload::Add(one_time_prekeys), rng)
    }

    /// Makes the write that uploads one-time X25519 prekeys.
    pub(crate) fn upload(
        &self,
        state: &DeviceState,
        upload: Upload,
        rng: &mut dyn CryptoRng,
    ) -> Result<PreparedWrite, PrepareError> {
        if upload.count() == 0 {
            return Err(PrepareError::UploadSize { count: 0, limit: limits::UPLOAD_MAX });
        }

        let pairs = new_one_time_prekeys(state, upload.count(), rng)?;
        let keys = pairs.iter().map(|pair| (pair.id(), *pair.public())).collect();
        let signed = self.identity.sign_one_time_prekeys(&self.address, keys, rng);
        let signed = signed.iter().map(wire::one_time_prekey).collect();
        Ok(PreparedWrite {
            one_time_prekeys: pairs,
            ..upload_write(state, upload, PreKeyKind::X25519, signed)?
        })
    }

    /// Makes the write that uploads one-time KEM prekeys, which must fit into one request.
    pub(crate) fn upload_kem(
        &self,
        state: &DeviceState,
        upload: Upload,
        rng: &mut dyn CryptoRng,
    ) -> Result<PreparedWrite, PrepareError> {
        let mut id = state.highest_one_time_prekey;
        let mut pairs = Vec::with_capacity(upload.count());
        for _ in 0..upload.count() {
            id = OneTimePreKeyId(next_id(id.0)?);
            let pair =
                KemPreKeyPair::generate(KemPreKeyId::one_time(id), KemPreKeyKind::OneTime, rng);
            pairs.push((id, pair));
        }

        let keys = pairs.iter().map(|(_, pair)| (pair.id(), pair.public().clone())).collect();
        let signed = self.identity.sign_one_time_kem_prekeys(&self.address, keys, rng);
        let signed =
            pairs.iter().zip(&signed).map(|((id, _), kem)| wire::one_time_kem_prekey(*id, kem));
        let write = upload_write(state, upload, PreKeyKind::MlKem1024, signed.collect())?;
        Ok(PreparedWrite { one_time_kem_prekeys: pairs, ..write })
    }

    /// Makes the write that removes the device from the servers.
    pub fn remove(&self, state: &DeviceState) -> Result<PreparedWrite, PrepareError> {
        let seq = next_seq(state)?;
        prepared(state, WriteKind::Remove, seq, Ok(Vec::new()), None, Vec::new())
    }

    /// Generates a signed prekey, and returns it with its secrets and in its form for an upload.
    fn signed_prekey(
        &self,
        state: &DeviceState,
        Signing { now, lifetimes, rng }: &mut Signing<'_>,
    ) -> Result<(HeldSignedPreKey, SignedPreKey), PrepareError> {
        let id = next_id(state.highest_signed_prekey.0)?;
        let pair = SignedPreKeyPair::generate(SignedPreKeyId(id), Suite::Pqxdh, *rng);
        let kem = KemPreKeyPair::generate(KemPreKeyId(id), KemPreKeyKind::LastResort, *rng);

        let created = now.to_seconds();
        let expires = UnixSeconds(created.0.saturating_add(lifetimes.valid_for_s));
        let signed = pair.sign(&self.identity, &self.address, created, expires, *rng);
        let signed = wire::signed_prekey(&signed, &kem.sign(&self.identity, &self.address, *rng));
        Ok((HeldSignedPreKey { pair, kem, created, expires, replaced: None }, signed))
    }
}

debug_only!(Device { address });

/// Generates `count` one-time prekeys for one upload, with the next ids.
fn new_one_time_prekeys(
    state: &DeviceState,
    count: usize,
    rng: &mut dyn CryptoRng,
) -> Result<Vec<OneTimePreKeyPair>, PrepareError> {
    if count > limits::UPLOAD_MAX {
        return Err(PrepareError::UploadSize { count, limit: limits::UPLOAD_MAX });
    }

    let mut id = state.highest_one_time_prekey;
    let mut pairs = Vec::with_capacity(count);
    for _ in 0..count {
        id = OneTimePreKeyId(next_id(id.0)?);
        pairs.push(OneTimePreKeyPair::generate(id, rng));
    }
    Ok(pairs)
}

/// What an upload does to a pool of one-time prekeys.
#[derive(Clone, Copy)]
pub(crate) enum Upload {
    /// It adds this many keys.
    Add(usize),
    /// It replaces all keys with one new key. An upload without any key would clear the pool too,
    /// but the servers would mistake a second such upload for a retry of the first.
    Replace,
}

impl Upload {
    fn count(self) -> usize {
        match self {
            Self::Add(count) => count,
            Self::Replace => 1,
        }
    }
}

/// The inputs for generating and signing a key, besides the device.
pub struct Signing<'a> {
    /// The time at which a new signed prekey becomes valid.
    pub now: TimestampMs,
    /// Determines when that key expires.
    pub lifetimes: &'a Lifetimes,
    /// The source of the new secrets.
    pub rng: &'a mut dyn CryptoRng,
}

fn next_seq(state: &DeviceState) -> Result<Seq, PrepareError> {
    // SQLite and clients in other languages have only signed 64-bit integers.
    match state.seq.0.checked_add(1) {
        Some(next) if next < i64::MAX.unsigned_abs() => Ok(Seq(next)),
        _ => Err(PrepareError::IdsExhausted),
    }
}

/// Returns the prekey id after `id`. Ids stay below 2^31, because a first message uses the top bit
/// to mark a KEM prekey as one-time.
fn next_id(id: u32) -> Result<u32, PrepareError> {
    if id < limits::PREKEY_ID_MAX { Ok(id + 1) } else { Err(PrepareError::IdsExhausted) }
}

/// The write that adds prekeys to the pool of their `kind`. The caller adds their secrets.
fn upload_write(
    state: &DeviceState,
    upload: Upload,
    kind: PreKeyKind,
    one_time_prekeys: Vec<OneTimePreKey>,
) -> Result<PreparedWrite, PrepareError> {
    let seq = next_seq(state)?;
    let body = serde_json::to_vec(&AddOneTimePreKeys {
        seq,
        kind,
        replace: matches!(upload, Upload::Replace),
        one_time_prekeys,
        epoch: state.epoch,
    });
    prepared(state, WriteKind::Replenish, seq, body, None, Vec::new())
}

fn prepared(
    state: &DeviceState,
    kind: WriteKind,
    seq: Seq,
    body: serde_json::Result<Vec<u8>>,
    signed_prekey: Option<HeldSignedPreKey>,
    one_time_prekeys: Vec<OneTimePreKeyPair>,
) -> Result<PreparedWrite, PrepareError> {
    Ok(PreparedWrite {
        after: state.seq,
        write: PendingWrite {
            seq,
            kind,
            signed_prekey: signed_prekey.as_ref().map(|spk| spk.pair.id()),
            body: body.map_err(|_| PrepareError::Encoding)?,
        },
        signed_prekey,
        one_time_prekeys,
        one_time_kem_prekeys: Vec::new(),
    })
}

#[cfg(test)]
mod tests;
