//! Whatever can be encoded can be decoded, at the largest sizes that the state machine accepts.

use std::collections::BTreeSet;

use oncekey_tlog::vrf;
use oncekey_types::{
    AccessKeyHash, AnyDeviceId, ByteString, CallerId, DeviceId, HashRange, HashedAccessKey,
    IdempotencyKey, LogIndex, OneTimePreKeyId, PreKeyKind, TimestampMs, UnixSeconds, UserId,
    key::{KemPreKey, OneTimePreKey, SignedPreKey},
    limits::*,
};

use super::shard::*;
use crate::{
    BundleMode, Kind, apply_next,
    codec::{self, entry},
    command::Release,
    command::*,
    outcome::*,
    query::{self, Listing, Query, QueryResult, TlogQuery},
    snapshot::{Content, Reader, Writer},
    split::{self, Export, PART_BYTES},
    state::MemoryState,
};

const DEVICES: u32 = DEVICES_PER_USER_MAX as u32;

/// Makes the largest commands, and passes them to a shard as a log would.
struct Largest {
    shard: Shard,
    /// Makes each key and id a new one.
    counter: u32,
}

fn longest_user() -> UserId {
    UserId::new("u".repeat(USER_ID_MAX_BYTES)).unwrap()
}

/// The devices of this user do not sign, and have all kinds of keys.
fn token_user() -> UserId {
    UserId::new("t".repeat(USER_ID_MAX_BYTES)).unwrap()
}

fn longest_name(device: u32) -> AnyDeviceId {
    format!("{device:0>DEVICE_NAME_MAX_BYTES$}").parse().unwrap()
}

fn kinds() -> Vec<PreKeyKind> {
    let key_packages = (1..).map(PreKeyKind::KeyPackage);
    let kinds = [PreKeyKind::X25519, PreKeyKind::MlKem1024].into_iter().chain(key_packages);
    kinds.take(PREKEY_KINDS_MAX).collect()
}

impl Largest {
    /// Applies `commands` as one entry, after encoding and decoding it.
    fn apply(&mut self, commands: Vec<Command>, mode: BundleMode<'_>) -> Vec<Outcome> {
        let Shard { time, policy, version, .. } = self.shard;
        let time = TimestampMs(time);
        let (batch, bytes) =
            entry::Commands::new(commands).unwrap().encode(time, time, policy, version);
        assert!(entry::decode(&bytes).unwrap() == batch);
        self.apply_batch(&batch, mode)
    }

    fn apply_batch(&mut self, batch: &Batch, mode: BundleMode<'_>) -> Vec<Outcome> {
        let Shard { state, idempotency_index, index, .. } = &mut self.shard;
        *index += 1;
        let applied = apply_next(state, LogIndex(*index), batch, idempotency_index, mode).unwrap();
        state.commit(applied.changes);
        for outcome in &applied.outcomes {
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
            assert!(codec::size(outcome) <= MESSAGE_MAX_BYTES / 2);
        }
        applied.outcomes
    }

    fn apply_one(&mut self, command: Command) -> Outcome {
        self.apply(vec![command], BundleMode::Build).remove(0)
    }

    fn next(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn key(&mut self) -> ByteString {
        self.next().to_be_bytes().repeat(PUBLIC_KEY_MAX_BYTES / 4).into()
    }

    fn prekey(&mut self, kind: PreKeyKind) -> OneTimePreKey {
        let mut key = self.key();
        if kind.is_key_package() {
            // This is the length of the init key.
            key.0[8] = 32;
            let suites = DEVICES_PER_USER_MAX * (PREKEY_KINDS_MAX - 2);
            key.0.truncate(KEY_PACKAGES_PER_FETCH_MAX_BYTES / suites);
        }
        OneTimePreKey { id: OneTimePreKeyId(self.next()), key, signature: self.key() }
    }

    fn signed_prekey(&mut self) -> SignedPreKey {
        let kem = Some(KemPreKey { key: self.key(), signature: self.key() });
        let sample = SignedPreKey::sample(self.next());
        SignedPreKey { key: self.key(), signature: self.key(), kem, ..sample }
    }

    fn register(&mut self, device: u32, keys: usize) -> PublishKeys {
        let mut publish = PublishKeys { user: longest_user(), ..registration(device, &[]) };
        publish.identity_key.key = self.key();
        publish.signed_prekey = Some(self.signed_prekey());
        publish.pools[0].one_time_prekeys =
            (0..keys).map(|_| self.prekey(PreKeyKind::X25519)).collect();

        let authentication = AuthenticationKey { key: self.key(), signature: self.key() };
        publish.signed.as_mut().unwrap().authentication = Some(authentication);
        publish
    }

    fn list(&mut self, seq: u8, devices: &[PublishKeys]) -> DeviceList {
        let mut list = device_list(seq, &[]);
        list.signed.account_key = vec![1; PUBLIC_KEY_MAX_BYTES].into();
        list.signed.signature = self.key();
        list.signed.list = vec![seq; DEVICE_LIST_MAX_BYTES].into();
        list.devices = devices.iter().map(as_listed).collect();
        list
    }

    fn fetch(&mut self) -> Command {
        let number = self.next();
        Command::Fetch(Fetch {
            user: token_user(),
            devices: Devices::Exactly((1..=DEVICES).map(longest_name).collect()),
            kinds: kinds(),
            caller: Caller::Identified(
                CallerId::new(format!("{number:0>CALLER_ID_MAX_BYTES$}")).unwrap(),
            ),
            idempotency_key: IdempotencyKey::new("r".repeat(IDEMPOTENCY_KEY_MAX_BYTES)).unwrap(),
            require_one_time_prekey: false,
            is_one_of_many: false,
        })
    }

    fn answer(&self, query: &Query) -> QueryResult {
        let answer = query::answer(&self.shard.state, query).unwrap();
        assert!(codec::size(&answer) <= MESSAGE_MAX_BYTES / 2, "{query:?}");
        answer
    }

    /// A user with all devices, each with all kinds of keys. Device 1 fills its pools.
    fn publish(&mut self) {
        for device in 1..=DEVICES {
            let mut command = publish(device, Vec::new());
            command.user = token_user();
            command.device = longest_name(device);
            command.identity_key.key = vec![1; IDENTITY_KEY_MAX_BYTES].into();
            command.signed_prekey = Some(self.signed_prekey());
            for kind in kinds() {
                let small_keys = if device == 1 { POOL_MAX - 2 } else { 0 };
                let mut upload = pool(kind, (0..small_keys).map(|_| u32::MAX - self.next()));
                upload.one_time_prekeys.splice(..0, [self.prekey(kind), self.prekey(kind)]);
                upload.last_resort =
                    Some(LastResort { prekey: self.prekey(kind), ..last_resort(kind, 0) });
                command.pools = vec![upload];
                self.apply_one(command.clone().into());
            }
        }
        let largest = self.shard.state.records().map(|(_, value)| value.len()).max().unwrap();
        assert!(largest < (ENTRY_MAX_BYTES - PART_BYTES).min(RESTORE_PUT_MAX_BYTES));
    }

    /// A user with all devices, which sign. Device 1 sends the largest commands.
    fn register_all(&mut self) {
        let keys = |device| if device == 1 { UPLOAD_MAX } else { 1 };
        let mut devices: Vec<_> =
            (1..=DEVICES).map(|device| self.register(device, keys(device))).collect();
        let list = self.list(1, &devices);
        devices[0].signed.as_mut().unwrap().device_list = Some(list);
        for publish in &devices {
            self.apply_one(publish.clone().into());
        }

        let Command::PutDeviceList(sample) = put(self.list(2, &devices)) else { unreachable!() };
        self.apply_one(Command::PutDeviceList(PutDeviceList { user: longest_user(), ..sample }));

        let key = HashedAccessKey { time: TimestampMs(u64::MAX), hash: AccessKeyHash([1; 32]) };
        let by = Credentials::OPERATOR;
        let put = PutAccessKey { user: longest_user(), device: DeviceId(1).into(), key, by };
        self.apply_one(Command::PutAccessKey(put));
    }

    /// Another user has had more devices than are remembered.
    fn come_and_go(&mut self) {
        for device in 1..=2 * REMOVED_DEVICES_MAX as u32 + 1 {
            let name = longest_name(device);
            self.apply_one(PublishKeys { device: name, ..publish(device, Vec::new()) }.into());
            let removal = removal(device, Credentials::OPERATOR);
            self.apply_one(RemoveDevice { device: name, ..removal }.into());
        }
        let is_former = |(key, _): &(&[u8], _)| Kind::of(key) == Some(Kind::FormerDevices);
        let (key, value) = self.shard.state.records().find(is_former).unwrap();
        assert!(key.len() + value.len() <= RESTORE_PUT_MAX_BYTES / 2, "a restore must take it");
    }

    /// Puts the largest step into the transparency log.
    fn log_lists(&mut self) {
        // The first user has changed its list, and left the first number empty.
        self.apply_one(Command::Tlog(TlogStep::Dequeue { end: 1 }));
        for number in 1..TLOG_BATCH_MAX {
            let user = UserId::new(format!("{number:0>USER_ID_MAX_BYTES$}")).unwrap();
            let mut publish = PublishKeys::sample(user, DeviceId(1), []);
            let list = self.list(1, std::slice::from_ref(&publish));
            publish.signed.as_mut().unwrap().device_list = Some(list);
            self.apply_one(publish.into());
        }
        let queue = self.answer(&Query::tlog(TlogQuery::Queue { limit: usize::MAX }));
        let QueryResult::TlogQueue(TlogQueued { lists, .. }) = queue else { panic!() };
        let key = vrf::SecretKey::from_seed(&[1; 64]);
        let lists: Vec<_> =
            lists.into_iter().map(|(user, list)| TlogList::new(&key, &user, list)).collect();
        assert_eq!(lists.len(), TLOG_BATCH_MAX);
        let vrf_key = *key.public().as_bytes();
        self.apply_one(Command::Tlog(TlogStep::Sequence { vrf_key, step: 0, lists }));
    }

    /// Moves all users to another shard, in parts of the full size. Returns the kinds of records
    /// that it had meanwhile.
    fn hand_over(&mut self) -> BTreeSet<Kind> {
        self.apply_one(Command::Release(Release { adopted: 0, to: HashRange::ALL.end - 1 }));
        let mut target = Self { shard: Shard::new(), counter: 1 };
        target.shard.state.commit(split::new_target(HashRange::ALL));
        let source = &self.shard.state;
        let mut kinds = BTreeSet::new();
        let mut export = Export::of(source, LogIndex(1), PART_BYTES).unwrap().unwrap();
        while let Some(part) = export.next_part(source).unwrap() {
            let has_retries = !part.retries.is_empty();
            target.apply_one(Command::Ingest(Box::new(part)));
            if has_retries || kinds.is_empty() {
                kinds.extend(target.check_records());
            }
        }
        kinds
    }

    /// Checks the length of each record, and copies them through a snapshot. Returns their kinds.
    fn check_records(&self) -> BTreeSet<Kind> {
        let state = &self.shard.state;
        assert!(state.records().all(|(_, value)| value.len() <= RECORD_MAX_BYTES));
        let mut writer = Writer::snapshot(state, crate::Checksum::of(state).unwrap()).unwrap();
        let mut reader = Reader::of(Content::Snapshot);
        let mut copy = Vec::new();
        while let Some(chunk) = writer.next_chunk(state).unwrap() {
            copy.extend(reader.push(&chunk).unwrap());
        }
        reader.finish().unwrap();
        assert!(copy.into_iter().collect::<MemoryState>() == *state);
        state.records().filter_map(|(key, _)| Kind::of(key)).collect()
    }
}

#[test]
#[ignore = "slow"]
fn the_largest_commands_outcomes_and_records_fit_their_formats() {
    let mut largest = Largest { shard: Shard::new(), counter: 1 };
    largest.shard.policy.per_caller = Policy::default().per_caller;
    largest.register_all();
    largest.publish();
    for _ in 0..2 {
        let fetch = largest.fetch();
        largest.apply_one(fetch);
    }
    // No entry has room for all of these, but a split puts them into one idempotency record.
    let commands = (0..BATCH_COMMANDS_MAX).map(|_| largest.fetch()).collect();
    let Shard { time, policy, version, .. } = largest.shard;
    let time = TimestampMs(time);
    let batch = Batch { time, wall: time, policy, version, commands };
    largest.apply_batch(&batch, BundleMode::SKIP);
    let now = UnixSeconds(0);
    for (user, device) in [(longest_user(), DeviceId(1).into()), (token_user(), longest_name(1))] {
        largest.answer(&Query::CountedUser { user: user.clone(), now });
        largest.answer(&Query::Peek { user: user.clone(), devices: None });
        largest.answer(&Query::Summary { user, device, now, list: Listing::IDS });
    }

    largest.come_and_go();
    let mut kinds = largest.check_records();
    largest.log_lists();
    largest.apply_one(erase("a"));
    kinds.extend(largest.check_records());
    let checkpoint = "c".repeat(ENTRY_MAX_BYTES - 1024);
    largest.apply_one(Command::Tlog(TlogStep::Publish { size: TLOG_BATCH_MAX as u64, checkpoint }));
    kinds.extend(largest.check_records());
    kinds.extend(largest.hand_over());
    assert_eq!(kinds, Kind::ALL.into(), "this test must make the largest record of every kind");
}
