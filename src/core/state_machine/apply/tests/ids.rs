//! The ids in signed uploads, and the ways in which a used key could come back.

use oncekey_types::{
    DeviceId, OneTimePreKeyId, PreKeyKind, Seq,
    key::{OneTimePreKey, SignedPreKey},
    limits::UPLOAD_MAX,
};
use proptest::prelude::*;

use super::shard::*;
use crate::{
    command::{AddOneTimePreKeys, Command, Register, ReplaceSignedPreKey},
    digest::UploadMode::{self, Append, Replace},
    outcome::{IdConflict, Outcome, Refusal},
    record::used_keys::{CHUNK_TAGS_MAX, CHUNKS_MAX},
};

const EC: PreKeyKind = PreKeyKind::X25519;
const KYBER: PreKeyKind = PreKeyKind::MlKem1024;

/// The app of a user whose devices share one identity key.
struct App {
    shard: Shard,
    /// Makes each public key and each `seq` a new one.
    counter: u32,
}

impl App {
    fn new() -> Self {
        let mut app = Self { shard: Shard::new(), counter: 1 };
        let first = app.installation(1, &[]);
        accepted(&app.shard.apply(first));
        app
    }

    fn next(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn keys(&mut self, ids: &[u32]) -> Vec<OneTimePreKey> {
        OneTimePreKey::samples(self.next(), ids.iter().copied())
    }

    fn signed_prekey(&mut self, id: u32, kem_id: u32) -> SignedPreKey {
        let mut signed = SignedPreKey::sample(self.next());
        signed.id.0 = id;
        signed.kem.as_mut().unwrap().id = Some(OneTimePreKeyId(kem_id));
        signed
    }

    /// The registration of a new installation, which counts everything from 1.
    fn installation(&mut self, device: u32, ids: &[u32]) -> Command {
        let mut register = Register::sample(user(), DeviceId(1), []);
        register.device = DeviceId(device);
        register.tag.digest[..4].copy_from_slice(&self.next().to_be_bytes());
        register.info.signed_prekey = Some(self.signed_prekey(1, 1));
        register.authentication_key = self.next().to_be_bytes().into();
        register.one_time_prekeys = self.keys(ids);
        Command::Register(register.into())
    }

    /// Device 1 uploads `keys` under a new `seq`.
    fn send(&mut self, kind: PreKeyKind, mode: UploadMode, keys: &[OneTimePreKey]) -> Outcome {
        let replace = mode == Replace;
        let registration = self.shard.registration(1).unwrap().0;
        let Command::AddOneTimePreKeys(sample) = add(registration, self.next().into(), 0, &[])
        else {
            unreachable!()
        };
        let upload = AddOneTimePreKeys { kind, replace, one_time_prekeys: keys.to_vec(), ..sample };
        self.shard.apply(Command::AddOneTimePreKeys(upload))
    }

    fn upload(&mut self, kind: PreKeyKind, ids: &[u32]) -> Outcome {
        let keys = self.keys(ids);
        self.send(kind, Append, &keys)
    }

    fn rotate(&mut self, signed_prekey: SignedPreKey) -> Outcome {
        let Command::ReplaceSignedPreKey(sample) = replace(self.next().into(), 0, 0) else {
            unreachable!()
        };
        self.shard
            .apply(Command::ReplaceSignedPreKey(ReplaceSignedPreKey { signed_prekey, ..sample }))
    }

    /// Uploads so many keys of another kind that no hash of an earlier key is left.
    fn outlast_hashes(&mut self) {
        for _ in 0..=CHUNK_TAGS_MAX * CHUNKS_MAX as usize / UPLOAD_MAX {
            let first = self.next() * UPLOAD_MAX as u32;
            let keys = self.keys(&Vec::from_iter((first..).take(UPLOAD_MAX)));
            accepted(&self.send(KYBER, Replace, &keys));
        }
    }
}

#[track_caller]
fn accepted(outcome: &Outcome) {
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

#[test]
fn each_kind_has_its_own_ids() {
    let mut app = App::new();
    accepted(&app.upload(EC, &[1, 2, 3]));
    accepted(&app.upload(KYBER, &[1, 2, 3]));
    assert_eq!(clash(app.upload(KYBER, &[1])), (IdConflict::Used, vec![1], 3));
}

#[test]
fn the_signed_prekey_and_the_last_resort_rotate_apart_but_never_back() {
    let mut app = App::new();
    let [first, second, third] =
        [(5, 7), (0, 8), (0, 9)].map(|(id, kem)| app.signed_prekey(id, kem));
    accepted(&app.rotate(first.clone()));
    accepted(&app.rotate(SignedPreKey { kem: first.kem.clone(), ..second.clone() }));
    accepted(&app.rotate(second.clone()));
    assert_eq!(app.rotate(third), Outcome::Refused(Refusal::SignedPreKeyIdUsed { id: second.id }));
    assert!(reused(app.rotate(SignedPreKey { kem: second.kem, ..first })).is_empty());
}

#[test]
fn devices_with_one_identity_key_come_and_go_and_each_counts_from_one() {
    let mut app = App::new();
    accepted(&app.upload(EC, &[1, 2]));
    for round in 0..200 {
        let device = 2 + round % 3;
        let register = app.installation(device, &[1, 2]);
        accepted(&app.shard.apply(register.clone()));
        assert_eq!(app.shard.fetch("alice", &round.to_string())[1], 1);
        app.shard.remove(device);
        let stale = Refusal::StaleSeq { given: Seq(1), last: Seq(1) };
        assert_eq!(app.shard.apply(register), Outcome::Refused(stale), "a late duplicate");
    }
    app.outlast_hashes();
    let register = app.installation(2, &[1, 2]);
    assert_eq!(clash(app.shard.apply(register)), (IdConflict::UsedByFormer, vec![1, 2], 2));
    for (device, ids) in [(2, [3, 4]), (5, [1, 2])] {
        let register = app.installation(device, &ids);
        accepted(&app.shard.apply(register));
    }
}

/// What can happen between an upload and its repetition.
#[derive(Clone, Copy, Debug)]
enum Meanwhile {
    Upload,
    ReplacePool,
    OutlastHashes,
    Reinstall,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn prop_no_repeated_upload_brings_a_key_back(
        start in 0..1u32 << 24,
        history in prop::collection::vec(prop::sample::select(vec![
            Meanwhile::Upload, Meanwhile::ReplacePool, Meanwhile::OutlastHashes, Meanwhile::Reinstall,
        ]), 1..5),
    ) {
        let mut app = App::new();
        let old = app.keys(&[0, 1, 2].map(|step| start + step));
        accepted(&app.send(EC, Append, &old));
        prop_assert_eq!(app.shard.fetch("alice", "a"), [start]);
        for (step, next) in (10..).zip(history) {
            match next {
                Meanwhile::Upload => accepted(&app.upload(EC, &[start + step])),
                Meanwhile::ReplacePool => accepted(&app.send(EC, Replace, &[])),
                Meanwhile::OutlastHashes => app.outlast_hashes(),
                Meanwhile::Reinstall => {
                    app.shard.remove(1);
                    let register = app.installation(1, &[]);
                    accepted(&app.shard.apply(register));
                }
            }
            for (mode, keys) in [(Append, &old[..]), (Replace, &old[..]), (Replace, &old[..1])] {
                let outcome = app.send(EC, mode, keys);
                let is_refused = matches!(
                    outcome,
                    Outcome::Refused(Refusal::KeysReused { .. } | Refusal::PreKeyIdsUsed { .. })
                );
                prop_assert!(is_refused, "{outcome:?}");
            }
        }
    }
}
