//! The state machine: entries, records and snapshots.

use std::sync::LazyLock;

use oncekey_harness::backends::Protocol;
use oncekey_state_machine::{
    apply,
    codec::{self, entry},
    command::{
        Batch, BucketPolicy, Caller, Command, Credentials, Devices, Erase, Fetch, ListVersion,
        Policy, PutAccessKey, Release, RemoveDevice, Sweep, TlogList, TlogStep, Token,
    },
    fuzzing::record_again,
    query::{self, Listing, Query},
    snapshot::{self, Content},
    split::{self, Export},
    state::MemoryState,
};
use oncekey_types::{
    AccessKey, CallerId, DeviceId, HashRange, HashedAccessKey, IdempotencyKey, LogIndex,
    PreKeyKind, UserHash, UserId, limits,
};

use crate::{
    examples::{self, NOW, bob},
    target::{choose, chosen, comes_back, take},
};

const POLICY: Policy = Policy {
    retry_window_ms: 600_000,
    per_caller: BucketPolicy { capacity: 6, refill_ms: 600_000 },
    account_key_reset_wait_ms: 1000,
    device_expiry_ms: 86_400_000,
};

/// A shard in which Bob has a device with one-time prekeys, and Alice has fetched once.
static STATE: LazyLock<MemoryState> = LazyLock::new(|| after(MemoryState::default(), &batches()));

fn after(mut state: MemoryState, batches: &[Batch]) -> MemoryState {
    for (batch, index) in batches.iter().zip(1..) {
        let applied =
            apply(&state, LogIndex(index), batch).expect("a state in memory has no faults");
        state.commit(applied.changes);
    }
    state
}

fn new_target() -> MemoryState {
    let mut state = MemoryState::default();
    state.commit(split::new_target(HashRange::ALL));
    state
}

fn batch(commands: Vec<Command>) -> Batch {
    Batch { time: NOW, wall: NOW, policy: POLICY, version: Default::default(), commands }
}

fn fetch(key: &str) -> Command {
    fetch_by(Caller::Identified(CallerId::new("alice").expect("it is a name")), key)
}

fn fetch_by(caller: Caller, key: &str) -> Command {
    Command::Fetch(Fetch {
        user: bob(),
        devices: Devices::All,
        kinds: vec![PreKeyKind::X25519],
        caller,
        idempotency_key: IdempotencyKey::new(key).expect("it is a name"),
        is_one_of_many: false,
        require_one_time_prekey: false,
    })
}

fn batches() -> Vec<Batch> {
    let register = examples::check_publish(&bob(), DeviceId(1), &examples::register());
    let register = register.expect("it is genuine");
    let gone = RemoveDevice {
        user: bob(),
        device: DeviceId(2).into(),
        time: NOW,
        by: Credentials::OPERATOR,
    };
    let erase = Erase {
        user: UserId::new("carol").expect("it is a name"),
        idempotency_key: IdempotencyKey::new("erasure").expect("it is a name"),
        by: Token::Operator,
    };
    let hash = AccessKey::from_bytes([7; 16]).hash_for(&bob());
    let access_key = PutAccessKey {
        user: bob(),
        device: DeviceId(1).into(),
        key: HashedAccessKey { time: NOW, hash },
        by: Credentials::OPERATOR,
    };
    let publishes = Protocol::ALL.into_iter().zip(1..).map(|(protocol, device)| {
        let publish = examples::publish(protocol);
        examples::check_publish(&examples::dave(), DeviceId(device), &publish)
            .expect("it is genuine")
    });
    let removal = RemoveDevice {
        user: examples::dave(),
        device: DeviceId(1).into(),
        time: NOW,
        by: Credentials { signer: None, token: Token::Backend },
    };
    vec![
        batch(vec![register]),
        batch(publishes.collect()),
        batch(vec![Command::RemoveDevice(removal)]),
        batch(vec![fetch("first"), fetch("first")]),
        batch(vec![fetch("second"), Command::RemoveDevice(gone)]),
        batch(vec![Command::Erase(erase)]),
        batch(vec![Command::PutAccessKey(access_key), fetch_by(Caller::Anonymous(hash), "third")]),
    ]
}

fn release_bob() -> Command {
    Command::Release(Release { adopted: 0, to: u64::from(UserHash::of(&bob()).0) + 1 })
}

/// The parts in which Bob moves to another shard.
fn ingests() -> Vec<Command> {
    let source = after(STATE.clone(), &[batch(vec![release_bob()])]);
    let export = Export::of(&source, LogIndex(4), 500).expect("no faults");
    let mut export = export.expect("Bob is released");
    let parts = std::iter::from_fn(|| export.next_part(&source).expect("no faults"));
    parts.map(|part| Command::Ingest(part.into())).collect()
}

fn tlog_steps() -> Vec<Command> {
    let list = TlogList { label: [1; 32], version: ListVersion::default(), commitment: [2; 32] };
    let steps = [
        TlogStep::Sequence { vrf_key: [3; 32], step: 0, lists: vec![list] },
        TlogStep::Dequeue { end: 1 },
        TlogStep::Publish { size: 1, checkpoint: "a checkpoint".to_owned() },
    ];
    steps.map(Command::Tlog).into()
}

/// Applying takes any batch: it refuses, and never faults; and it does the same twice.
pub(crate) fn run_entry(data: &[u8]) {
    comes_back(data, |bytes| encode(entry::decode(bytes).ok()?));
    let Ok(batch) = entry::decode(data) else { return };
    assert!(batch.commands.len() <= limits::BATCH_COMMANDS_MAX);
    let index = LogIndex(10);
    let applied = apply(&*STATE, index, &batch).expect("a state in memory has no faults");
    assert_eq!(applied.outcomes.len(), batch.commands.len());
    for outcome in &applied.outcomes {
        assert!(codec::size(outcome) < limits::MESSAGE_MAX_BYTES);
    }
    let again = apply(&*STATE, index, &batch).expect("a state in memory has no faults");
    assert_eq!(applied, again, "applying is not deterministic");
    for (key, value) in &applied.changes.0 {
        if let Some(value) = value {
            assert_eq!(record_again(key, value).as_ref(), Some(value), "a record of a bad form");
        }
    }
    let mut state = STATE.clone();
    state.commit(applied.changes);
    let query = Query::Summary {
        user: bob(),
        device: DeviceId(1).into(),
        now: NOW.to_seconds(),
        list: Listing::IDS,
    };
    query::answer(&state, &query).expect("the state can be read");

    // A shard that owns everybody refuses every ingest. Other commands are left out, because a
    // target trusts its source that no record is missing.
    let mut ingests = batch;
    ingests.commands.retain(|command| matches!(command, Command::Ingest(_)));
    after(new_target(), &[ingests]);
}

pub(crate) fn entries() -> Vec<Vec<u8>> {
    let keys = STATE.records().map(|(key, _)| key.to_vec().into()).collect();
    let sweep = vec![Command::Sweep(Sweep { keys, completes: 1 })];
    let others = [vec![release_bob(), fetch("third")], ingests(), tlog_steps(), sweep].map(batch);
    batches().into_iter().chain(others).map(|batch| encode(batch).expect("it is small")).collect()
}

fn encode(Batch { time, wall, policy, version, commands }: Batch) -> Option<Vec<u8>> {
    Some(entry::Commands::new(commands).ok()?.encode(time, wall, policy, version).1)
}

pub(crate) fn run_record(data: &[u8]) {
    let Some((&length, rest)) = data.split_first() else { return };
    let Some((key, value)) = rest.split_at_checked(usize::from(length)) else { return };
    comes_back(value, |value| record_again(key, value));
}

pub(crate) fn records() -> Vec<Vec<u8>> {
    let mut unfinished = ingests();
    unfinished.pop();
    let target = after(new_target(), &[batch(unfinished)]);
    let logged = after(STATE.clone(), &[batch(tlog_steps())]);
    let records = [&*STATE, &target, &logged].into_iter().flat_map(MemoryState::records);
    let records = records.map(|(key, value)| {
        let length = u8::try_from(key.len()).expect("a key of short names is short");
        [&[length], key, value].concat()
    });
    records.collect()
}

/// What a stream may carry.
const CONTENTS: &[Content] = &[Content::Snapshot, Content::Backup];

/// A stream that is taken to its end is a snapshot of what it says, and the same state gives the
/// same stream.
pub(crate) fn run_snapshot(data: &[u8]) {
    let Some((content, mut rest)) = choose(CONTENTS, data) else { return };
    let mut reader = snapshot::Reader::of(content);
    let mut records = Vec::new();
    while let Some((length, behind)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_be_bytes(*length));
        let Some((chunk, behind)) = behind.split_at_checked(length) else { return };
        let Ok(more) = reader.push(chunk) else { return };
        records.extend(more);
        rest = behind;
    }
    let Ok(count) = reader.finish() else { return };
    take();
    assert_eq!(count, records.len() as u64);
    let state: MemoryState = records.into_iter().collect();
    assert_eq!(state.records().count() as u64, count, "a key came twice");
    let mut back = snapshot::Reader::of(content);
    for chunk in chunks(content, &state) {
        back.push(&chunk).expect("what was written is read");
    }
    assert_eq!(back.finish().ok(), Some(count));
}

fn chunks(content: Content, state: &MemoryState) -> Vec<Vec<u8>> {
    let checksum = oncekey_state_machine::Checksum::of(state).expect("no faults");
    let mut writer = match content {
        Content::Snapshot => snapshot::Writer::snapshot(state, checksum).expect("no faults"),
        Content::Backup => snapshot::Writer::backup(oncekey_types::HashRange::ALL, checksum),
    };
    std::iter::from_fn(|| writer.next_chunk(state).expect("no faults")).collect()
}

/// The backup of a small state.
pub(crate) fn backup_chunks() -> Vec<Vec<u8>> {
    chunks(Content::Backup, &STATE)
}

pub(crate) fn snapshots() -> Vec<Vec<u8>> {
    let stream = |(choice, content): (usize, &Content)| {
        let whole = chunks(*content, &STATE).iter().fold(Vec::new(), |mut bytes, chunk| {
            let length = u16::try_from(chunk.len()).expect("the state is small");
            bytes.extend(length.to_be_bytes());
            bytes.extend(chunk);
            bytes
        });
        chosen(choice, &whole)
    };
    CONTENTS.iter().enumerate().map(stream).collect()
}
