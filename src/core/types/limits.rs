//! Limits of names, batches, queues, pools and messages. Each constant is the maximum of what its
//! comment names, unless the comment says otherwise.
//!
//! Every request and every queue of a node has a limit, either here or beside the queue. Only the
//! number of users, their used keys, the transparency log and the records of erasures and removals
//! are unbounded.
//!
//! All replicas must agree on the limits that the state machine enforces, so changing one of those
//! is a change of the format.

use core::time::Duration;

/// Shards of a cluster.
pub const SHARDS_MAX: u16 = 256;

/// Nodes of a cluster.
pub const NODES_MAX: usize = 64;
/// Ids of removed nodes that are stored. Above this limit, the lowest is dropped.
pub const NODES_REMOVED_MAX: usize = 4096;
/// Replicas of a shard.
pub const REPLICAS_MAX: u16 = 9;
/// Default number of replicas.
pub const REPLICAS_DEFAULT: u16 = 3;
/// Length of the label of a region or a zone in bytes.
pub const LABEL_MAX_BYTES: usize = 64;

/// Length of a user id in bytes.
pub const USER_ID_MAX_BYTES: usize = 255;
/// Length of the name of a device in bytes.
pub const DEVICE_NAME_MAX_BYTES: usize = 64;
/// Length of a caller id in bytes.
pub const CALLER_ID_MAX_BYTES: usize = 255;
/// Length of the name of a cluster in bytes.
pub const CLUSTER_NAME_MAX_BYTES: usize = 64;
/// Length of an idempotency key in bytes.
pub const IDEMPOTENCY_KEY_MAX_BYTES: usize = 64;
/// Minimum length of the idempotency key of a fetch that names no sender, in bytes. It is the
/// length of 16 random bytes in base64url.
pub const ANONYMOUS_IDEMPOTENCY_KEY_MIN_BYTES: usize = 22;

/// How far the time of a write may be ahead of a node's clock. A clock that is ahead
/// by less can make other writes count as earlier for that long.
pub const WRITE_TIME_AHEAD_MAX: Duration = Duration::from_secs(60);
/// How far that time may be behind. It lets a backend's retry queue outlast a long outage. An
/// earlier time comes from a wrong clock, or is in seconds.
pub const WRITE_TIME_BEHIND_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Devices of one user.
pub const DEVICES_PER_USER_MAX: usize = 32;
/// How many removed or replaced installations are remembered for one user, before the oldest is
/// dropped.
pub const REMOVED_DEVICES_MAX: usize = 128;
/// How many identity keys and account keys are remembered for the erased users with one user hash,
/// before the oldest is dropped. The same limit applies to their names.
pub const ERASED_KEYS_MAX: usize = 4096;
/// How many erasures are remembered for one user hash so that their retries are recognized, before
/// the oldest is dropped.
pub const ERASURES_REMEMBERED_MAX: usize = 64;
/// How many positions a device list may skip, so that a single write cannot exhaust the sequence
/// numbers.
pub const LIST_JUMP_MAX: u64 = 1 << 28;
/// The highest id of a prekey in Oncekey's own format, which reserves the top bit to mark one-time
/// KEM prekeys.
pub const PREKEY_ID_MAX: u32 = (1 << 31) - 1;
/// One-time prekeys of one kind that our client library publishes at once. A publish may have a
/// whole pool.
pub const UPLOAD_MAX: usize = 200;
/// One-time prekeys in the pool of one device.
pub const POOL_MAX: usize = 1000;
/// Users in one request that fetches or reads several users.
pub const USERS_PER_FETCH_MAX: usize = 64;
/// Kinds of one-time prekeys of one device, and in one fetch.
pub const PREKEY_KINDS_MAX: usize = 8;
/// Length of a prekey or a signature in bytes; leaves room for KEM prekeys.
pub const PUBLIC_KEY_MAX_BYTES: usize = 2048;
/// Length of the signature of an opaque prekey in bytes. With longer ones, the bundles of a user
/// could take more memory than those of any other format.
pub const OPAQUE_SIGNATURE_MAX_BYTES: usize = 512;
/// Length of an identity key in bytes: that of ML-DSA-87.
pub const IDENTITY_KEY_MAX_BYTES: usize = 2592;
/// Length of a KeyPackage in bytes. The largest post-quantum suite needs 15 KiB, and leaves the
/// rest for certificates.
pub const KEY_PACKAGE_MAX_BYTES: usize = 32 * 1024;
/// Total length of the KeyPackages that one fetch could take from the devices of a user, in bytes.
/// For each device we count the largest KeyPackage that its installation has uploaded, once per
/// cipher suite. The limit bounds the memory of a fetch, and also the record of a device, which
/// holds its last-resort KeyPackages.
pub const KEY_PACKAGES_PER_FETCH_MAX_BYTES: usize = 192 * 1024;
/// Total length of the KeyPackages in one pool in bytes, counting each as large as the device's
/// largest. It bounds the work of replacing a pool, and of dropping its expired keys.
pub const POOL_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Length of a signed device list in bytes.
pub const DEVICE_LIST_MAX_BYTES: usize = 8 * 1024;

/// Payload of the first message of a handshake in bytes.
pub const INITIAL_PAYLOAD_MAX_BYTES: usize = 64 * 1024;
/// Length of an application's associated data in a handshake in bytes.
pub const APP_AD_MAX_BYTES: usize = u16::MAX as usize;

/// Commands in one log entry.
pub const BATCH_COMMANDS_MAX: usize = 512;
/// Length of one encoded log entry in bytes.
pub const ENTRY_MAX_BYTES: usize = 1024 * 1024;
/// Length of the value of one record of a shard's state in bytes.
pub const RECORD_MAX_BYTES: usize = 4 * 1024 * 1024;
/// Length of one record in the write-ahead log in bytes: an encoded log entry with its Raft header.
pub const WAL_RECORD_MAX_BYTES: usize = ENTRY_MAX_BYTES + 64 * 1024;
/// Total length of the entries in one append to the write-ahead log in bytes.
pub const WAL_APPEND_MAX_BYTES: usize = 64 * 1024 * 1024;
/// Length of a vote, a committed position or a purge marker in the write-ahead log in bytes.
pub const GROUP_STATE_MAX_BYTES: usize = 4 * 1024;
/// Fetches that a shard remembers for retries. Above this limit, the oldest are forgotten early.
/// Enough for ten minutes with 28,000 fetches per second.
pub const IDEMPOTENT_FETCHES_PER_SHARD_MAX: u64 = 1 << 24;
/// Callers' token buckets in a user's overflow record. A caller has one for each device that it has
/// fetched. Above this limit, those that refill soonest are dropped.
pub const OVERFLOW_CALLERS_MAX: usize = 256;

/// How long a node keeps a backup open while its reader takes nothing. The reader pauses whenever
/// its object store is slow or refuses, so this is longer than it retries an upload.
pub const BACKUP_PAUSE_MAX: Duration = Duration::from_secs(30 * 60);

/// The latest epoch that a restore may start, in Unix milliseconds (the year 2065). After a
/// restore, the 32-bit installation ids continue from the epoch in seconds, so a clock that is far
/// ahead could otherwise exhaust them.
pub const EPOCH_MAX: u64 = 3_000_000_000_000;
/// Installation ids that a restore skips per account: more than the account can have used since the
/// backup.
pub const RESTORE_INSTALLATIONS_SKIPPED: u32 = 1 << 16;
/// For how long after a restore a device that registers may be one that the backup lacks.
pub const RESTORE_UNKNOWN_DEVICES_FOR: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Entries of the transparency log that one step adds.
pub const TLOG_BATCH_MAX: usize = 256;
/// Total length of the records in one command of a restore in bytes.
pub const RESTORE_PUT_MAX_BYTES: usize = 512 * 1024;

/// Length of the request line and headers of an HTTP request in bytes.
pub const HEAD_MAX_BYTES: usize = 32 * 1024;
/// Length of the body of an HTTP request in bytes.
pub const BODY_MAX_BYTES: usize = 64 * 1024;
/// Length of the body of a publish or an import in bytes. Signal's apps send about 230 KiB at once.
pub const PUBLISH_MAX_BYTES: usize = 512 * 1024;
/// Length of a token in bytes. Tokens can be large: Microsoft Entra lists up to 200 groups of the
/// user, which take 11 KiB, and Keycloak lists all roles.
pub const TOKEN_MAX_BYTES: usize = 28 * 1024;
/// Verified tokens that a node caches.
pub const TOKENS_REMEMBERED_MAX: usize = 32 * 1024;
/// Length in bytes of the key set (JWKS) for tokens, and of the issuer's OpenID configuration. A
/// key with its certificates takes up to 5 KiB.
pub const KEY_SET_MAX_BYTES: usize = 512 * 1024;

/// Failed handshakes that one report can count for one reason.
pub const REPORT_COUNT_MAX: u32 = 10_000;
/// Devices whose last report a node tracks. Above this limit, the oldest is dropped.
pub const REPORTERS_MAX: usize = 64 * 1024;
/// Length in bytes of a file of settings, certificates or keys. A bundle of all public CAs fits,
/// even with the text of each certificate.
pub const FILE_MAX_BYTES: usize = 2 * 1024 * 1024;
/// Callers whose rate limits a node tracks. A caller is a user with a token, or a device.
pub const CALLERS_REMEMBERED_MAX: usize = 64 * 1024;
/// Signatures of requests that a node recognizes when they are replayed.
pub const SIGNATURES_REMEMBERED_MAX: usize = 64 * 1024;
/// Client addresses whose rate limits a node tracks.
pub const ADDRESSES_MAX: usize = 64 * 1024;

/// Length of a string that a node reports about itself, such as its address or region, in bytes.
pub const NODE_TEXT_MAX_BYTES: usize = 255;
/// Length of the first frame of a connection between nodes in bytes.
pub const HELLO_MAX_BYTES: usize = 64 * 1024;
/// Length of an encoded request or reply between nodes in bytes.
pub const MESSAGE_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Length of a frame between nodes in bytes: a request or a reply with its head.
pub const FRAME_MAX_BYTES: usize = MESSAGE_MAX_BYTES + 64;
/// Length of a chunk of a snapshot in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;

/// Length in bytes of the body of an HTTP response that a node sends and a client accepts.
pub const REPLY_MAX_BYTES: usize = 8 * 1024 * 1024;
/// Endpoints of one client.
pub const ENDPOINTS_MAX: usize = 64;
/// Idle connections that a client keeps to one endpoint.
pub const IDLE_CONNECTIONS_MAX: usize = 256;
/// Attempts of a client per call.
pub const ATTEMPTS_MAX: usize = 64;
/// How often a device makes a write that the servers refuse as out of date.
pub const WRITE_ATTEMPTS_MAX: usize = 4;
/// Secrets of one-time prekeys that a device stores. Above this limit, the oldest are deleted.
pub const SECRETS_HELD_MAX: u32 = 16 * 1024;
/// Tombstones of used one-time prekeys that a device stores. Above this limit, the oldest are
/// deleted.
pub const TOMBSTONES_MAX: u32 = 64 * 1024;
/// Tombstones of deleted signed prekeys that a device stores, to report why a message cannot be
/// opened.
pub const SPK_TOMBSTONES_MAX: u32 = 256;
/// Length of a passphrase in bytes.
pub const PASSPHRASE_MAX_BYTES: usize = 1024;
/// Argon2 memory in KiB that a key store may specify.
pub const ARGON2_MEMORY_MAX_KIB: u32 = 1024 * 1024;
/// Argon2 passes and lanes that a key store may specify.
pub const ARGON2_PASSES_MAX: u32 = 16;
