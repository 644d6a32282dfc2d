use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_types::Epoch;
use rand::{SeedableRng as _, rngs::StdRng};

use super::*;
use crate::protocol::{Resync, WriteOutcome, refused};

fn state() -> DeviceState {
    DeviceState {
        epoch: Epoch::FIRST,
        registration: None,
        seq: Seq(0),
        current: None,
        highest_signed_prekey: SignedPreKeyId(0),
        highest_one_time_prekey: OneTimePreKeyId(0),
        pending: None,
    }
}

#[test]
fn used_up_ids_and_uploads_of_another_size_are_errors() {
    let rng = &mut StdRng::seed_from_u64(1);
    let device = Device::generate(UserId::new("bob").unwrap(), DeviceId(1), None, rng);
    let last = limits::PREKEY_ID_MAX;
    let spk = DeviceState { highest_signed_prekey: SignedPreKeyId(last), ..state() };
    let opk = DeviceState { highest_one_time_prekey: OneTimePreKeyId(last - 1), ..state() };
    let seq = DeviceState { seq: Seq(u64::MAX >> 1), ..state() };
    let signing = Signing { now: TimestampMs(0), lifetimes: &Lifetimes::default(), rng: &mut *rng };
    assert_eq!(device.rotate(&spk, signing).unwrap_err(), PrepareError::IdsExhausted);
    assert!(device.replenish(&opk, 1, rng).is_ok());
    let replenished = device.replenish(&opk, 2, rng).unwrap_err();
    assert_eq!(replenished, PrepareError::IdsExhausted);
    assert_eq!(
        device.upload_kem(&opk, Upload::Add(2), rng).unwrap_err(),
        PrepareError::IdsExhausted
    );
    assert_eq!(device.remove(&seq).unwrap_err(), PrepareError::IdsExhausted);
    for count in [0, limits::UPLOAD_MAX + 1] {
        let error = device.replenish(&state(), count, rng).unwrap_err();
        assert!(matches!(error, PrepareError::UploadSize { .. }), "{count}: {error}");
    }
}

#[test]
fn each_refusal_has_its_consequence() {
    let extensions = Extensions { seq: Some(Seq(9)), ..Extensions::default() };
    let used = WriteOutcome::Refused(Resync { seq: Some(Seq(9)), ..Resync::default() });
    for (code, outcome, is_made_again) in [
        (Code::StaleSeq, used, true),
        (Code::RegistrationChanged, used, true),
        (Code::PreKeyIdUsed, used, true),
        (Code::DeviceListOutOfOrder, used, true),
        (Code::UnknownDevice, used, false),
        (Code::UnknownUser, used, false),
        (Code::PoolFull, used, false),
        (Code::InvalidSignature, used, false),
    ] {
        let problem = Problem::with(code, "", extensions.clone());
        assert_eq!(refused(&state(), &problem), (outcome, is_made_again), "{code}");
    }
}

#[test]
fn the_largest_upload_fits_into_a_request() {
    let rng = &mut StdRng::seed_from_u64(1);
    let device = Device::generate(UserId::new("bob").unwrap(), DeviceId(1), None, rng);
    let highest_one_time_prekey = OneTimePreKeyId(limits::PREKEY_ID_MAX / 2);
    let state = DeviceState { highest_one_time_prekey, ..state() };
    let prepared = device.replenish(&state, limits::UPLOAD_MAX, rng).unwrap();
    assert!(prepared.write.body.len() <= limits::BODY_MAX_BYTES);
}
