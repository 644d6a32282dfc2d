//! A device whose keys are drawn from the seed.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use oncekey_api::{keys::PublishKeys, path};
use oncekey_client::{
    config::Lifetimes,
    handshake::PinnedDeviceList,
    internal::{
        Call, Credentials, Device, DeviceState, ListChange, Method, PoolRefill, PreparedWrite,
        Refill, Registration, Signing,
    },
};
use oncekey_types::{DeviceId, Epoch, OneTimePreKeyId, SignedPreKeyId, TimestampMs, UserId};
use oncekey_x3dh::keys::AccountKeyPair;
use rand::rngs::StdRng;

use crate::clock::{EPOCH_MS, wall_clock};

/// A device and what it has published. Forgets all secrets, as nobody opens a message here.
pub(crate) struct Publisher {
    pub(crate) device: Arc<Device>,
    state: DeviceState,
    /// The newest device list that this device has signed, if it has the account key.
    pub(crate) list: Option<PinnedDeviceList>,
    rng: StdRng,
}

impl Publisher {
    pub(crate) fn new(user: UserId, id: DeviceId, has_account: bool, mut rng: StdRng) -> Self {
        let account = has_account.then(|| AccountKeyPair::generate(&mut rng));
        let device = Arc::new(Device::generate(user, id, account, &mut rng));
        let state = DeviceState {
            epoch: Epoch::FIRST,
            registered: None,
            last_write: TimestampMs(0),
            current: None,
            highest_signed_prekey: SignedPreKeyId(0),
            highest_one_time_prekey: OneTimePreKeyId(0),
            pending: None,
        };
        Self { device, state, list: None, rng }
    }

    /// Gives the device a new identity, as if it was reinstalled.
    pub(crate) fn reinstall(&mut self) {
        let (user, id) = (self.device.user().clone(), self.device.address().device());
        let account = self.device.account().map(|key| AccountKeyPair::from_seed(&key.to_seed()));
        self.device = Arc::new(Device::generate(user, id, account, &mut self.rng));
    }

    /// Signs the next device list, in which a device that nobody has comes or goes.
    pub(crate) fn change_list(&mut self) -> Result<Bytes> {
        const OTHER: DeviceId = DeviceId(9);
        let other = Device::generate(self.device.user().clone(), OTHER, None, &mut self.rng);
        let is_listed = self.list.as_ref().is_some_and(|list| {
            list.list().list().devices().iter().any(|listed| listed.device == OTHER)
        });
        self.next_list(&match is_listed {
            true => ListChange::Remove(OTHER),
            false => ListChange::Add(Box::new(other.listed(TimestampMs(EPOCH_MS)))),
        })?;
        let list = self.list.as_ref().context("this device has no account key")?;
        Ok(serde_json::to_vec(&list.to_wire())?.into())
    }

    fn next_list(&mut self, change: &ListChange) -> Result<()> {
        if let Some(next) =
            self.device.next_device_list(self.list.as_ref(), change, TimestampMs(EPOCH_MS))?
        {
            self.list = Some(next);
        }
        Ok(())
    }

    /// A registration, which may replace the device's identity key.
    pub(crate) fn register(&mut self, one_time_prekeys: usize) -> Result<Call> {
        self.next_list(&ListChange::Add(Box::new(self.device.listed(TimestampMs(EPOCH_MS)))))?;
        let device_list = self.list.as_ref().map(PinnedDeviceList::to_wire);
        let registration = Registration { one_time_prekeys, device_list, unless_removed: false };
        let mut prepared =
            self.prepare(|device, state, signing| device.register(state, registration, signing))?;

        let keys = serde_json::from_slice(&prepared.write.body)?;
        let keys = PublishKeys { replace_identity_key: true, ..keys };
        prepared.write.body = serde_json::to_vec(&keys)?;
        Ok(self.call(prepared))
    }

    pub(crate) fn replenish(&mut self, x25519: PoolRefill) -> Result<Call> {
        let refill = Refill { x25519, ..Refill::default() };
        let prepared =
            self.prepare(|device, state, signing| device.replenish(state, refill, signing))?;
        Ok(self.call(prepared))
    }

    pub(crate) fn rotate(&mut self) -> Result<Call> {
        let prepared = self.prepare(Device::rotate)?;
        Ok(self.call(prepared))
    }

    /// Builds a write with the present time, and remembers that time and its ids.
    fn prepare<E>(
        &mut self,
        build: impl FnOnce(&Device, &DeviceState, Signing<'_>) -> Result<PreparedWrite, E>,
    ) -> Result<PreparedWrite, E> {
        let Self { device, state, rng, .. } = self;
        let lifetimes = &Lifetimes::default();
        let signing = Signing { now: TimestampMs(EPOCH_MS), time: wall_clock(), lifetimes, rng };
        let prepared = build(device, state, signing)?;

        let PreparedWrite { write, one_time_prekeys, .. } = &prepared;
        state.last_write = write.time;
        state.highest_signed_prekey = write.signed_prekey.unwrap_or(state.highest_signed_prekey);
        if let Some(last) = one_time_prekeys.last() {
            state.highest_one_time_prekey = last.id();
        }
        Ok(prepared)
    }

    fn call(&self, prepared: PreparedWrite) -> Call {
        let path = path::keys(self.device.user(), self.device.address().device());
        let credentials = Credentials::Signature(self.device.signer(wall_clock()));
        Call::new(Method::Post, path, prepared.write.body.into(), credentials)
    }
}
