//! Devices that an operator imports, and dry runs of their writes.

use oncekey_types::{
    ByteString, DeviceId, TimestampMs, key::SignedPreKey, limits::REMOVED_DEVICES_MAX,
};

use super::shard::*;
use crate::{
    command::*,
    outcome::*,
    query::{self, DryRun, PlannedWrite, Query, QueryResult},
};

/// The registration of an export in which the device has this signed prekey.
fn imported(device: u32, signed_prekey: u32) -> Box<Register> {
    let mut register = Register {
        authentication_key: ByteString::default(),
        authentication_signature: ByteString::default(),
        by: Credentials { signer: None, token: Token::Import },
        ..Register::sample(user(), DeviceId(device), [])
    };
    register.info.signed_prekey = Some(SignedPreKey::sample(signed_prekey));
    register.into()
}

#[test]
fn no_export_brings_back_a_removed_device_however_many_were_removed_since() {
    let mut shard = Shard::new();
    assert!(matches!(shard.apply(Command::Register(imported(1, 1))), Outcome::Registered(_)));
    shard.remove(1);
    for round in 0..3 * REMOVED_DEVICES_MAX as u32 {
        let mut other = imported(2, 10 + round);
        other.by.token = Token::User;
        other.info.identity_key.key = round.to_be_bytes().into();
        assert!(matches!(shard.apply(Command::Register(other)), Outcome::Registered(_)));
        shard.remove(2);
    }
    for signed_prekey in [1, 2] {
        let again = shard.apply(Command::Register(imported(1, signed_prekey)));
        assert_eq!(again, Outcome::Refused(Refusal::ImportOfFormerDevice));
    }
    assert!(matches!(shard.apply(Command::Register(imported(3, 3))), Outcome::Registered(_)));
}

#[test]
fn a_dry_run_finds_the_refusal_that_its_writes_would_get() {
    let mut shard = Shard::new();
    // The imported device does not get the first registration.
    shard.apply(Command::Register(imported(2, 2)));
    let upload = |seq, ids: &[u32]| match add(0, seq, 0, ids) {
        Command::AddOneTimePreKeys(upload) => PlannedWrite::Upload(upload),
        _ => unreachable!(),
    };
    let writes = [PlannedWrite::Register(imported(1, 1)), upload(2, &[1, 2]), upload(3, &[3, 2])];
    let first_refusal = |writes: &[PlannedWrite]| {
        let wall = TimestampMs(WALL_AHEAD);
        let policy = shard.policy;
        let writes = writes.to_vec();
        let dry_run = DryRun { user: user(), wall, policy, registration: None, writes };
        query::answer(&shard.state, &Query::DryRun(dry_run.into())).unwrap()
    };
    assert_eq!(first_refusal(&writes[..2]), QueryResult::DryRun(None));
    let QueryResult::DryRun(Some((2, refusal))) = first_refusal(&writes) else { panic!() };

    let outcomes = writes.map(|write| shard.apply(write.command(shard.registration(1))));
    assert_eq!(outcomes[2], Outcome::Refused(refusal));
}
