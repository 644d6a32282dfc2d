//! The steps of a random history, and how they are generated.

use proptest::bool::weighted;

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
    /// The leader that moves the users crashes.
    Crash,
    /// An earlier command of a split arrives again.
    Late {
        back: usize,
    },
}

/// A command, without the parts that depend on the state.
#[derive(Clone, Debug)]
pub(super) enum Act {
    Register {
        owner: (usize, u32),
        seq: u64,
        follows: After,
        keys: Keys,
        list: Option<List>,
        holder: Holder,
        by: Sender,
    },
    Replace {
        owner: (usize, u32),
        seq: Seqs,
        id_step: u32,
    },
    Add {
        owner: (usize, u32),
        seq: Seqs,
        kind: usize,
        keys: Keys,
        replace: bool,
    },
    Remove {
        owner: (usize, u32),
        by: Sender,
    },
    Erase {
        user: usize,
    },
    PutList {
        user: usize,
        list: List,
        /// A bit for each device, which is set if the list has it.
        members: u8,
        by: Sender,
    },
    PutAccessKey {
        owner: (usize, u32),
        /// How far its version is above the stored one.
        ahead: i64,
        key: u8,
    },
    Fetch {
        user: usize,
        devices: Option<Vec<u32>>,
        kinds: Vec<PreKeyKind>,
        /// 0 and 1 have names. 2 has the current access key, and 3 the key with the number 0.
        caller: u8,
        idempotency_key: u8,
        require: bool,
    },
    /// A retry of an earlier command; with `retag`, a device's write gets a new tag, and a fetch
    /// the other form or the current access key.
    Again {
        back: usize,
        retag: bool,
    },
    Retry(Fetch),
}

/// Ids of an upload: the distance of the first one from the last id, then that of each next one.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    pub(super) first: i8,
    pub(super) steps: Vec<u8>,
    /// Whether the counter first goes half way round.
    pub(super) jumps: bool,
    /// Whether ids that the device has made before get other public keys.
    pub(super) are_new: bool,
    /// Whether the last one has the public key of the first.
    pub(super) reused: bool,
}

/// The registration that a new one names as current.
#[derive(Clone, Debug)]
pub(super) enum After {
    Current,
    None,
    First,
}

#[derive(Clone, Debug)]
pub(super) enum Seqs {
    Next,
    Skip,
    Same,
    Lower,
}

#[derive(Clone, Debug)]
pub(super) enum List {
    Next,
    WrongSeq,
    WrongHash,
    OtherAccount,
    OtherSignature,
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let clock = prop_oneof![12 => -400i64..1500, 1 => 1500i64..60_000, 1 => Just(-100_000i64)];
    let batch = (clock, 0..policies().len(), vec(act(), 0..5))
        .prop_map(|(clock_ms, policy, acts)| Step::Batch { clock_ms, policy, acts });
    prop_oneof![
        24 => batch, 2 => Just(Step::Snapshot), 2 => Just(Step::Backup), 1 => Just(Step::Restore(Vec::new())),
    ]
}

pub(super) fn step_with_splits() -> impl Strategy<Value = Step> {
    let part_bytes = prop_oneof![1 => Just(1), 3 => 500..4000usize, 2 => Just(PART_BYTES)];
    let split = (0..USERS.len(), 1..8usize, 1..3usize, part_bytes).prop_map(
        |(user, steps, users, part_bytes)| Step::Split { user, steps, users, part_bytes },
    );
    prop_oneof![
        40 => step(), 12 => split, 2 => Just(Step::Crash),
        3 => (0..12usize).prop_map(|back| Step::Late { back }),
        1 => vec(0..USERS.len(), 1..3).prop_map(Step::Restore),
    ]
}

pub(super) fn act() -> impl Strategy<Value = Act> {
    let owner = || (0..USERS.len(), 1..=DEVICES);
    let seqs = || {
        prop_oneof![
            8 => Just(Seqs::Next), 1 => Just(Seqs::Skip), 1 => Just(Seqs::Same),
            1 => Just(Seqs::Lower),
        ]
    };
    let follows =
        || prop_oneof![8 => Just(After::Current), 1 => Just(After::None), 1 => Just(After::First)];
    let list = || {
        prop_oneof![
            4 => Just(List::Next), 1 => Just(List::WrongSeq), 1 => Just(List::WrongHash),
            3 => Just(List::OtherAccount), 1 => Just(List::OtherSignature),
        ]
    };
    let first = || prop_oneof![8 => 1i8..4, 1 => -4i8..1];
    let keys = |least| {
        let steps = vec(prop_oneof![12 => 1u8..3, 1 => Just(0)], least..9);
        (first(), steps, weighted(0.2), weighted(0.3), weighted(0.05)).prop_map(
            |(first, steps, jumps, are_new, reused)| Keys { first, steps, jumps, are_new, reused },
        )
    };
    let kinds = prop_oneof![
        6 => Just(KINDS[..1].to_vec()), 3 => Just(KINDS.to_vec()), 1 => Just(Vec::new()),
    ];
    prop_oneof![
        6 => (owner(), 1u64..4, follows(), keys(0), option::weighted(0.3, list()), holder(), sender())
            .prop_map(|(owner, seq, follows, keys, list, holder, by)| {
                Act::Register { owner, seq, follows, keys, list, holder, by }
            }),
        2 => (owner(), seqs(), prop_oneof![4 => 1u32..3, 1 => Just(0)])
            .prop_map(|(owner, seq, id_step)| Act::Replace { owner, seq, id_step }),
        8 => (owner(), seqs(), 0..KINDS.len(), keys(0), weighted(0.25)).prop_map(
            |(owner, seq, kind, keys, replace)| {
                Act::Add { owner, seq, kind, keys, replace }
            },
        ),
        2 => (owner(), sender()).prop_map(|(owner, by)| Act::Remove { owner, by }),
        1 => (0..USERS.len()).prop_map(|user| Act::Erase { user }),
        3 => (0..USERS.len(), list(), any::<u8>(), sender())
            .prop_map(|(user, list, members, by)| Act::PutList { user, list, members, by }),
        2 => (owner(), prop_oneof![6 => 1i64..3, 2 => -1i64..1, 1 => Just(1 << 16 | 1)], 0u8..3)
            .prop_map(|(owner, ahead, key)| Act::PutAccessKey { owner, ahead, key }),
        12 => (
            0..USERS.len(),
            option::weighted(0.3, vec(1..=DEVICES, 0..3)),
            kinds,
            prop_oneof![6 => 0u8..2, 3 => Just(2), 1 => Just(3)],
            0u8..12,
            weighted(0.2),
        )
            .prop_map(|(user, devices, kinds, caller, idempotency_key, require)| {
                Act::Fetch { user, devices, kinds, caller, idempotency_key, require }
            }),
        4 => (0usize..12, weighted(0.3))
            .prop_map(|(back, retag)| Act::Again { back, retag }),
    ]
}
