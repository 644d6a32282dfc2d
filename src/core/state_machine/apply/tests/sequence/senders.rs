//! Who sends the commands of a random history, and whose keys a registration has.

use oncekey_types::{AccessKey, ByteString, CallerId, DeviceId, HashedAccessKey, UserId};
use proptest::prelude::*;

use super::{Act, After, DEVICES, Keys, List, Run, Step, USERS, as_listed, user_id};
use crate::command::{Caller, Credentials, ListedDevice, PutAccessKey, Register, Signer, Token};

#[derive(Clone, Debug)]
pub(super) struct Sender {
    signer: Signs,
    token: Token,
}

#[derive(Clone, Copy, Debug)]
enum Signs {
    /// The device that the command is about.
    Itself,
    Device(u32),
    /// A key that is not registered.
    UnknownKey,
    Nobody,
}

/// Whose keys a registration has.
#[derive(Clone, Copy, Debug)]
pub(super) enum Holder {
    /// The same each time, so that a device that comes back is still listed.
    Usual,
    NewAuthenticationKey,
    /// Another installation under the same number.
    NewKeys,
}

/// Most histories begin with users who have two devices, an access key and a device list. Few would
/// get there by chance, and most rights concern only such users.
pub(super) fn start() -> impl Strategy<Value = Option<Step>> {
    let by = || Sender { signer: Signs::Nobody, token: Token::Operator };
    let register = move |owner| Act::Register {
        owner,
        seq: 1,
        follows: After::None,
        keys: Keys { first: 1, steps: vec![1; 8], jumps: false, are_new: false, reused: false },
        list: None,
        holder: Holder::Usual,
        by: by(),
    };
    let step = (1..4u8).prop_map(move |members| {
        let acts = (0..USERS.len()).flat_map(|user| {
            let list = Act::PutList { user, list: List::Next, members, by: by() };
            let access_key = Act::PutAccessKey { owner: (user, 1), ahead: 1, key: 0 };
            [register((user, 1)), register((user, 2)), access_key, list]
        });
        Step::Batch { clock_ms: 0, policy: 0, acts: acts.collect() }
    });
    proptest::option::weighted(0.7, step)
}

pub(super) fn sender() -> impl Strategy<Value = Sender> {
    let signer = prop_oneof![
        8 => Just(Signs::Itself), 5 => (1..=DEVICES).prop_map(Signs::Device),
        1 => Just(Signs::UnknownKey), 1 => Just(Signs::Nobody),
    ];
    let token = prop_oneof![
        4 => Just(Token::User), 4 => Just(Token::AccountKeyReset), 4 => Just(Token::Operator),
        1 => Just(Token::Missing),
    ];
    (signer, token).prop_map(|(signer, token)| Sender { signer, token })
}

pub(super) fn holder() -> impl Strategy<Value = Holder> {
    prop_oneof![
        6 => Just(Holder::Usual), 2 => Just(Holder::NewAuthenticationKey),
        1 => Just(Holder::NewKeys),
    ]
}

impl Sender {
    pub(super) fn is_device_itself(&self) -> bool {
        matches!(self.signer, Signs::Itself)
    }
}

impl Holder {
    pub(super) fn give_keys(self, register: &mut Register) {
        let new = ByteString(register.tag.digest.to_vec());
        match self {
            Self::Usual => {}
            Self::NewAuthenticationKey => register.authentication_key = new,
            Self::NewKeys => {
                register.info.identity_key.key = new.clone();
                register.authentication_key = new;
                // Each identity key has its own ids, but the history follows those of each number.
                register.one_time_prekeys.clear();
            }
        }
    }
}

impl Run {
    /// The caller with this `number`; see [`Act::Fetch`].
    pub(super) fn caller(&self, user: &UserId, number: u8) -> Caller {
        match (number, self.model.access_key(user)) {
            (0 | 1, _) => Caller::Identified(CallerId::new(format!("caller-{number}")).unwrap()),
            (2, Some(current)) => Caller::Anonymous(current.hash),
            _ => Caller::Anonymous(AccessKey::from_bytes([0; 16]).hash_for(user)),
        }
    }

    pub(super) fn put_access_key(&self, owner: (usize, u32), ahead: i64, key: u8) -> PutAccessKey {
        let user = user_id(USERS[owner.0]);
        let stored = self.model.access_key(&user).map_or(0, |key| key.version);
        let hash = AccessKey::from_bytes([key; 16]).hash_for(&user);
        let key = HashedAccessKey { version: stored.saturating_add_signed(ahead), hash };
        PutAccessKey {
            user,
            device: DeviceId(owner.1),
            registration: self.registration(owner),
            key,
        }
    }

    /// The credentials of a command about `owner`. A first registration is signed by its `new` key.
    pub(super) fn credentials(
        &self,
        owner: (usize, u32),
        sender: &Sender,
        new: Option<&Register>,
    ) -> Credentials {
        let registered = |number| self.device((owner.0, number)).map(|device| &device.register);
        let of = |register: &Register| Signer {
            device: register.device,
            key: register.authentication_key.clone(),
        };
        let signer = match sender.signer {
            Signs::Itself => new.or(registered(owner.1)).map(of),
            Signs::Device(number) => registered(number).map(of),
            Signs::UnknownKey => {
                registered(owner.1).map(|register| Signer { key: [9].into(), ..of(register) })
            }
            Signs::Nobody => None,
        };
        Credentials { signer, token: sender.token }
    }

    /// The registered devices of `user` whose bit is set in `members`.
    pub(super) fn members(&self, user: usize, members: u8) -> Vec<ListedDevice> {
        let numbers = (1..=DEVICES).filter(|number| members >> (number - 1) & 1 == 1);
        let devices = numbers.filter_map(|number| self.device((user, number)));
        devices.map(|device| as_listed(&device.register)).collect()
    }
}
