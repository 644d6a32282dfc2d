//! The steps of a random history, and how they are generated.

use proptest::{
    bool::weighted,
    sample::{Index, select, subsequence},
};

use super::*;

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A log entry, `clock_ms` after the last one.
    Batch {
        clock_ms: i64,
        policy: usize,
        acts: Vec<Act>,
    },
    /// The states are sent to other nodes.
    Snapshot,
    Backup,
    /// The cluster is replaced by one that is restored from the last backup, after it has split at
    /// these users.
    Restore(Vec<usize>),
    /// So many steps of a split. If none is running, the shard of `user` begins one.
    Split {
        user: usize,
        steps: usize,
        /// The size of a new round.
        users: usize,
        part_bytes: usize,
    },
    /// So many parts of a sweep in each shard.
    Sweep {
        parts: usize,
    },
    /// The leaders crash, in the middle of their splits and sweeps.
    Crash,
    /// An earlier command of a split or a sweep arrives again.
    Late {
        back: usize,
    },
}

/// A command, without the parts that depend on the state.
#[derive(Clone, Debug)]
pub(super) enum Act {
    Write {
        owner: Owner,
        write: Write,
        by: Sender,
        /// How far the caller's clock is ahead.
        skew_ms: i64,
        /// Whether the first attempt is held back, until a later act delivers it.
        is_delayed: bool,
    },
    /// One of the delayed writes arrives.
    Deliver(Index),
    Erase {
        user: usize,
        by: Token,
        /// How far its time is ahead, if it has one.
        skew_ms: Option<i64>,
    },
    Fetch {
        user: usize,
        devices: Option<Vec<u32>>,
        kinds: Vec<PreKeyKind>,
        /// 0 and 1 have names. 2 has the current access key, and 3 the key with the number 0. 4 is
        /// the backend, which fetches for caller 0 as 5, and for a device of that caller as 6.
        caller: u8,
        idempotency_key: u8,
        require: bool,
    },
    /// A retry of an earlier command. If it `varies`, a fetch gets the other form or the current
    /// access key.
    Again {
        back: usize,
        varies: bool,
    },
    Retry(Fetch),
}

/// A device, with the position of its user in [`USERS`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    pub(super) user: usize,
    pub(super) device: u32,
}

#[derive(Clone, Debug)]
pub(super) enum Write {
    Publish(Publish),
    Remove,
    PutList(ListOf),
    PutAccessKey(u8),
}

#[derive(Clone, Debug)]
pub(super) struct Publish {
    pub(super) mode: PublishMode,
    pub(super) holder: Holder,
    pub(super) registration_id: Option<u32>,
    /// The signed prekey, and its KEM prekey in Oncekey's format.
    pub(super) signed_prekey: Option<(Key, Key)>,
    /// One for each of the two kinds that a format can have.
    pub(super) pools: Vec<Option<Pool>>,
    pub(super) names_epoch: bool,
    pub(super) has_authentication_key: bool,
    pub(super) list: Option<ListOf>,
    pub(super) unless_removed: bool,
}

/// Whose identity key and authentication key a publish has.
#[derive(Clone, Copy, Debug)]
pub(super) enum Holder {
    /// Those of the registered device, or else the usual ones.
    Stored,
    /// The same each time, so that a device that comes back is still listed.
    Usual,
    OtherAuthenticationKey,
    OtherIdentityKey,
    OtherKeys,
    /// The usual ones of the name's first owner, who may have been erased.
    FirstOwner,
}

#[derive(Clone, Debug)]
pub(super) struct Pool {
    pub(super) replace: bool,
    pub(super) rationed: bool,
    pub(super) keys: Vec<Key>,
    pub(super) last_resort: Option<Key>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Key {
    pub(super) id: u32,
    /// How many keys the user has made after this one; `None` for a new key.
    pub(super) back: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) signer: Signs,
    pub(super) token: Token,
    /// Whether it signs if the user's devices have not decided that.
    pub(super) signs_first: bool,
    /// Whether it signs although the user's devices do not, and the other way round.
    pub(super) is_contrary: bool,
}

/// Who signs a request, if anybody does.
#[derive(Clone, Copy, Debug)]
pub(super) enum Signs {
    /// The device that the command is about, or the new one if there is none.
    Itself,
    /// The key in the publish, even if another one is registered.
    NewKey,
    Device(u32),
    /// A key that is not registered.
    UnknownKey,
}

#[derive(Clone, Debug)]
pub(super) struct ListOf {
    pub(super) list: List,
    /// A bit for each device, which is set if the list has it.
    pub(super) members: u8,
}

#[derive(Clone, Debug)]
pub(super) enum List {
    Next,
    WrongSeq,
    WrongHash,
    OtherAccount,
    OtherSignature,
}

/// Most histories begin with users who have two devices and an access key, and a device list if
/// they sign. Few would get there by chance, and most rights concern only such users. In some,
/// a device then changes its key, so that its id can be reclaimed.
///
/// Few histories are long enough to take a whole chunk of keys from one pool. So the devices have
/// usually handed out most of their first chunk already.
pub(super) fn start() -> impl Strategy<Value = Option<Step>> {
    let users =
        vec((weighted(0.6), weighted(0.3), prop_oneof![1 => Just(0), 3 => 5..=7u8]), USERS.len());
    let step = (users, select(vec![1, 2, 3, 3])).prop_map(|(users, members)| {
        let acts =
            users.into_iter().enumerate().flat_map(|(user, (signs_first, leaves_list, taken))| {
                let token = Token::Operator;
                let by = Sender { signer: Signs::Itself, token, signs_first, is_contrary: false };
                let mut skew_ms = 0;
                let mut write = |device, write| {
                    skew_ms += 1;
                    Act::Write {
                        owner: Owner { user, device },
                        write,
                        by,
                        skew_ms,
                        is_delayed: false,
                    }
                };

                let mut acts = Vec::new();
                if taken > 0 {
                    acts.extend(
                        [1, 2].map(|device| write(device, Write::Publish(taken_publish(taken)))),
                    );
                    acts.extend((0..taken).map(|number| first_fetch(user, number)));
                }
                acts.extend([
                    write(1, Write::Publish(first_publish(Holder::Usual))),
                    write(2, Write::Publish(first_publish(Holder::Usual))),
                    write(1, Write::PutAccessKey(0)),
                    write(1, Write::PutList(ListOf { list: List::Next, members })),
                ]);
                if signs_first && leaves_list {
                    acts.push(write(
                        2,
                        Write::Publish(first_publish(Holder::OtherAuthenticationKey)),
                    ));
                }
                acts
            });
        Step::Batch { clock_ms: 0, policy: 0, acts: acts.collect() }
    });
    option::weighted(0.7, step)
}

/// Uploads so many keys to the first pool, which is that of X25519 in most formats.
fn taken_publish(count: u8) -> Publish {
    let keys = (0..count).map(|number| Key { id: 10 + u32::from(number), back: None }).collect();
    let pool = Pool { replace: false, rationed: false, keys, last_resort: None };
    Publish { pools: vec![Some(pool), None], ..first_publish(Holder::Usual) }
}

/// Its idempotency key is one that no later act draws.
fn first_fetch(user: usize, number: u8) -> Act {
    let idempotency_key = 100 + 10 * user as u8 + number;
    Act::Fetch {
        user,
        devices: None,
        kinds: KINDS.to_vec(),
        caller: 0,
        idempotency_key,
        require: false,
    }
}

fn first_publish(holder: Holder) -> Publish {
    let key = |id| Key { id, back: None };
    let pool =
        Pool { replace: false, rationed: true, keys: (1..5).map(key).collect(), last_resort: None };
    Publish {
        mode: PublishMode::Register,
        holder,
        registration_id: None,
        signed_prekey: Some((key(1), key(1))),
        pools: vec![Some(pool); 2],
        names_epoch: false,
        has_authentication_key: true,
        list: None,
        unless_removed: false,
    }
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let clock = prop_oneof![12 => -400i64..1500, 1 => 1500i64..60_000, 1 => Just(-100_000i64)];
    let batch = (clock, 0..policies().len(), vec(act(), 0..6))
        .prop_map(|(clock_ms, policy, acts)| Step::Batch { clock_ms, policy, acts });
    prop_oneof![
        26 => batch, 2 => Just(Step::Snapshot), 2 => Just(Step::Backup),
        1 => Just(Step::Restore(Vec::new())), 1 => Just(Step::Crash),
        3 => (1..5usize).prop_map(|parts| Step::Sweep { parts }),
        2 => (0..12usize).prop_map(|back| Step::Late { back }),
    ]
}

pub(super) fn step_with_splits() -> impl Strategy<Value = Step> {
    let part_bytes = prop_oneof![1 => Just(1), 3 => 500..4000usize, 2 => Just(PART_BYTES)];
    let split = (0..USERS.len(), 1..8usize, 1..3usize, part_bytes).prop_map(
        |(user, steps, users, part_bytes)| Step::Split { user, steps, users, part_bytes },
    );
    prop_oneof![
        44 => step(), 12 => split, 1 => vec(0..USERS.len(), 1..3).prop_map(Step::Restore),
    ]
}

fn act() -> impl Strategy<Value = Act> {
    let owner = (0..USERS.len(), 1..=DEVICES).prop_map(|(user, device)| Owner { user, device });
    let write = prop_oneof![
        12 => publish().prop_map(Write::Publish), 2 => Just(Write::Remove),
        3 => list().prop_map(Write::PutList), 2 => (0u8..3).prop_map(Write::PutAccessKey),
    ];
    // Writes in one batch often have the same time.
    let skew_ms = prop_oneof![Just(0), -3000..3000i64];
    let write = (owner, write, sender(), skew_ms, weighted(0.15)).prop_map(
        |(owner, write, by, skew_ms, is_delayed)| Act::Write {
            owner,
            write,
            by,
            skew_ms,
            is_delayed,
        },
    );

    let kinds = prop_oneof![1 => Just(KINDS.to_vec()), 2 => subsequence(KINDS.to_vec(), 0..=3)];
    let devices = option::weighted(0.3, vec(1..=DEVICES, 0..3));
    let caller = prop_oneof![6 => 0u8..2, 3 => Just(2), 3 => 3u8..7];
    let fetch = (0..USERS.len(), devices, kinds, caller, 0u8..12, weighted(0.3)).prop_map(
        |(user, devices, kinds, caller, idempotency_key, require)| Act::Fetch {
            user,
            devices,
            kinds,
            caller,
            idempotency_key,
            require,
        },
    );

    let erasure = (0..USERS.len(), select(vec![Token::Operator, Token::Backend]));
    prop_oneof![
        28 => write, 14 => fetch, 3 => any::<Index>().prop_map(Act::Deliver),
        1 => (erasure, option::of(-20_000..2_000i64))
            .prop_map(|((user, by), skew_ms)| Act::Erase { user, by, skew_ms }),
        7 => (0usize..16, weighted(0.3)).prop_map(|(back, varies)| Act::Again { back, varies }),
    ]
}

fn publish() -> impl Strategy<Value = Publish> {
    let key = |known| {
        (0..10u32, option::weighted(known, 0..25u32)).prop_map(|(id, back)| Key { id, back })
    };
    let pool =
        (weighted(0.25), weighted(0.7), vec(key(0.35), 0..6), option::weighted(0.3, key(0.15)))
            .prop_map(|(replace, rationed, keys, last_resort)| Pool {
                replace,
                rationed,
                keys,
                last_resort,
            });
    let prekeys =
        (option::weighted(0.7, (key(0.15), key(0.05))), vec(option::weighted(0.7, pool), 2));

    let mode = prop_oneof![
        2 => Just(PublishMode::Update), 5 => Just(PublishMode::Register),
        3 => Just(PublishMode::ReplaceIdentity), 1 => Just(PublishMode::Import { digest: [0; 32] }),
    ];
    let holder = prop_oneof![
        8 => Just(Holder::Stored), 3 => Just(Holder::Usual), 2 => Just(Holder::OtherAuthenticationKey),
        1 => Just(Holder::OtherIdentityKey), 1 => Just(Holder::OtherKeys),
        1 => Just(Holder::FirstOwner),
    ];
    let installation = (mode, holder, option::weighted(0.2, 1..3u32), weighted(0.3));
    let signed = (weighted(0.9), option::weighted(0.2, list()), weighted(0.2));

    (installation, prekeys, signed).prop_map(|(installation, (signed_prekey, pools), signed)| {
        let (mode, holder, registration_id, names_epoch) = installation;
        let (has_authentication_key, list, unless_removed) = signed;
        Publish {
            mode,
            holder,
            registration_id,
            signed_prekey,
            pools,
            names_epoch,
            has_authentication_key,
            list,
            unless_removed,
        }
    })
}

fn list() -> impl Strategy<Value = ListOf> {
    let list = prop_oneof![
        5 => Just(List::Next), 1 => Just(List::WrongSeq), 1 => Just(List::WrongHash),
        3 => Just(List::OtherAccount), 1 => Just(List::OtherSignature),
    ];
    (list, any::<u8>()).prop_map(|(list, members)| ListOf { list, members })
}

fn sender() -> impl Strategy<Value = Sender> {
    let signer = prop_oneof![
        8 => Just(Signs::Itself), 5 => Just(Signs::NewKey),
        4 => (1..=DEVICES).prop_map(Signs::Device), 1 => Just(Signs::UnknownKey),
    ];
    let token = prop_oneof![
        3 => Just(Token::User), 4 => Just(Token::AccountKeyReset), 3 => Just(Token::Operator),
        3 => Just(Token::Missing), 1 => Just(Token::Backend),
        2 => (1..=DEVICES).prop_map(|id| Token::Device(device_id(id))),
    ];
    (signer, token, weighted(0.6), weighted(0.1)).prop_map(
        |(signer, token, signs_first, is_contrary)| Sender {
            signer,
            token,
            signs_first,
            is_contrary,
        },
    )
}
