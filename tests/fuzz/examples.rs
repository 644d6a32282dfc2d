//! A device with fixed keys and what it sends, for seeds.

use std::sync::LazyLock;

use oncekey_client::{
    config::Lifetimes,
    handshake::PinnedDeviceList,
    internal::{Device, DeviceState, ListChange, Refill, Registration, Signing},
};
use oncekey_harness::backends::{App, Protocol};
use oncekey_server::fuzzing;
use oncekey_state_machine::command::Command;
use oncekey_types::{
    DeviceId, Epoch, OneTimePreKeyId, SignedPreKeyId, TimestampMs, UserId,
    key::{IdentityKey, IdentityKind},
};
use oncekey_x3dh::keys::AccountKeyPair;
use rand::{SeedableRng as _, rngs::StdRng};

/// When everything happens.
pub(crate) const NOW: TimestampMs = TimestampMs(1_790_000_000_000);

/// Bob's first device; it has his account key.
pub(crate) static DEVICE: LazyLock<Device> = LazyLock::new(|| {
    let rng = &mut rng(1);
    let account = AccountKeyPair::generate(rng);
    Device::generate(bob(), DeviceId(1), Some(account), rng)
});

pub(crate) fn bob() -> UserId {
    UserId::new("bob").expect("it is a name")
}

pub(crate) fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

pub(crate) fn device_list() -> PinnedDeviceList {
    let add = ListChange::Add(Box::new(DEVICE.listed(NOW)));
    let list = DEVICE.next_device_list(None, &add, NOW).expect("it is inside the limits");
    list.expect("the device has the account key")
}

/// The body of its registration.
pub(crate) fn register() -> Vec<u8> {
    let device_list = Some(device_list().to_wire());
    let registration = Registration { one_time_prekeys: 2, device_list, unless_removed: true };
    let lifetimes = &Lifetimes::default();
    let signing = Signing { now: NOW, time: NOW, lifetimes, rng: &mut rng(2) };
    DEVICE.register(&state(0), registration, signing).expect("nothing is used up").write.body
}

/// The body of a refill after it.
pub(crate) fn replenish() -> Vec<u8> {
    let lifetimes = &Lifetimes::default();
    let signing = Signing { now: NOW, time: NOW, lifetimes, rng: &mut rng(3) };
    DEVICE.replenish(&state(10), Refill::x25519(3), signing).expect("nothing is used up").write.body
}

/// The body of a publish that registers a device.
pub(crate) fn publish(protocol: Protocol) -> Vec<u8> {
    serde_json::to_vec(&App::new(protocol, NOW, protocol as u64).registration(2))
        .expect("it is JSON")
}

/// Checks the `body` of a publish. Without an identity key, it must fit that of Bob's device.
pub(crate) fn check_publish(user: &UserId, device: DeviceId, body: &[u8]) -> Option<Command> {
    let publish = fuzzing::publish(user, device, identity(), body, NOW.to_seconds()).ok()?;
    Some(Command::PublishKeys(publish.into()))
}

/// A user whose devices do not sign their requests.
pub(crate) fn dave() -> UserId {
    UserId::new("dave").expect("it is a name")
}

fn identity() -> IdentityKey {
    IdentityKey {
        kind: IdentityKind::Ed25519,
        key: (*DEVICE.identity().public().as_bytes()).into(),
    }
}

fn state(highest_one_time_prekey: u32) -> DeviceState {
    DeviceState {
        epoch: Epoch::FIRST,
        registered: None,
        last_write: TimestampMs(0),
        current: None,
        highest_signed_prekey: SignedPreKeyId(0),
        highest_one_time_prekey: OneTimePreKeyId(highest_one_time_prekey),
        pending: None,
    }
}
