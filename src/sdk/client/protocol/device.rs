//! A device's long-term keys, and the *writes* that it builds with them. A write is a request that
//! changes the device's keys on the servers: a registration, a rotation, a refill or a removal.
//! All but the last are publishes.
//!
//! The keys of a write get ids above every id that this device has generated. A [`PreparedWrite`]
//! has their secrets, so that the [`Client`](crate::handshake::Client) can store them before it
//! sends the write.

use std::{sync::Arc, time::Duration};

use oncekey_api::{
    keys::{PoolKeys, PublishKeys},
    path,
};
use oncekey_http::Signer;
use oncekey_trust::{
    OwnDevice,
    protocol::{CLOCK_TOLERANCE, DeviceListRefused, ListChange, PinnedDeviceList, wire},
};
use oncekey_types::{
    DeviceId, OneTimePreKeyId, PreKeyKind, SignedPreKeyId, TimestampMs, UnixSeconds, UserId,
    debug_only, key::DeviceList, limits,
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
    #[error("a write can have up to {limit} one-time prekeys of a kind, not {count}")]
    UploadSize {
        /// How many were asked for.
        count: usize,
        /// The most that one write may carry: [`UPLOAD_MAX`](limits::UPLOAD_MAX).
        limit: usize,
    },
    /// Key ids only increase, and have reached their highest value.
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
        now: TimestampMs,
    ) -> Result<Option<PinnedDeviceList>, DeviceListRefused> {
        let Some(account) = self.account() else {
            return Ok(None);
        };
        PinnedDeviceList::sign_next(self.address(), &account, current, change, now.to_seconds())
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

    /// Builds the write that registers the device, with a new signed prekey. If the device is
    /// registered, the write replaces all its prekeys.
    pub fn register(
        &self,
        state: &DeviceState,
        registration: Registration,
        mut signing: Signing<'_>,
    ) -> Result<PreparedWrite, PrepareError> {
        let mut draft = Draft::new(self, state, signing.time);
        draft.add_signed_prekey(&mut signing)?;
        draft.pool(PreKeyKind::MlKem1024).replace = true;

        // Each key is signed separately. Batch signatures would make the request larger, and nobody
        // can send to the device until this upload has finished.
        let pairs = draft.next_ids(registration.one_time_prekeys)?;
        let pairs: Vec<_> = pairs.map(|id| OneTimePreKeyPair::generate(id, signing.rng)).collect();
        let signed = pairs.iter().map(|pair| pair.sign(&self.identity, &self.address, signing.rng));
        let pool = draft.pool(PreKeyKind::X25519);
        pool.one_time_prekeys = signed.map(|prekey| wire::one_time_prekey(&prekey)).collect();
        pool.replace = true;
        draft.one_time_prekeys = pairs;

        let authentication = self.authentication.public();
        let signature =
            self.identity.sign_authentication_key(&self.address, authentication, signing.rng);
        draft.body.authentication_key = Some((*authentication.as_bytes()).into());
        draft.body.authentication_signature = Some((*signature.as_bytes()).into());
        draft.body.device_list = registration.device_list;
        draft.body.unless_removed = registration.unless_removed;
        draft.finish(WriteKind::Register)
    }

    /// Builds the write that replaces the signed prekey and the last-resort KEM prekey with new
    /// ones.
    pub fn rotate(
        &self,
        state: &DeviceState,
        mut signing: Signing<'_>,
    ) -> Result<PreparedWrite, PrepareError> {
        let mut draft = Draft::new(self, state, signing.time);
        draft.add_signed_prekey(&mut signing)?;
        draft.finish(WriteKind::Rotate)
    }

    /// Builds the write that adds one-time prekeys to the pools.
    pub fn replenish(
        &self,
        state: &DeviceState,
        refill: Refill,
        Signing { time, rng, .. }: Signing<'_>,
    ) -> Result<PreparedWrite, PrepareError> {
        let mut draft = Draft::new(self, state, time);
        if !refill.x25519.is_empty() {
            draft.add_one_time_prekeys(refill.x25519, rng)?;
        }
        if !refill.kem.is_empty() {
            draft.add_one_time_kem_prekeys(refill.kem, rng)?;
        }
        draft.finish(WriteKind::Replenish)
    }

    /// Builds the write that removes the device from the servers. `time` is as in [`Signing`].
    pub fn remove(&self, state: &DeviceState, time: TimestampMs) -> PreparedWrite {
        let time = state.next_time(time);
        let kind = WriteKind::Remove;
        PreparedWrite {
            after: state.clone(),
            write: PendingWrite { time, kind, signed_prekey: None, body: Vec::new() },
            signed_prekey: None,
            one_time_prekeys: Vec::new(),
            one_time_kem_prekeys: Vec::new(),
        }
    }
}

debug_only!(Device { address });

/// What a registration brings besides the device's own keys.
#[derive(Clone, Debug, Default)]
pub struct Registration {
    /// The number of one-time X25519 prekeys, up to [`UPLOAD_MAX`](limits::UPLOAD_MAX).
    pub one_time_prekeys: usize,
    /// The user's next device list.
    pub device_list: Option<DeviceList>,
    /// Whether the servers should refuse the write if they have removed this device before.
    pub unless_removed: bool,
}

/// What a write does to the two pools of one-time prekeys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refill {
    /// The pool of X25519 prekeys.
    pub x25519: PoolRefill,
    /// The pool of KEM prekeys.
    pub kem: PoolRefill,
}

impl Refill {
    /// Adds this number of `keys` to the X25519 pool.
    pub fn x25519(keys: usize) -> Self {
        Self { x25519: PoolRefill { keys, replace: false }, ..Self::default() }
    }
}

/// What a write does to one pool. The default leaves it as it is.
#[derive(Clone, Copy, Debug, Default)]
pub struct PoolRefill {
    /// The number of new keys, up to [`UPLOAD_MAX`](limits::UPLOAD_MAX).
    pub keys: usize,
    /// Whether they replace those in the pool.
    pub replace: bool,
}

impl PoolRefill {
    pub(crate) fn is_empty(self) -> bool {
        self.keys == 0 && !self.replace
    }
}

/// The inputs for generating and signing a key, besides the device.
pub struct Signing<'a> {
    /// The time at which a new signed prekey becomes valid.
    pub now: TimestampMs,
    /// The time on the servers' clocks. The write gets a later one if the last write has that.
    pub time: TimestampMs,
    /// Determines when a new signed prekey expires.
    pub lifetimes: &'a Lifetimes,
    /// The source of the new secrets.
    pub rng: &'a mut dyn CryptoRng,
}

/// A publish that is being built, with the secrets of its keys.
struct Draft<'a> {
    device: &'a Device,
    state: &'a DeviceState,
    body: PublishKeys,
    highest_one_time_prekey: OneTimePreKeyId,
    signed_prekey: Option<HeldSignedPreKey>,
    one_time_prekeys: Vec<OneTimePreKeyPair>,
    one_time_kem_prekeys: Vec<(OneTimePreKeyId, KemPreKeyPair)>,
}

impl<'a> Draft<'a> {
    fn new(device: &'a Device, state: &'a DeviceState, time: TimestampMs) -> Self {
        // With the identity key in the request, a node need not look it up before it checks the
        // prekeys.
        let body = PublishKeys {
            time: state.next_time(time),
            epoch: Some(state.epoch),
            identity_key: Some(wire::identity(device.identity.public())),
            ..PublishKeys::default()
        };
        Self {
            device,
            state,
            body,
            highest_one_time_prekey: state.highest_one_time_prekey,
            signed_prekey: None,
            one_time_prekeys: Vec::new(),
            one_time_kem_prekeys: Vec::new(),
        }
    }

    /// The request's part for the pool of this `kind`, which is added if there is none.
    fn pool(&mut self, kind: PreKeyKind) -> &mut PoolKeys {
        let pools = &mut self.body.pools;
        let position = pools.iter().position(|pool| pool.kind == kind).unwrap_or_else(|| {
            // We refill at the low watermark, so rationing never starves an online device.
            pools.push(PoolKeys { kind, rationed: true, ..PoolKeys::default() });
            pools.len() - 1
        });
        &mut pools[position]
    }

    /// Takes the ids for `count` one-time prekeys of one kind.
    fn next_ids(
        &mut self,
        count: usize,
    ) -> Result<impl Iterator<Item = OneTimePreKeyId> + use<>, PrepareError> {
        let limit = limits::UPLOAD_MAX;
        let steps = u32::try_from(count).ok().filter(|_| count <= limit);
        let steps = steps.ok_or(PrepareError::UploadSize { count, limit })?;

        let before = self.highest_one_time_prekey.0;
        let last = id_after(before, steps)?;
        self.highest_one_time_prekey = OneTimePreKeyId(last);
        Ok((before..last).map(|id| OneTimePreKeyId(id + 1)))
    }

    /// Generates a signed prekey, and the last-resort KEM prekey that belongs to it.
    fn add_signed_prekey(
        &mut self,
        Signing { now, lifetimes, rng, .. }: &mut Signing<'_>,
    ) -> Result<(), PrepareError> {
        let Device { identity, address, .. } = self.device;
        let id = id_after(self.state.highest_signed_prekey.0, 1)?;
        let pair = SignedPreKeyPair::generate(SignedPreKeyId(id), Suite::Pqxdh, *rng);
        let kem = KemPreKeyPair::generate(KemPreKeyId(id), KemPreKeyKind::LastResort, *rng);

        let created = now.to_seconds();
        let expires = UnixSeconds(created.0.saturating_add(lifetimes.valid_for_s));
        let signed = pair.sign(identity, address, created, expires, *rng);
        self.body.signed_prekey = Some(wire::signed_prekey(&signed));

        let last_resort = wire::kem_prekey(None, &kem.sign(identity, address, *rng));
        self.pool(PreKeyKind::MlKem1024).last_resort = Some(last_resort);
        self.signed_prekey = Some(HeldSignedPreKey { pair, kem, created, expires, replaced: None });
        Ok(())
    }

    fn add_one_time_prekeys(
        &mut self,
        refill: PoolRefill,
        rng: &mut dyn CryptoRng,
    ) -> Result<(), PrepareError> {
        let Device { identity, address, .. } = self.device;
        let ids = self.next_ids(refill.keys)?;
        let pairs: Vec<_> = ids.map(|id| OneTimePreKeyPair::generate(id, rng)).collect();

        let keys = pairs.iter().map(|pair| (pair.id(), *pair.public())).collect();
        let signed = identity.sign_one_time_prekeys(address, keys, rng);
        let pool = self.pool(PreKeyKind::X25519);
        pool.one_time_prekeys = signed.iter().map(wire::one_time_prekey).collect();
        pool.replace = refill.replace;

        self.one_time_prekeys = pairs;
        Ok(())
    }

    fn add_one_time_kem_prekeys(
        &mut self,
        refill: PoolRefill,
        rng: &mut dyn CryptoRng,
    ) -> Result<(), PrepareError> {
        let Device { identity, address, .. } = self.device;
        let generate = |id| {
            (id, KemPreKeyPair::generate(KemPreKeyId::one_time(id), KemPreKeyKind::OneTime, rng))
        };
        let pairs: Vec<_> = self.next_ids(refill.keys)?.map(generate).collect();

        let keys = pairs.iter().map(|(_, pair)| (pair.id(), pair.public().clone())).collect();
        let signed = identity.sign_one_time_kem_prekeys(address, keys, rng);
        let signed = pairs.iter().zip(&signed);
        let pool = self.pool(PreKeyKind::MlKem1024);
        pool.one_time_prekeys =
            signed.map(|((id, _), kem)| wire::kem_prekey(Some(*id), kem)).collect();
        pool.replace = refill.replace;

        self.one_time_kem_prekeys = pairs;
        Ok(())
    }

    fn finish(self, kind: WriteKind) -> Result<PreparedWrite, PrepareError> {
        let Self { state, body, signed_prekey, one_time_prekeys, one_time_kem_prekeys, .. } = self;
        let write = PendingWrite {
            time: body.time,
            kind,
            signed_prekey: signed_prekey.as_ref().map(|held| held.pair.id()),
            body: serde_json::to_vec(&body).map_err(|_| PrepareError::Encoding)?,
        };
        let after = state.clone();
        Ok(PreparedWrite { after, write, signed_prekey, one_time_prekeys, one_time_kem_prekeys })
    }
}

/// Returns the prekey id that is `steps` after `id`. Ids stay below 2^31, because a first message
/// uses the top bit to mark a KEM prekey as one-time.
fn id_after(id: u32, steps: u32) -> Result<u32, PrepareError> {
    let next = id.checked_add(steps).filter(|next| *next <= limits::PREKEY_ID_MAX);
    next.ok_or(PrepareError::IdsExhausted)
}

#[cfg(test)]
mod tests;
