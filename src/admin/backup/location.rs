//! The location of backups: a folder or a bucket.

use std::{
    fmt,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutPayload, buffered::BufWriter,
    local::LocalFileSystem, path::Path,
};
use oncekey_types::TimestampMs;
use oncekey_x3dh::keys::OperatorPublic;
use time::OffsetDateTime;

#[cfg(feature = "s3")]
use crate::backup::bucket::{Bucket, BucketError};
use crate::backup::manifest::{Manifest, ManifestError};

const MANIFEST: &str = "manifest.json";
/// The names of all other files of a backup begin with this.
pub(crate) const FILE_PREFIX: &str = "users-";
/// The form of the name of a backup's folder, in which 0 stands for any digit. It is the time of
/// the backup.
const FOLDER_PATTERN: &str = "0000-00-00T000000.000Z";
/// This is enough for more files of a gigabyte than the largest cluster has data.
const MANIFEST_MAX_BYTES: u64 = 32 << 20;
const PART_BYTES: usize = 8 << 20;
const CONCURRENT_PARTS: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    /// The message does not quote it, because a URL may contain credentials.
    #[error("the location must be a folder, file://… or s3://bucket/…, without credentials")]
    Unknown,
    #[error("this program was built without support for object stores: enable the feature s3")]
    NoObjectStores,
    #[error("cannot use the folder {}", .dir.display())]
    Folder { dir: PathBuf, source: std::io::Error },
    #[cfg(feature = "s3")]
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Store(#[from] object_store::Error),
}

/// A folder, or a prefix in an object store. It holds one backup, or a subfolder for each backup.
#[derive(Clone, Debug)]
pub struct Location {
    store: Arc<dyn ObjectStore>,
    /// The same store, with timeouts that are long enough to send it the parts of a file.
    uploads: Arc<dyn ObjectStore>,
    root: Path,
    /// The path of the location, if it is a folder of this machine.
    dir: Option<PathBuf>,
    /// The location as the operator wrote it, for messages.
    name: String,
    /// The bytes of files that were read or written, here or in a subfolder.
    transferred: Arc<AtomicU64>,
}

impl Location {
    /// Opens a location for new backups, and creates the folder if necessary.
    ///
    /// # Errors
    ///
    /// If the folder cannot be created, and as for [`open`](Self::open).
    pub fn create(text: &str) -> Result<Self, LocationError> {
        if let Some(dir) = folder_of(text) {
            // Only the owner may read the folder, because backups contain every user name.
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(|source| LocationError::Folder { dir, source })?;
        }
        Self::open(text)
    }

    /// Opens an existing location, given as a path, `file://…` or `s3://bucket/…`.
    ///
    /// # Errors
    ///
    /// If `text` has another form, the folder does not exist, or S3 is misconfigured or not part of
    /// this build.
    pub fn open(text: &str) -> Result<Self, LocationError> {
        if let Some(dir) = folder_of(text) {
            return Self::local(dir, text);
        }

        let bucket = text.strip_prefix("s3://").and_then(|rest| {
            let (bucket, root) = rest.split_once('/').unwrap_or((rest, ""));
            (!bucket.is_empty() && !bucket.contains([':', '@'])).then_some((bucket, root))
        });
        let (bucket, root) = bucket.ok_or(LocationError::Unknown)?;
        Self::in_bucket(bucket, Path::from(root), text)
    }

    fn local(dir: PathBuf, name: &str) -> Result<Self, LocationError> {
        // Automatic cleanup removes a folder when its last file is deleted.
        let store = LocalFileSystem::new_with_prefix(&dir)?;
        let store = store.with_fsync(true).with_automatic_cleanup(true);
        Ok(Self { dir: Some(dir), ..Self::within(Arc::new(store), Path::default(), name) })
    }

    #[cfg(feature = "s3")]
    fn in_bucket(bucket: &str, root: Path, name: &str) -> Result<Self, LocationError> {
        let Bucket { store, uploads } = Bucket::open(bucket)?;
        Ok(Self { uploads, ..Self::within(store, root, name) })
    }

    #[cfg(not(feature = "s3"))]
    fn in_bucket(_: &str, _: Path, _: &str) -> Result<Self, LocationError> {
        Err(LocationError::NoObjectStores)
    }

    /// The location `root` in an open store.
    pub fn within(store: Arc<dyn ObjectStore>, root: Path, name: &str) -> Self {
        Self {
            uploads: Arc::clone(&store),
            store,
            root,
            dir: None,
            name: name.to_owned(),
            transferred: Arc::default(),
        }
    }

    /// How many bytes of backups have been read or written through this location and its clones.
    pub fn transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    pub(crate) fn count_transferred(&self, bytes: usize) {
        self.transferred.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The subfolder `name` of this location.
    pub fn folder(&self, name: &str) -> Self {
        Self {
            root: self.root.clone().join(name),
            dir: self.dir.as_ref().map(|dir| dir.join(name)),
            name: format!("{}/{name}", self.name.trim_end_matches('/')),
            ..self.clone()
        }
    }

    /// The folder for a backup that begins at this `time`, such as `2026-11-23T020000.123Z`.
    pub(crate) fn folder_at(&self, time: TimestampMs) -> Self {
        let date = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time.0) * 1_000_000);
        let date = date.unwrap_or(OffsetDateTime::UNIX_EPOCH);
        let (hour, minute, second, ms) = date.time().as_hms_milli();
        self.folder(&format!("{}T{hour:02}{minute:02}{second:02}.{ms:03}Z", date.date()))
    }

    pub(crate) fn folder_name(&self) -> &str {
        self.name.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }

    /// The location of which this one is a folder.
    pub(crate) fn parent(&self) -> Result<Option<Self>, LocationError> {
        let parent = match &self.dir {
            Some(dir) => {
                let failed = |source| LocationError::Folder { dir: dir.clone(), source };
                let dir = dir.canonicalize().map_err(failed)?;
                dir.parent()
                    .map(|parent| Self::local(parent.to_owned(), &parent.to_string_lossy()))
                    .transpose()?
            }
            None => self.root.parent().map(|root| {
                let name =
                    self.name.trim_end_matches('/').rsplit_once('/').map_or("", |(name, _)| name);
                Self { root, name: name.to_owned(), ..self.clone() }
            }),
        };
        Ok(parent.map(|parent| Self { transferred: Arc::clone(&self.transferred), ..parent }))
    }

    /// The folders in this location that are named like those of backups, ordered by name. We touch
    /// no others: they may be unreadable, like `lost+found`, or hold copies that an operator has
    /// set aside.
    pub(crate) async fn folders(&self) -> Result<Vec<Self>, LocationError> {
        let mut names: Vec<String> = if let Some(dir) = &self.dir {
            // The store fails on any name that is not one of its paths.
            local_folders(dir)
                .map_err(|source| LocationError::Folder { dir: dir.clone(), source })?
        } else {
            let found = self.store.list_with_delimiter(Some(&self.root)).await?.common_prefixes;
            found.iter().filter_map(Path::filename).map(str::to_owned).collect()
        };

        names.retain(|name| is_backup_name(name));
        names.sort_unstable();
        Ok(names.iter().map(|name| self.folder(name)).collect())
    }

    pub(crate) async fn is_complete(&self) -> Result<bool, object_store::Error> {
        match self.store.head(&self.root.clone().join(MANIFEST)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes the backup in this location. The manifest is deleted last. If the removal is
    /// interrupted, the folder therefore still counts as a backup, and the next pruning removes the
    /// rest.
    pub(crate) async fn remove(&self) -> Result<(), LocationError> {
        self.remove_files().await?;
        Ok(self.delete(&self.root.clone().join(MANIFEST)).await?)
    }

    /// Removes a backup that has failed, with its half-written files.
    pub(crate) async fn discard(&self) -> Result<(), LocationError> {
        self.delete(&self.root.clone().join(MANIFEST)).await?;
        self.remove_files().await.map(drop)
    }

    /// Deletes a file, which a retry or another job may have done already.
    async fn delete(&self, file: &Path) -> Result<(), object_store::Error> {
        match self.store.delete(file).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Removes the files of the backups in the folders of this location that were cut off, and
    /// began `before` this time. Returns their locations.
    ///
    /// # Errors
    ///
    /// If the store cannot be listed, or a file cannot be deleted.
    pub async fn remove_incomplete(&self, before: TimestampMs) -> Result<Vec<Self>, LocationError> {
        let before = self.folder_at(before);
        let mut removed = Vec::new();
        for folder in self.folders().await? {
            let is_old = folder.folder_name() < before.folder_name();
            if is_old && !folder.is_complete().await? && folder.remove_files().await? {
                removed.push(folder);
            }
        }
        Ok(removed)
    }

    /// Removes the files that a backup writes before its manifest, and returns whether there were
    /// any.
    async fn remove_files(&self) -> Result<bool, LocationError> {
        // The store does not list the half-written files in a local folder.
        if let Some(dir) = &self.dir {
            let failed = |source| LocationError::Folder { dir: dir.clone(), source };
            return match remove_local_files(dir) {
                // The backup has written nothing, or another job removes it too.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                removed => removed.map_err(failed),
            };
        }

        let mut files: Vec<_> = self.store.list(Some(&self.root)).try_collect().await?;
        files.retain(|file| {
            file.location.filename().is_some_and(|name| name.starts_with(FILE_PREFIX))
        });
        for file in &files {
            self.delete(&file.location).await?;
        }
        Ok(!files.is_empty())
    }

    /// Writes a file. It appears at the location when the writer is shut down.
    pub(crate) fn writer(&self, file: &str) -> BufWriter {
        let path = self.root.clone().join(file);
        BufWriter::with_capacity(Arc::clone(&self.uploads), path, PART_BYTES)
            .with_max_concurrency(CONCURRENT_PARTS)
    }

    /// Reads a file. An interrupted download continues where it has stopped, so it fails only if an
    /// attempt gets no further.
    pub(crate) async fn read(&self, file: &str) -> Result<ByteStream, object_store::Error> {
        let path = self.root.clone().join(file);
        let bytes = self.store.get(&path).await?.into_stream().boxed();
        let download =
            Download { store: Arc::clone(&self.store), path, bytes, began_at: 0, offset: 0 };

        let next = async |mut download: Download| {
            let bytes = download.next().await?;
            Ok(bytes.map(|bytes| (bytes, download)))
        };
        Ok(stream::try_unfold(download, next).boxed())
    }

    /// Writes the manifest, which completes the backup.
    pub(crate) async fn write_manifest(&self, bytes: Vec<u8>) -> Result<(), object_store::Error> {
        let path = self.root.clone().join(MANIFEST);
        self.store.put(&path, PutPayload::from(bytes)).await.map(drop)
    }

    pub(crate) async fn read_manifest(
        &self,
        operator: &OperatorPublic,
    ) -> Result<Manifest, ManifestError> {
        Manifest::decode(&self.manifest_bytes().await?, operator)
    }

    pub(crate) async fn manifest_bytes(&self) -> Result<Bytes, ManifestError> {
        let path = self.root.clone().join(MANIFEST);
        let found = match self.store.get(&path).await {
            Err(object_store::Error::NotFound { .. }) => return Err(ManifestError::Missing),
            found => found?,
        };
        if found.meta.size > MANIFEST_MAX_BYTES {
            return Err(ManifestError::TooLarge);
        }
        Ok(found.bytes().await?)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

pub(crate) type ByteStream = BoxStream<'static, Result<Bytes, object_store::Error>>;

/// A file that is being read. The store's client retries by itself, but gives up three minutes
/// after a request began, however well its bytes flow.
struct Download {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// The response to the current attempt, which has asked for the bytes from `began_at` on.
    bytes: ByteStream,
    began_at: u64,
    offset: u64,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>, object_store::Error> {
        loop {
            match self.bytes.try_next().await {
                Ok(bytes) => {
                    self.offset += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                    return Ok(bytes);
                }
                Err(error) if self.offset == self.began_at => return Err(error),
                Err(error) => tracing::warn!(%error, "a download was interrupted, and continues"),
            }

            // If the file has been replaced meanwhile, the caller notices that by its digest.
            let rest =
                GetOptions { range: Some(GetRange::Offset(self.offset)), ..GetOptions::default() };
            self.bytes = self.store.get_opts(&self.path, rest).await?.into_stream().boxed();
            self.began_at = self.offset;
        }
    }
}

fn is_backup_name(name: &str) -> bool {
    let masked = name.chars().map(|char| if char.is_ascii_digit() { '0' } else { char });
    masked.eq(FOLDER_PATTERN.chars())
}

fn local_folders(dir: &std::path::Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    let folders = entries.into_iter().filter(|entry| entry.path().is_dir());
    Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Removes a backup's files from `dir`, and `dir` itself if nothing else is in it. Returns whether
/// there were any.
fn remove_local_files(dir: &std::path::Path) -> io::Result<bool> {
    let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    let is_own =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with(FILE_PREFIX);
    let (own, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_own);

    for entry in &own {
        fs::remove_file(entry.path())?;
    }
    if others.is_empty() {
        fs::remove_dir(dir)?;
    }
    Ok(!own.is_empty())
}

/// The path in `text`, if it is a folder.
fn folder_of(text: &str) -> Option<PathBuf> {
    let path = text.strip_prefix("file://").unwrap_or(text);
    (!path.is_empty() && !path.contains("://") && !path.starts_with("s3:"))
        .then(|| PathBuf::from(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Downloads a file whose first attempt breaks off after the bytes `before_error`.
    async fn interrupted(before_error: &[&'static str]) -> Result<Vec<u8>, object_store::Error> {
        let store = Arc::new(object_store::memory::InMemory::new());
        let path = Path::from("file");
        store.put(&path, "abcdef".into()).await?;

        let error = object_store::Error::Generic { store: "test", source: "timed out".into() };
        let parts = before_error.iter().map(|part| Ok(Bytes::from(*part))).chain([Err(error)]);
        let bytes = stream::iter(Vec::from_iter(parts)).boxed();
        let mut download = Download { store, path, bytes, began_at: 0, offset: 0 };

        let mut read = Vec::new();
        while let Some(bytes) = download.next().await? {
            read.extend(bytes);
        }
        Ok(read)
    }

    #[tokio::test]
    async fn an_interrupted_download_continues_unless_it_got_no_further() {
        assert_eq!(interrupted(&["a", "bc"]).await.unwrap(), b"abcdef");
        assert!(interrupted(&[]).await.is_err());
    }

    #[tokio::test]
    async fn only_the_files_of_old_incomplete_backups_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let removed = [
            "2026-11-21T020000.000Z/users-ffffffff.backup#1",
            "2026-11-22T020000.000Z/users-ffffffff.backup",
        ];
        let kept = [
            "2026-11-20T020000.000Z/manifest.json",
            "2026-11-20T020000.000Z/users-ffffffff.backup",
            "2026-11-22T020000.000Z/notes.txt",
            "2026-11-22-postgres/users-table.sql",
            "2026-11-24T020000.000Z/users-ffffffff.backup",
        ];
        for file in removed.iter().chain(&kept).map(|name| dir.path().join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "bytes").unwrap();
        }

        let root = Location::open(dir.path().to_str().unwrap()).unwrap();
        let november_23 = TimestampMs(1_795_399_200_000);
        assert_eq!(root.remove_incomplete(november_23).await.unwrap().len(), 2);
        let exists = |name: &str| dir.path().join(name).exists();
        assert_eq!((removed.map(exists), kept.map(exists)), ([false; 2], [true; 5]));
        assert!(!exists("2026-11-21T020000.000Z"));
    }

    #[test]
    fn a_location_is_a_folder_or_a_bucket() {
        assert_eq!(folder_of("/var/backups"), Some("/var/backups".into()));
        assert_eq!(folder_of("file:///var/backups"), Some("/var/backups".into()));
        assert_eq!([folder_of("s3://bucket/x"), folder_of("s3:/bucket/x")], [None, None]);
        assert!(matches!(Location::open("ftp://x"), Err(LocationError::Unknown)));
        assert!(matches!(Location::open("s3://"), Err(LocationError::Unknown)));
        assert!(matches!(Location::open(""), Err(LocationError::Unknown)));
    }
}
