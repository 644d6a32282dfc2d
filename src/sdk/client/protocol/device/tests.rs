use oncekey_types::Epoch;
use rand::{SeedableRng as _, rngs::StdRng};

use super::*;

fn state() -> DeviceState {
    DeviceState {
        epoch: Epoch::FIRST,
        registered: None,
        last_write: TimestampMs(0),
        current: None,
        highest_signed_prekey: SignedPreKeyId(0),
        highest_one_time_prekey: OneTimePreKeyId(0),
        pending: None,
    }
}

#[test]
fn used_up_ids_and_oversized_uploads_are_errors() {
    let rng = &mut StdRng::seed_from_u64(1);
    let device = Device::generate(UserId::new("bob").unwrap(), DeviceId(1), None, rng);
    let last = limits::PREKEY_ID_MAX;
    let lifetimes = &Lifetimes::default();
    let now = TimestampMs(0);

    let spk = DeviceState { highest_signed_prekey: SignedPreKeyId(last), ..state() };
    let rotation = device.rotate(&spk, Signing { now, time: now, lifetimes, rng });
    assert_eq!(rotation.unwrap_err(), PrepareError::IdsExhausted);

    let opk = DeviceState { highest_one_time_prekey: OneTimePreKeyId(last - 1), ..state() };
    let mut refill = |x25519, kem| {
        let kem = PoolRefill { keys: kem, replace: false };
        let refill = Refill { kem, ..Refill::x25519(x25519) };
        device.replenish(&opk, refill, Signing { now, time: now, lifetimes, rng }).map(drop)
    };
    assert_eq!(refill(1, 0), Ok(()));
    for (x25519, kem) in [(2, 0), (0, 2), (1, 1)] {
        assert_eq!(refill(x25519, kem), Err(PrepareError::IdsExhausted));
    }
    assert!(matches!(refill(limits::UPLOAD_MAX + 1, 0), Err(PrepareError::UploadSize { .. })));
}

#[test]
fn a_write_is_later_than_the_last_one_unless_the_servers_would_refuse_that() {
    let now = 1_000_000;
    for (last_write, time) in [
        (now - 1, now),
        (now, now + 1),
        (now + 59_999, now + 60_000),
        (now + 60_000, now),
        (u64::MAX, now),
    ] {
        let state = DeviceState { last_write: TimestampMs(last_write), ..state() };
        assert_eq!(state.next_time(TimestampMs(now)), TimestampMs(time), "after {last_write}");
    }
}
