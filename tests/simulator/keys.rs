//! A device whose keys are drawn from the seed.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use oncekey_client::{
    config::Lifetimes,
    handshake::PinnedDeviceList,
    internal::{Device, DeviceState, ListChange, PreparedWrite, Signing},
};
use oncekey_types::{
    DeviceId, Epoch, OneTimePreKeyId, RegistrationId, Seq, SignedPreKeyId, TimestampMs, UserId,
};
use oncekey_x3dh::keys::AccountKeyPair;
use rand::rngs::StdRng;

use crate::clock::EPOCH_MS;

/// A device and what it has published. Forgets all secrets, as nobody opens a message here.
pub(crate) struct Publisher {
    pub(crate) device: Device,
    state: DeviceState,
    /// The last registration that was answered.
    pub(crate) registration: Option<RegistrationId>,
    /// The newest device list that this device has signed, if it has the account key.
    pub(crate) list: Option<PinnedDeviceList>,
    rng: StdRng,
}

impl Publisher {
    pub(crate) fn new(user: UserId, id: DeviceId, has_account: bool, mut rng: StdRng) -> Self {
        let account = has_account.then(|| AccountKeyPair::generate(&mut rng));
        let device = Device::generate(user, id, account, &mut rng);
        let state = DeviceState {
            epoch: Epoch::FIRST,
            registration: None,
            seq: Seq(0),
            current: None,
            highest_signed_prekey: SignedPreKeyId(0),
            highest_one_time_prekey: OneTimePreKeyId(0),
            pending: None,
        };
        Self { device, state, registration: None, list: None, rng }
    }

    /// Gives the device a new identity, as if it was reinstalled.
    pub(crate) fn reinstall(&mut self) {
        let (user, id) = (self.device.user().clone(), self.device.address().device());
        let account = self.device.account().map(|key| AccountKeyPair::from_seed(&key.to_seed()));
        self.device = Device::generate(user, id, account, &mut self.rng);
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
        if let Some(next) = self.device.next_device_list(self.list.as_ref(), change)? {
            self.list = Some(next);
        }
        Ok(())
    }

    pub(crate) fn register(&mut self, opks: usize) -> Result<Bytes> {
        self.next_list(&ListChange::Add(Box::new(self.device.listed(TimestampMs(EPOCH_MS)))))?;
        let list = self.list.as_ref().map(PinnedDeviceList::to_wire);
        let lifetimes = &Lifetimes::default();
        let at = Signing { now: TimestampMs(EPOCH_MS), lifetimes, rng: &mut self.rng };
        let write = self.device.register(&self.state, self.registration, opks, list, at)?;
        Ok(self.keep(write))
    }

    pub(crate) fn replenish(&mut self, opks: usize) -> Result<Bytes> {
        let write = self.device.replenish(&self.state, opks, &mut self.rng)?;
        Ok(self.keep(write))
    }

    pub(crate) fn rotate(&mut self) -> Result<Bytes> {
        let lifetimes = &Lifetimes::default();
        let at = Signing { now: TimestampMs(EPOCH_MS), lifetimes, rng: &mut self.rng };
        let write = self.device.rotate(&self.state, at)?;
        Ok(self.keep(write))
    }

    /// Remembers the ids of `write`, and returns its body.
    fn keep(&mut self, PreparedWrite { write, one_time_prekeys, .. }: PreparedWrite) -> Bytes {
        let state = &mut self.state;
        state.seq = write.seq;
        state.highest_signed_prekey = write.signed_prekey.unwrap_or(state.highest_signed_prekey);
        if let Some(last) = one_time_prekeys.last() {
            state.highest_one_time_prekey = last.id();
        }
        write.body.into()
    }
}
