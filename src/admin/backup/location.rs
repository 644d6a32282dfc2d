//! The location of backups: a folder or an object store. The client of the object store reads its
//! credentials from the environment.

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
use oncekey_x3dh::keys::OperatorPublic;

use crate::backup::manifest::{Manifest, ManifestError};

const MANIFEST: &str = "manifest.json";
/// The names of all other files of a backup begin with this.
pub(crate) const FILE_PREFIX: &str = "users-";
/// The form of the name of a backup's folder, in which 0 stands for any digit. It is the time of
/// the backup, so names sort by age.
const FOLDER_PATTERN: &str = "0000-00-00T000000.000Z";
/// Ten times the size of a manifest with 256 files.
const MANIFEST_MAX_BYTES: u64 = 1 << 20;
const PART_BYTES: usize = 8 << 20;
const CONCURRENT_PARTS: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    #[error("{0:?} is not a location: use a folder, file://… or s3://bucket/…")]
    Unknown(String),
    #[error("this program was built without support for object stores: enable the feature s3")]
    NoObjectStores,
    #[error("cannot use the folder {}", .dir.display())]
    Folder { dir: PathBuf, source: std::io::Error },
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
            // Automatic cleanup removes a folder when its last file is deleted.
            let store = LocalFileSystem::new_with_prefix(&dir)?;
            let store = store.with_fsync(true).with_automatic_cleanup(true);
            let location = Self::within(Arc::new(store), Path::default(), text);
            return Ok(Self { dir: Some(dir), ..location });
        }

        let bucket = text.strip_prefix("s3://").and_then(|rest| {
            let (bucket, root) = rest.split_once('/').unwrap_or((rest, ""));
            (!bucket.is_empty()).then_some((bucket, root))
        });
        let (bucket, root) = bucket.ok_or_else(|| LocationError::Unknown(text.to_owned()))?;
        let Bucket { store, uploads } = Bucket::open(bucket)?;
        Ok(Self { uploads, ..Self::within(store, Path::from(root), text) })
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

    /// The folders in this location that are named like those of backups, oldest first. We touch no
    /// others: they may be unreadable, like `lost+found`, or hold copies that an operator has set
    /// aside.
    async fn folders(&self) -> Result<Vec<Self>, object_store::Error> {
        let mut found = self.store.list_with_delimiter(Some(&self.root)).await?.common_prefixes;
        found.sort_unstable();

        let names = found.iter().filter_map(Path::filename).filter(|name| is_backup_name(name));
        Ok(names.map(|name| self.folder(name)).collect())
    }

    /// Returns this location if it holds a backup, and otherwise the newest complete backup in its
    /// subfolders. The names of those folders begin with the time of the backup.
    ///
    /// If there is no backup at all, it also returns this location.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub async fn newest(self) -> Result<Self, object_store::Error> {
        if !self.is_complete().await? {
            for folder in self.folders().await?.into_iter().rev() {
                if folder.is_complete().await? {
                    return Ok(folder);
                }
                tracing::warn!(
                    "skipping {folder}, which has no {MANIFEST}: that backup is running or was cut off"
                );
            }
        }
        Ok(self)
    }

    async fn is_complete(&self) -> Result<bool, object_store::Error> {
        match self.store.head(&self.root.clone().join(MANIFEST)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The complete backups in the folders of this location that `operator` has signed, the oldest
    /// first.
    pub(crate) async fn backups(
        &self,
        operator: &OperatorPublic,
    ) -> Result<Vec<(Self, Manifest)>, object_store::Error> {
        let mut backups = Vec::new();
        for folder in self.folders().await? {
            if let Ok(manifest) = folder.read_manifest(operator).await {
                backups.push((folder, manifest));
            }
        }
        backups.sort_by_key(|(_, manifest)| manifest.taken_ms);
        Ok(backups)
    }

    /// Removes the backup in this location. The manifest is deleted last. If the removal is
    /// interrupted, the folder therefore still counts as a backup, and the next pruning removes the
    /// rest.
    pub(crate) async fn remove(&self) -> Result<(), object_store::Error> {
        let manifest = self.root.clone().join(MANIFEST);
        let files: Vec<_> = self.store.list(Some(&self.root)).try_collect().await?;
        for file in files.iter().filter(|file| file.location != manifest) {
            self.store.delete(&file.location).await?;
        }
        match self.store.delete(&manifest).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            removed => removed,
        }
    }

    /// Removes the files of the backups in the folders of this location that were cut off, and
    /// began before the backup with the folder name `before`. Returns their locations.
    ///
    /// # Errors
    ///
    /// If the store cannot be listed, or a file cannot be deleted.
    pub async fn remove_incomplete(&self, before: &str) -> Result<Vec<Self>, LocationError> {
        let mut removed = Vec::new();
        for folder in self.folders().await? {
            let is_old = folder.root.filename().is_some_and(|name| name < before);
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
            return remove_local_files(dir).map_err(failed);
        }

        let mut files: Vec<_> = self.store.list(Some(&self.root)).try_collect().await?;
        files.retain(|file| {
            file.location.filename().is_some_and(|name| name.starts_with(FILE_PREFIX))
        });
        for file in &files {
            self.store.delete(&file.location).await?;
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
        let path = self.root.clone().join(MANIFEST);
        let found = match self.store.get(&path).await {
            Err(object_store::Error::NotFound { .. }) => return Err(ManifestError::Missing),
            found => found?,
        };
        if found.meta.size > MANIFEST_MAX_BYTES {
            return Err(ManifestError::TooLarge);
        }
        Manifest::decode(&found.bytes().await?, operator)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

type ByteStream = BoxStream<'static, Result<Bytes, object_store::Error>>;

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
    (!path.is_empty() && !path.contains("://")).then(|| PathBuf::from(path))
}

/// The two clients of a bucket; see [`Location`].
struct Bucket {
    store: Arc<dyn ObjectStore>,
    uploads: Arc<dyn ObjectStore>,
}

impl Bucket {
    #[cfg(feature = "s3")]
    fn open(name: &str) -> Result<Self, LocationError> {
        use std::time::Duration;

        use object_store::{RetryConfig, aws::AmazonS3Builder};

        // This fails if the process already has a crypto provider. The HTTP client then uses that
        // one.
        let _ = oncekey_http::crypto_provider().install_default();
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(name);
        if std::env::var_os("AWS_CONNECT_TIMEOUT").is_none() {
            // The default of five seconds includes the DNS lookup, which takes that long if one
            // name server is down.
            builder = builder.with_config("aws_connect_timeout".parse()?, "25s");
        }

        // By default, the client gives up after ten retries, which may take only a few seconds.
        let retry_for = |minutes: u64| RetryConfig {
            retry_timeout: Duration::from_secs(minutes * 60),
            max_retries: usize::MAX,
            ..RetryConfig::default()
        };

        // A download fails if the bucket is silent, not if it is slow.
        let store = builder.clone().with_retry(retry_for(3));
        let store = store.with_config("aws_read_timeout".parse()?, "30s");
        let store = store.with_config("aws_timeout".parse()?, "24h");

        // The client does not see how far an upload has got. But the kernel does, and the client
        // has it close a connection on which the bucket takes no bytes for 30 seconds. This timeout
        // is for a bucket that takes a whole part and never answers. A retry is not signed again,
        // and S3 accepts a signature for 15 minutes.
        let uploads = builder.with_retry(retry_for(14));
        let uploads = uploads.with_config("aws_timeout".parse()?, "12m");
        Ok(Self { store: Arc::new(store.build()?), uploads: Arc::new(uploads.build()?) })
    }

    #[cfg(not(feature = "s3"))]
    fn open(_: &str) -> Result<Self, LocationError> {
        Err(LocationError::NoObjectStores)
    }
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
        assert_eq!(root.remove_incomplete("2026-11-23T020000.000Z").await.unwrap().len(), 2);
        let exists = |name: &str| dir.path().join(name).exists();
        assert_eq!((removed.map(exists), kept.map(exists)), ([false; 2], [true; 5]));
        assert!(!exists("2026-11-21T020000.000Z"));
    }

    #[test]
    fn a_location_is_a_folder_or_a_bucket() {
        assert_eq!(folder_of("/var/backups"), Some("/var/backups".into()));
        assert_eq!(folder_of("file:///var/backups"), Some("/var/backups".into()));
        assert_eq!(folder_of("s3://bucket/x"), None);
        assert!(matches!(Location::open("ftp://x"), Err(LocationError::Unknown(_))));
        assert!(matches!(Location::open("s3://"), Err(LocationError::Unknown(_))));
        assert!(matches!(Location::open(""), Err(LocationError::Unknown(_))));
    }
}
