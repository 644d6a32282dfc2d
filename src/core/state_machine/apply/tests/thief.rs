//! Generated histories of a thief who has tokens of the user, but none of the user's secret keys.
//!
//! The thief sends whatever the server would pass on: he signs only with his own keys, and names
//! any public key as his. His times are as far ahead as he likes, up to the server's limit. These
//! tests do not use the model. They check what the user can still do afterwards.

use std::time::Duration;

use oncekey_types::{
    ByteString, DeviceId, OneTimePreKeyId, PreKeyKind, Seq, SignalRegistrationId, TimestampMs,
    key::OneTimePreKey,
    limits::{DEVICES_PER_USER_MAX, POOL_MAX, WRITE_TIME_AHEAD_MAX},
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
        ahead: Ahead,
    },
    /// Registers devices until no more fit.
    Fill,
    Upload {
        device: u32,
        ahead: Ahead,
    },
    /// Fills the pool, with the latest time that the server accepts.
    UseUp {
        device: u32,
    },
    Remove {
        device: u32,
        signer: Option<u32>,
        ahead: Ahead,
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

/// How far the time of a write is ahead of the server's clock.
type Ahead = Duration;

fn moves() -> impl Strategy<Value = Vec<Move>> {
    let device = || 1..=4u32;
    let ahead = || prop_oneof![Just(Duration::ZERO), Just(WRITE_TIME_AHEAD_MAX)];
    let key = || prop_oneof![Just(Key::New), Just(Key::Same), Just(Key::Users)];
    let one = prop_oneof![
        16 => (device(), key(), key(), prop::bool::weighted(0.2), ahead()).prop_map(
            |(device, identity, authentication, has_list, ahead)| {
                Move::Register { device, identity, authentication, has_list, ahead }
            },
        ),
        1 => Just(Move::Fill),
        3 => (device(), ahead())
            .prop_map(|(device, ahead)| Move::Upload { device, ahead }),
        2 => device().prop_map(|device| Move::UseUp { device }),
        6 => (device(), option::of(device()), ahead())
            .prop_map(|(device, signer, ahead)| Move::Remove { device, signer, ahead }),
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
            Move::Register { device, identity, authentication, has_list, ahead } => {
                self.register(device, identity, authentication, has_list, ahead);
            }
            Move::Fill => {
                for device in (100..).take(DEVICES_PER_USER_MAX) {
                    self.register(device, Key::New, Key::New, false, Duration::ZERO);
                }
            }
            Move::Upload { device, ahead } => self.upload(device, ahead, 1),
            Move::UseUp { device } => self.upload(device, WRITE_TIME_AHEAD_MAX, POOL_MAX),
            Move::Remove { device, signer, ahead } => {
                let by = match signer {
                    Some(signer) => self.credentials(signer),
                    None => self.token_alone(),
                };
                if let Some(by) = by {
                    self.remove(device, by, ahead);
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
                let time = self.time(Duration::ZERO);
                self.shard.apply(PublishKeys { mode, time, ..publish(device, Vec::new()) }.into());
                self.remove(
                    device,
                    Credentials { signer: None, token: self.token },
                    Duration::ZERO,
                );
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
        ahead: Ahead,
    ) {
        let old = self.device(device);
        let users = listed(device);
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
        let mut new = ListedDevice { authentication_key: key, ..users.clone() };
        new.identity_key.key = identity;

        // The identity key must have signed the authentication key. The user's signature is public.
        if !self.secrets.contains(&new.identity_key.key) && new != users {
            return;
        }
        let is_own = self.secrets.contains(&new.authentication_key);
        let by_new_key = is_own.then(|| signed_by(&new, self.token));
        let Some(by) = self.credentials(device).or(by_new_key) else { return };

        // A new registration id makes it a new installation even with the same keys.
        let device_list = has_list.then(|| self.list(Some(new.clone())));
        let publish = PublishKeys {
            mode: PublishMode::ReplaceIdentity,
            registration_id: Some(SignalRegistrationId(self.shard.index as u32)),
            signed: Some(SignedPublish { by, device_list, ..signed(&new) }),
            ..self.publish(&new, ahead, 0)
        };
        self.shard.apply(publish.into());
    }

    fn upload(&mut self, device: u32, ahead: Ahead, count: usize) {
        let Some(by) = self.credentials(device) else { return };
        let keys = keys_of(&self.device(device).unwrap());
        let signed = Some(SignedPublish { by, ..signed(&keys) });
        let publish = PublishKeys { signed, ..self.publish(&keys, ahead, count) };
        self.shard.apply(publish.into());
    }

    /// A publish of the device with these `keys`, with so many new one-time prekeys.
    fn publish(&mut self, keys: &ListedDevice, ahead: Ahead, count: usize) -> PublishKeys {
        let mut publish = PublishKeys { time: self.time(ahead), ..registration_of(keys, &[]) };
        publish.pools[0].one_time_prekeys = (0..count).map(|_| self.prekey()).collect();
        publish
    }

    fn remove(&mut self, device: u32, by: Credentials, ahead: Ahead) -> Outcome {
        let removal = RemoveDevice { time: self.time(ahead), ..removal(device, by) };
        self.shard.apply(removal.into())
    }

    /// Lets a millisecond pass, and returns the time of a write.
    fn time(&mut self, ahead: Ahead) -> TimestampMs {
        self.shard.time += 1;
        TimestampMs(self.shard.time + WALL_AHEAD).plus(ahead)
    }

    /// Lets so much time pass that no earlier write is still ahead of the clock.
    fn outwait_clocks(&mut self) {
        self.shard.time += WRITE_TIME_AHEAD_MAX.as_millis() as u64;
    }

    /// The user's `device` registers with a fresh token, and has so many one-time prekeys.
    fn register_user(&mut self, device: u32, count: usize) -> Vec<OneTimePreKey> {
        let publish = self.publish(&listed(device), Duration::ZERO, count);
        let prekeys = publish.pools[0].one_time_prekeys.clone();
        self.shard.publish(publish);
        prekeys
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
        let query = Query::Peek { user: user(), devices: Some(vec![DeviceId(device).into()]) };
        let Ok(QueryResult::Peek(peeked)) = query::answer(&self.shard.state, &query) else {
            panic!()
        };
        peeked?.devices.pop()
    }

    fn prekey(&mut self) -> OneTimePreKey {
        let key = self.fresh().into();
        let signature = ByteString::default();
        OneTimePreKey { id: OneTimePreKeyId(self.fresh as u32), key, signature }
    }

    fn fresh(&mut self) -> [u8; 32] {
        self.fresh += 1;
        let mut bytes = [0xff; 32];
        bytes[..8].copy_from_slice(&self.fresh.to_be_bytes());
        bytes
    }

    /// The device that is left removes all others. Just before each removal, the thief begins a new
    /// installation and publishes, with the latest time that the server accepts.
    fn clean_up(&mut self, token: Token) {
        self.outwait_clocks();
        let is_users = |view: &DeviceView| keys_of(view) == listed(number_of(view.device));
        let others = self.devices().into_iter().filter(|view| !is_users(view));
        for DeviceView { device, .. } in others.collect::<Vec<_>>() {
            self.register(number_of(device), Key::Same, Key::Same, false, WRITE_TIME_AHEAD_MAX);
            self.upload(number_of(device), WRITE_TIME_AHEAD_MAX, 1);

            let outcome =
                self.remove(number_of(device), signed_by(&listed(LEFT), token), Duration::ZERO);
            assert_eq!(outcome, Outcome::DeviceRemoved, "device {device}");
        }
    }

    /// The user's `device` registers with a fresh token, and is reachable.
    fn comes_back(&mut self, device: u32) {
        self.outwait_clocks();
        let prekeys = self.register_user(device, 1);
        assert!(self.shard.fetch("alice", &device.to_string()).contains(&prekeys[0].id.0));
    }
}

fn keys_of(view: &DeviceView) -> ListedDevice {
    ListedDevice {
        device: view.device,
        identity_key: view.info.identity_key.clone(),
        authentication_key: view.authentication_key.clone(),
    }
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
            theft.register_user(device, 0);
        }
        theft.shard.apply(put_list(1, &[1, 2, 3]));
        theft.remove(LOST, Credentials::OPERATOR, Duration::ZERO);
        if has_a_device { theft.secrets.extend([listed(STOLEN).authentication_key]); }
        let left = theft.device(LEFT);
        let mut looked = theft.shard.time;
        for next in &moves {
            theft.play(next);
            if theft.shard.time - looked >= theft.shard.policy.account_key_reset_wait_ms * 4 / 10 {
                looked = theft.shard.time;
                if let Some(AccountKeyReset { device, .. }) = theft.shard.summary(LEFT).unwrap().account_key_reset {
                    let by = signed_by(&listed(LEFT), Token::Missing);
                    // The device may have just registered, with a time that is ahead.
                    theft.outwait_clocks();
                    theft.upload(number_of(device), WRITE_TIME_AHEAD_MAX, 1);
                    let outcome = theft.remove(number_of(device), by, Duration::ZERO);
                    prop_assert_eq!(outcome, Outcome::DeviceRemoved);
                    prop_assert_eq!(theft.shard.summary(LEFT).unwrap().account_key_reset, None);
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
            theft.register_user(device, 1);
        }
        let list = has_list.then(|| device_list(1, &[1, 2, 4]));
        list.clone().map(|list| theft.shard.apply(put(list)));
        theft.remove(LOST, Credentials::OPERATOR, Duration::ZERO);
        let left = theft.device(LEFT);
        for next in &with_token {
            theft.play(next);
        }
        theft.token = Token::Missing;
        let registered = theft.devices().iter().map(|view| view.installation).max();
        for next in &afterwards {
            theft.play(next);
        }
        prop_assert!(theft.devices().iter().all(|view| Some(view.installation) <= registered));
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
