//! Generated histories of a thief who has tokens of the user, but none of the user's secret keys.
//!
//! The thief sends whatever the server would pass on: he signs only with his own keys, and names
//! any public key as his. These tests do not use the model. They check what the user can still do
//! afterwards.

use oncekey_types::{
    ByteString, DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, RegistrationId, Seq,
    key::OneTimePreKey,
    limits::{DEVICES_PER_USER_MAX, PREKEY_ID_MAX, SEQ_JUMP_MAX},
};
use proptest::{collection::vec, option, prelude::*};

use super::shard::*;
use crate::{
    command::*,
    outcome::*,
    query::{self, Query, QueryResult},
};

/// The user has had device 1, and has device 2. The thief has taken device 3 of a user with a
/// device list.
const LOST: u32 = 1;
const LEFT: u32 = 2;
const STOLEN: u32 = 3;

#[derive(Clone, Debug)]
enum Move {
    Register {
        device: u32,
        identity: Key,
        authentication: Key,
        has_list: bool,
        jump: Jump,
    },
    /// Registers devices until no more fit.
    Fill,
    Upload {
        device: u32,
        jump: Jump,
    },
    /// Uploads until the ids and the sequence numbers are used up.
    UseUp {
        device: u32,
    },
    Remove {
        device: u32,
        signer: Option<u32>,
        seq: Option<Jump>,
    },
    /// Publishes and removes keys with the token alone.
    Unsigned {
        device: u32,
    },
    PutList {
        signer: u32,
    },
    /// Lets a part of the time for objections pass, in percent.
    Wait(u64),
}

#[derive(Clone, Copy, Debug)]
enum Key {
    New,
    /// That of the device that is registered under the number.
    Same,
    /// The public key that the user's device with this number has.
    Users,
}

/// How far numbers go up: `2^n`, as far as that is allowed.
#[derive(Clone, Copy, Debug)]
struct Jump(u32);

impl Jump {
    fn of(self, last: u64, max: u64) -> u64 {
        last.saturating_add((1 << self.0).min(max))
    }
}

fn moves() -> impl Strategy<Value = Vec<Move>> {
    let device = || 1..=4u32;
    let jump = || prop_oneof![Just(0), 0..64u32].prop_map(Jump);
    let key = || prop_oneof![Just(Key::New), Just(Key::Same), Just(Key::Users)];
    let one = prop_oneof![
        16 => (device(), key(), key(), prop::bool::weighted(0.2), jump()).prop_map(
            |(device, identity, authentication, has_list, jump)| {
                Move::Register { device, identity, authentication, has_list, jump }
            },
        ),
        1 => Just(Move::Fill),
        3 => (device(), jump())
            .prop_map(|(device, jump)| Move::Upload { device, jump }),
        2 => device().prop_map(|device| Move::UseUp { device }),
        6 => (device(), option::of(device()), option::of(jump()))
            .prop_map(|(device, signer, seq)| Move::Remove { device, signer, seq }),
        8 => device().prop_map(|signer| Move::PutList { signer }),
        2 => device().prop_map(|device| Move::Unsigned { device }),
        3 => (0..60u64).prop_map(Move::Wait),
    ];
    vec(one, 0..30)
}

struct Theft {
    shard: Shard,
    /// The kind of token that the thief has now.
    token: Token,
    /// The authentication keys that the thief can sign with.
    secrets: Vec<ByteString>,
    fresh: u64,
}

impl Theft {
    fn new(token: Token) -> Self {
        Self { shard: Shard::new(), token, secrets: Vec::new(), fresh: 0 }
    }

    fn play(&mut self, next: &Move) {
        match *next {
            Move::Register { device, identity, authentication, has_list, jump } => {
                self.register(device, identity, authentication, has_list, jump);
            }
            Move::Fill => {
                for device in (100..).take(DEVICES_PER_USER_MAX) {
                    self.register(device, Key::New, Key::New, false, Jump(0));
                }
            }
            Move::Upload { device, jump } => self.upload(device, jump),
            Move::UseUp { device } => {
                (0..16).for_each(|round| self.upload(device, Jump(63 - u32::from(round < 13) * 5)));
            }
            Move::Remove { device, signer, seq } => {
                let by = match signer {
                    Some(signer) => self.credentials(signer),
                    None => self.token_alone(),
                };
                if let Some(by) = by
                    && let Some(view) = self.device(device)
                {
                    let seq = seq.map(|jump| Seq(jump.of(view.last_write.seq.0, SEQ_JUMP_MAX)));
                    let DeviceView { device, registration, .. } = view;
                    let command = RemoveDevice { user: user(), device, seq, registration, by };
                    self.shard.apply(Command::RemoveDevice(command));
                }
            }
            Move::PutList { signer } => {
                let by = self.credentials(signer).or(self.token_alone());
                let list = self.list(self.device(signer).as_ref().map(keys_of));
                // The server takes no device list without a token.
                if let Some(by) = by.filter(|by| by.token != Token::Missing) {
                    self.shard.apply(Command::PutDeviceList(PutDeviceList {
                        user: user(),
                        list,
                        by,
                    }));
                }
            }
            Move::Unsigned { device } => {
                let mode = PublishMode::ReplaceIdentity;
                self.shard.apply(PublishKeys { mode, ..publish(device, Vec::new()) }.into());
                self.shard.apply(remove_keys(device, self.token));
            }
            Move::Wait(percent) => {
                self.shard.time += self.shard.policy.account_key_reset_wait_ms * percent / 100;
            }
        }
    }

    fn register(
        &mut self,
        device: u32,
        identity: Key,
        authentication: Key,
        has_list: bool,
        jump: Jump,
    ) {
        let old = self.device(device);
        let users = listed(device);
        let mut register = self.registration(device, jump.of(0, SEQ_JUMP_MAX), &[]);
        let mut choose = |key, same: Option<&ByteString>, users: &ByteString| match (key, same) {
            (Key::Same, Some(same)) => same.clone(),
            (Key::Users, _) => users.clone(),
            (Key::New | Key::Same, _) => {
                let new = ByteString(self.fresh().to_vec());
                self.secrets.push(new.clone());
                new
            }
        };
        let same = old.as_ref().map(keys_of);
        let same_identity = same.as_ref().map(|keys| &keys.identity_key.key);
        let identity = choose(identity, same_identity, &users.identity_key.key);
        let same_key = same.as_ref().map(|keys| &keys.authentication_key);
        let key = choose(authentication, same_key, &users.authentication_key);
        register.info.identity_key.key = identity;
        register.authentication_key = key;
        let new = as_listed(&register);
        register.device_list = has_list.then(|| self.list(Some(new.clone())));
        let by = if self.secrets.contains(&new.identity_key.key) || new == users {
            // The identity key must have signed the authentication key. The user's signature is
            // public.
            let is_own = self.secrets.contains(&new.authentication_key);
            self.credentials(device).or_else(|| {
                register.follows = None;
                is_own.then(|| signed_by(&new, self.token))
            })
        } else {
            None
        };
        if let Some(by) = by {
            self.shard.apply(Command::Register(Register { by, ..register }.into()));
        }
    }

    fn upload(&mut self, device: u32, jump: Jump) {
        if self.credentials(device).is_some() {
            let status = self.status(device);
            let highest = status.pool.highest_accepted.map_or(0, |id| id.0.into());
            let id = jump.of(highest, PREKEY_ID_MAX.into()).min(PREKEY_ID_MAX.into()) as u32;
            self.add(device, jump.of(status.seq.0, SEQ_JUMP_MAX), id);
        }
    }

    fn add(&mut self, device: u32, seq: u64, id: u32) -> Outcome {
        let command = AddOneTimePreKeys {
            user: user(),
            device: DeviceId(device),
            tag: WriteTag { seq: Seq(seq), digest: self.fresh() },
            registration: self.status(device).registration,
            kind: PreKeyKind::X25519,
            replace: false,
            one_time_prekeys: vec![self.prekey(id)],
            epoch: Epoch::FIRST,
        };
        self.shard.apply(Command::AddOneTimePreKeys(command))
    }

    /// The next device list, signed by an account key of the thief.
    fn list(&mut self, device: Option<ListedDevice>) -> DeviceList {
        let last = self.shard.view().and_then(|view| view.device_list);
        DeviceList {
            seq: Seq(last.as_ref().map_or(1, |last| last.seq.0 + 1)),
            prev_hash: last.map_or([0; 32], |last| last.hash),
            hash: self.fresh(),
            devices: device.into_iter().collect(),
            ..of_other_account(device_list(1, &[]))
        }
    }

    /// A registration with the keys of the user's `device`, which follows the one under its number.
    fn registration(&mut self, device: u32, seq: u64, ids: &[u32]) -> Register {
        Register {
            tag: WriteTag { seq: Seq(seq), digest: self.fresh() },
            follows: self.shard.registration(device),
            one_time_prekeys: ids.iter().map(|id| self.prekey(*id)).collect(),
            ..Register::sample(user(), DeviceId(device), [])
        }
    }

    /// Those of a request by `device`, if the thief can sign for it.
    fn credentials(&self, device: u32) -> Option<Credentials> {
        let keys = keys_of(&self.device(device)?);
        self.secrets.contains(&keys.authentication_key).then(|| signed_by(&keys, self.token))
    }

    fn token_alone(&self) -> Option<Credentials> {
        (self.token != Token::Missing).then_some(Credentials { signer: None, token: self.token })
    }

    fn devices(&self) -> Vec<DeviceView> {
        self.shard.view().map(|view| view.devices).unwrap_or_default()
    }

    fn device(&self, device: u32) -> Option<DeviceView> {
        let query = Query::Peek { user: user(), devices: Some(vec![DeviceId(device)]) };
        let Ok(QueryResult::Peek(peeked)) = query::answer(&self.shard.state, &query) else {
            panic!()
        };
        peeked?.devices.pop()
    }

    fn status(&self, device: u32) -> DeviceStatus {
        match query::answer(&self.shard.state, &Query::status(user(), DeviceId(device))) {
            Ok(QueryResult::Status(Some(status))) => status,
            other => panic!("device {device} is gone: {other:?}"),
        }
    }

    fn prekey(&mut self, id: u32) -> OneTimePreKey {
        let key = self.fresh().into();
        let signature = ByteString::default();
        OneTimePreKey { id: OneTimePreKeyId(id), key, signature }
    }

    fn fresh(&mut self) -> [u8; 32] {
        self.fresh += 1;
        let mut bytes = [0xff; 32];
        bytes[..8].copy_from_slice(&self.fresh.to_be_bytes());
        bytes
    }

    /// The device that is left removes all others, each under the registration that it has seen
    /// before the thief registers again.
    fn clean_up(&mut self, token: Token) {
        let is_users = |view: &DeviceView| keys_of(view) == listed(view.device.0);
        let others = self.devices().into_iter().filter(|view| !is_users(view));
        for DeviceView { device, registration, .. } in others.collect::<Vec<_>>() {
            self.register(device.0, Key::Same, Key::Same, false, Jump(0));
            let command = removal(device.0, registration, signed_by(&listed(LEFT), token));
            assert_eq!(self.shard.apply(command), Outcome::DeviceRemoved, "device {device}");
        }
    }

    /// The user's `device` registers with a fresh token and the numbers that it has, and is
    /// reachable.
    fn comes_back(&mut self, device: u32) {
        let by = signed_by(&listed(device), Token::User);
        let register = Register { follows: None, by, ..self.registration(device, 9, &[9]) };
        let outcome = self.shard.apply(Command::Register(register.into()));
        assert!(matches!(outcome, Outcome::Registered(_)), "device {device}: {outcome:?}");
        assert!(self.shard.fetch("alice", &device.to_string()).contains(&9));
    }
}

fn keys_of(view: &DeviceView) -> ListedDevice {
    ListedDevice {
        device: view.device,
        identity_key: view.info.identity_key.clone(),
        authentication_key: view.authentication_key.clone(),
    }
}

fn removal(device: u32, registration: RegistrationId, by: Credentials) -> Command {
    let device = DeviceId(device);
    Command::RemoveDevice(RemoveDevice { user: user(), device, seq: None, registration, by })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(86))]

    /// The device that is left looks at its status just often enough: once within the time for
    /// objections.
    #[test]
    #[ignore = "slow"]
    fn prop_a_device_that_is_left_can_always_object(moves in moves(), has_a_device: bool) {
        let mut theft = Theft::new(Token::AccountKeyReset);
        for device in [LOST, LEFT, STOLEN] {
            theft.shard.register(device, 1, &[]);
        }
        theft.shard.apply(put_list(1, &[1, 2, 3]));
        theft.shard.remove(LOST);
        if has_a_device { theft.secrets.extend([listed(STOLEN).authentication_key]); }
        let left = theft.device(LEFT);
        let mut looked = theft.shard.time;
        for next in &moves {
            theft.play(next);
            if theft.shard.time - looked >= theft.shard.policy.account_key_reset_wait_ms * 4 / 10 {
                looked = theft.shard.time;
                if let Some(AccountKeyReset { device, registration, .. }) = theft.status(LEFT).account_key_reset {
                    let by = signed_by(&listed(LEFT), Token::Missing);
                    let outcome = theft.shard.apply(removal(device.0, registration, by));
                    prop_assert_eq!(outcome, Outcome::DeviceRemoved);
                    prop_assert_eq!(theft.status(LEFT).account_key_reset, None);
                }
            }
            prop_assert_eq!(&theft.device(LEFT), &left);
            prop_assert_eq!(theft.shard.view().unwrap().device_list, Some(device_list(1, &[1, 2, 3])));
        }
        theft.clean_up(Token::Missing);
        theft.comes_back(LOST);
    }

    #[test]
    #[ignore = "slow"]
    fn prop_a_stolen_token_leaves_nothing_that_a_device_that_signs_cannot_remove(
        with_token in moves(),
        afterwards in moves(),
        has_list: bool,
    ) {
        let mut theft = Theft::new(Token::User);
        for device in [LOST, LEFT] {
            theft.shard.register(device, 1, &[1]);
        }
        let list = has_list.then(|| device_list(1, &[1, 2, 4]));
        list.clone().map(|list| theft.shard.apply(put(list)));
        theft.shard.remove(LOST);
        let left = theft.device(LEFT);
        for next in &with_token {
            theft.play(next);
        }
        theft.token = Token::Missing;
        let registered = theft.devices().iter().map(|view| view.registration).max();
        for next in &afterwards {
            theft.play(next);
        }
        prop_assert!(theft.devices().iter().all(|view| Some(view.registration) <= registered));
        prop_assert_eq!(theft.device(LEFT), left);
        prop_assert_eq!(theft.shard.view().unwrap().device_list, list);
        if has_list {
            // A listed device gets in even before anybody has cleaned up.
            theft.comes_back(4);
        }
        theft.clean_up(Token::User);
        theft.comes_back(LOST);
        prop_assert_eq!(theft.devices().len(), 2 + usize::from(has_list));
    }
}

#[test]
fn a_device_that_uses_tokens_undoes_a_theft_with_a_fresh_one() {
    let mut shard = Shard::new();
    let replacing = |pools| PublishKeys { mode: PublishMode::ReplaceIdentity, ..publish(1, pools) };
    shard.publish(replacing(Vec::new()));
    let all_kinds = (1..8).map(|suite| pool(PreKeyKind::KeyPackage(suite), [suite.into()]));
    let mut theft = replacing(all_kinds.collect());
    theft.identity_key.key = [9].into();
    shard.publish(theft);

    let own = vec![pool(PreKeyKind::X25519, [10]), pool(PreKeyKind::MlKem1024, [11])];
    assert_eq!(shard.publish(replacing(own)).pools.len(), 2);
    assert_eq!(shard.fetch("alice", "a"), [10]);
}
