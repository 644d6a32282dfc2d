//! Verifies a backup.

use std::{collections::BTreeMap, slice};

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use oncekey_state_machine::{snapshot, state::Record};
use oncekey_x3dh::keys::OperatorPublic;
use sha2::{Digest as _, Sha256};

use crate::backup::{
    frames::{Frames, LENGTH_BYTES, StreamError, Summary, split_frame},
    location::{ByteStream, Location},
    manifest::{BackupFile, Manifest, ManifestError},
};

#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("the file {0} cannot be read")]
    Read(String, #[source] object_store::Error),
    #[error("the file {0} is damaged")]
    Stream(String, #[source] StreamError),
    #[error("the file {0} does not belong to this backup")]
    FileMismatch(String),
    #[error("the file {0} has changed since it was verified")]
    Changed(String),
}

impl VerifyError {
    /// Whether the backup itself is bad, and not just out of reach.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Read(_, error) | Self::Manifest(ManifestError::Store(error)) => {
                matches!(error, object_store::Error::NotFound { .. })
            }
            Self::Manifest(_) | Self::Stream(..) | Self::FileMismatch(_) | Self::Changed(_) => true,
        }
    }
}

/// A backup that [`verify`] has accepted.
///
/// A restore reads the files a second time, and anyone who can write to the location could have
/// replaced them by then. The manifest signs only the digest of each whole file, so we would notice
/// only at the end of the file, when the forged chunks are already in the cluster. So we remember
/// the digest of every chunk, and check each chunk before it is sent.
#[derive(Debug)]
pub struct VerifiedBackup {
    pub manifest: Manifest,
    location: Location,
    /// The SHA-256 of each frame, by the name of its file.
    digests: BTreeMap<String, Vec<[u8; 32]>>,
}

impl VerifiedBackup {
    /// Reads `file` again.
    pub(crate) async fn read_again<'a>(
        &'a self,
        file: &'a BackupFile,
    ) -> Result<Chunks<'a>, VerifyError> {
        let bytes =
            self.location.read(&file.name).await.map_err(|error| unreadable(file, error))?;
        let digests = self.digests.get(&file.name).map_or(&[][..], Vec::as_slice).iter();
        Ok(Chunks { location: &self.location, file, bytes, buffer: BytesMut::new(), digests })
    }
}

/// The chunks of a file that has been verified.
pub(crate) struct Chunks<'a> {
    location: &'a Location,
    file: &'a BackupFile,
    bytes: ByteStream,
    buffer: BytesMut,
    digests: slice::Iter<'a, [u8; 32]>,
}

impl Chunks<'_> {
    /// Returns the next chunk, or fails if that has changed since it was verified.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, VerifyError> {
        let Some(digest) = self.digests.next() else { return Ok(None) };
        let changed = || VerifyError::Changed(self.file.name.clone());
        loop {
            if let Some(frame) = split_frame(&mut self.buffer).map_err(|_| changed())? {
                let is_same = digest_of(&frame) == *digest;
                return is_same.then(|| Some(frame.slice(LENGTH_BYTES..))).ok_or_else(changed);
            }

            let bytes =
                self.bytes.try_next().await.map_err(|error| unreadable(self.file, error))?;
            let bytes = bytes.ok_or_else(changed)?;
            self.location.count_transferred(bytes.len());
            self.buffer.extend_from_slice(&bytes);
        }
    }

    pub(crate) async fn next_records(&mut self) -> Result<Option<Vec<Record>>, VerifyError> {
        let records = self.next().await?.map(|chunk| snapshot::records_of(&chunk)).transpose();
        records.map_err(|error| VerifyError::Stream(self.file.name.clone(), error.into()))
    }
}

fn digest_of(frame: &[u8]) -> [u8; 32] {
    Sha256::digest(frame).into()
}

fn unreadable(file: &BackupFile, error: object_store::Error) -> VerifyError {
    VerifyError::Read(file.name.clone(), error)
}

/// Reads and checks the whole backup at `location`, which `operator` must have signed. It calls
/// `each` with every record, which may be forged unless this function succeeds.
///
/// # Errors
///
/// [`VerifyError::Manifest`] if the manifest is missing, damaged, unsupported or not signed by
/// `operator`. The other variants name the first file that is unreadable or does not match the
/// manifest.
pub async fn verify(
    location: &Location,
    operator: &OperatorPublic,
    mut each: impl FnMut(&Record),
) -> Result<VerifiedBackup, VerifyError> {
    let manifest = location.read_manifest(operator).await?;

    let mut digests = BTreeMap::new();
    for file in &manifest.files {
        digests.insert(file.name.clone(), verify_file(location, file, &mut each).await?);
    }
    Ok(VerifiedBackup { manifest, location: location.clone(), digests })
}

/// Returns the digests of the file's frames.
async fn verify_file(
    location: &Location,
    file: &BackupFile,
    mut each: impl FnMut(&Record),
) -> Result<Vec<[u8; 32]>, VerifyError> {
    let damaged = |source| VerifyError::Stream(file.name.clone(), source);

    let mut bytes = location.read(&file.name).await.map_err(|error| unreadable(file, error))?;
    let mut frames = Frames::new(file.hashes);
    let mut digests = Vec::new();
    while let Some(bytes) = bytes.try_next().await.map_err(|error| unreadable(file, error))? {
        location.count_transferred(bytes.len());
        frames.push(&bytes);
        while let Some((frame, records)) = frames.next().map_err(damaged)? {
            digests.push(digest_of(&frame));
            records.iter().for_each(&mut each);
        }
    }

    let Summary { sha256, bytes, totals } = frames.finish().map_err(damaged)?;
    if sha256 != file.sha256 || bytes != file.bytes || totals != file.totals {
        return Err(VerifyError::FileMismatch(file.name.clone()));
    }
    Ok(digests)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use object_store::{ObjectStore, ObjectStoreExt as _, memory::InMemory, path::Path};
    use oncekey_state_machine::{
        BackupTotals, Kind, apply,
        command::{Batch, Command, Policy, PublishKeys},
        hash_in,
        snapshot::Writer,
        state::MemoryState,
    };
    use oncekey_types::{DeviceId, HashRange, LogIndex, TimestampMs};
    use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::backup::manifest::tests::{manifest, operator};

    /// Gives `publish` keys that cannot be compressed, of their real length.
    fn randomize(publish: &mut PublishKeys, rng: &mut StdRng) {
        let signed = publish.signed_prekey.as_mut().unwrap();
        let authentication = publish.signed.as_mut().unwrap().authentication.as_mut().unwrap();
        let kem =
            signed.kem.iter_mut().flat_map(|kem| [(&mut kem.key, 1568), (&mut kem.signature, 64)]);
        let keys = [
            (&mut publish.identity_key.key, 32),
            (&mut authentication.key, 32),
            (&mut authentication.signature, 64),
            (&mut signed.key, 32),
            (&mut signed.signature, 64),
        ];
        for (key, length) in kem.chain(keys) {
            key.0.resize(length, 0);
            rng.fill_bytes(&mut key.0);
        }
    }

    /// A state with `users` users, each with one device and two one-time prekeys.
    fn state(users: u64, mut edit: impl FnMut(&mut PublishKeys)) -> MemoryState {
        let mut state = MemoryState::default();
        for number in 1..=users {
            let user = format!("user-{number}").parse().unwrap();
            let mut publish = PublishKeys::sample(user, DeviceId(1), [1, 2]);
            edit(&mut publish);
            let publish = Command::PublishKeys(publish.into());
            let time = TimestampMs(number);
            let batch = Batch {
                time,
                wall: time,
                policy: Policy::default(),
                version: Default::default(),
                commands: vec![publish],
            };
            state.commit(apply(&state, LogIndex(number), &batch).unwrap().changes);
        }
        state
    }

    const MIDDLE: u64 = HashRange::ALL.end / 2;
    const HALVES: [HashRange; 2] =
        [HashRange { start: 0, end: MIDDLE }, HashRange { start: MIDDLE, ..HashRange::ALL }];
    const FIRST: &str = "users-00000000.backup";
    const SECOND: &str = "users-80000000.backup";

    /// Writes a backup of this many `users`, in two files.
    async fn back_up(store: &Arc<InMemory>, users: u64) -> Location {
        let store: Arc<dyn ObjectStore> = store.clone();
        let location = Location::within(store, Path::from("a/backup"), "memory");
        write(&location, manifest(), users).await;
        location
    }

    pub(crate) async fn write(location: &Location, manifest: Manifest, users: u64) {
        let state = state(users, |_| {});
        write_files(location, manifest, &HALVES, |_| state.clone()).await;
    }

    async fn verify(
        location: &Location,
        operator: &OperatorPublic,
    ) -> Result<VerifiedBackup, VerifyError> {
        super::verify(location, operator, |_| {}).await
    }

    async fn write_files(
        location: &Location,
        mut manifest: Manifest,
        ranges: &[HashRange],
        mut state_with: impl FnMut(HashRange) -> MemoryState,
    ) {
        manifest.files.clear();
        manifest.totals = BackupTotals::default();
        for &hashes in ranges {
            let name = format!("users-{:08x}.backup", hashes.start);
            let state = state_with(hashes);
            let mut writer = Writer::packed_backup(hashes, None);
            let mut frames = Frames::new(hashes);
            let mut to = location.writer(&name);
            while let Some(chunk) = writer.next_chunk(&state).unwrap() {
                frames.push(&u32::try_from(chunk.len()).unwrap().to_be_bytes());
                frames.push(&chunk);
                to.put(frames.next().unwrap().unwrap().0).await.unwrap();
            }
            to.shutdown().await.unwrap();
            let Summary { sha256, bytes, totals } = frames.finish().unwrap();
            manifest.totals += totals;
            manifest.files.push(BackupFile { name, hashes, bytes, sha256, totals });
        }
        let (_, bytes) = manifest.encode(&operator()).unwrap();
        location.write_manifest(bytes).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "writes a backup of many users for cluster/sizing.sh"]
    async fn many_users() {
        let place = std::env::var("PLACE").unwrap();
        let users = std::env::var("USERS").unwrap();
        let has_kem = std::env::var_os("X3DH").is_none();
        let mut rng = StdRng::seed_from_u64(1);
        let edit = |publish: &mut PublishKeys| {
            if !has_kem {
                publish.signed_prekey.as_mut().unwrap().kem = None;
            }
            randomize(publish, &mut rng);
        };
        let state = state(users.parse().unwrap(), edit);

        // Only the used keys of one file are in memory at a time.
        let used_keys = std::env::var("USED_KEYS").map_or(0, |count| count.parse().unwrap());
        let with_used_keys = |hashes: HashRange| {
            let is_here =
                |(key, _): &(&[u8], &[u8])| hash_in(key).is_none_or(|user| hashes.contains(user));
            let records =
                state.records().filter(is_here).map(|(key, value)| (key.to_vec(), value.to_vec()));
            let mut records = Vec::from_iter(records);

            let keys = records.iter().filter(|(key, _)| Kind::of(key) == Some(Kind::UsedKey));
            let accounts = BTreeSet::from_iter(keys.map(|(key, _)| key[..key.len() - 6].to_vec()));
            for account in accounts {
                let used = |_| ([&account[..], &rng.random::<[u8; 6]>()].concat(), Vec::new());
                records.extend((0..used_keys).map(used));
            }
            records.into_iter().collect()
        };
        let width = HashRange::ALL.end / 64;
        let ranges =
            Vec::from_iter((0..64).map(|n| HashRange { start: n * width, end: (n + 1) * width }));
        write_files(&Location::create(&place).unwrap(), manifest(), &ranges, with_used_keys).await;
    }

    #[tokio::test]
    async fn a_complete_backup_in_an_object_store_is_valid() {
        let location = back_up(&Arc::default(), 2000).await;
        let manifest = verify(&location, operator().public()).await.unwrap().manifest;
        let all = BackupTotals {
            users: 2000,
            devices: 2000,
            one_time_prekeys: 4000,
            newest_signed_prekey_ms: TimestampMs(2000),
        };
        assert_eq!(manifest.totals, all);
        assert!(manifest.files[0].bytes > 270_000, "several chunks: {manifest:?}");
    }

    #[tokio::test]
    async fn no_record_is_loaded_from_a_file_that_was_replaced_after_its_verification() {
        let store = Arc::<InMemory>::default();
        let location = back_up(&store, 20).await;
        let backup = verify(&location, operator().public()).await.unwrap();
        let file = &backup.manifest.files[0];
        let count = async || {
            let mut chunks = backup.read_again(file).await.unwrap();
            let mut count = 0;
            loop {
                match chunks.next_records().await {
                    Ok(Some(records)) => count += records.len(),
                    end => return (count, end.err()),
                }
            }
        };
        assert!(matches!(count().await, (1.., None)));

        back_up(&store, 40).await;
        assert!(matches!(count().await, (0, Some(VerifyError::Changed(_)))));
    }

    #[tokio::test]
    async fn a_file_that_is_missing_changed_or_of_another_backup_is_detected() {
        let name = |file: &str| Path::from(format!("a/backup/{file}"));
        let first = name(FIRST);
        let second = name(SECOND);
        let store = Arc::<InMemory>::default();

        let location = back_up(&store, 20).await;
        store.delete(&second).await.unwrap();
        let missing = verify(&location, operator().public()).await.unwrap_err();
        assert!(matches!(&missing, VerifyError::Read(file, _) if file == SECOND), "{missing}");

        let location = back_up(&store, 20).await;
        store.copy(&second, &first).await.unwrap();
        let moved = verify(&location, operator().public()).await.unwrap_err();
        assert!(matches!(moved, VerifyError::Stream(_, StreamError::OutOfRange)), "{moved}");

        let older = store.get(&second).await.unwrap().bytes().await.unwrap();
        let location = back_up(&store, 40).await;
        store.put(&second, older.into()).await.unwrap();
        let other = verify(&location, operator().public()).await.unwrap_err();
        assert!(matches!(&other, VerifyError::FileMismatch(file) if file == SECOND), "{other}");

        let location = back_up(&store, 20).await;
        let whole = store.get(&second).await.unwrap().bytes().await.unwrap();
        for kept in [0, 3, 40, whole.len() - 1] {
            store.put(&second, whole.slice(..kept).into()).await.unwrap();
            let cut = verify(&location, operator().public()).await.unwrap_err();
            assert!(
                matches!(&cut, VerifyError::Stream(file, _) if file == SECOND),
                "{kept}: {cut}"
            );
        }
        let mut flipped = whole.to_vec();
        flipped[whole.len() / 2] ^= 1;
        store.put(&second, flipped.into()).await.unwrap();
        verify(&location, operator().public()).await.unwrap_err();

        let location = back_up(&store, 20).await;
        store.delete(&name("manifest.json")).await.unwrap();
        let unfinished = verify(&location, operator().public()).await.unwrap_err();
        assert!(matches!(unfinished, VerifyError::Manifest(ManifestError::Missing)));
    }
}
