//! Header names, in lower case.

/// Request: identifies a fetch or an erasure, so that a retry gets the same response.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Request: names the caller, for rate limits and idempotency. It is read only if authentication is
/// turned off. Otherwise the node takes the caller from the token.
pub const CALLER: &str = "oncekey-caller";
/// Request: the user on whose behalf a backend acts, percent-encoded as in a path. The limit on
/// fetches and idempotency keys are scoped to that user. It needs a backend key, and applies only
/// to requests that fetch bundles or read users.
pub const ON_BEHALF_OF: &str = "oncekey-on-behalf-of";
/// Request: the id of the device of that user for which the backend fetches. The device then has
/// a limit on fetches of its own.
pub const ON_BEHALF_OF_DEVICE: &str = "oncekey-on-behalf-of-device";
/// Request: the access key of the user in the path, in base64url, in place of a token. It is
/// accepted only by the requests that read one user or fetch one user's bundles.
pub const ACCESS_KEY: &str = "oncekey-access-key";
/// Request: the digest of the body that a signature covers (RFC 9530).
pub const CONTENT_DIGEST: &str = "content-digest";
/// Request: what a signature covers (RFC 9421).
pub const SIGNATURE_INPUT: &str = "signature-input";
/// Request: the signature of a device (RFC 9421).
pub const SIGNATURE: &str = "signature";
/// Response: describes the signature that the server requires (RFC 9421).
pub const ACCEPT_SIGNATURE: &str = "accept-signature";
/// Response: the shard that handled the request.
pub const SHARD: &str = "oncekey-shard";
/// Response: public address of the node that leads the shard, if it is in the same region.
pub const LEADER: &str = "oncekey-leader";
/// Response: the Raft log index of the commit. A retry gets the original index. Absent if the node
/// responded without a quorum.
pub const INDEX: &str = "oncekey-index";
/// Response to an erasure: an installation id that is higher than all those of the erased user. It
/// goes into the [record](crate::backup::Erasure) of the erasure.
pub const NEXT_INSTALLATION: &str = "oncekey-next-installation";
/// Response to a [backup](crate::backup) request: the start of the range of user hashes that the
/// response covers.
pub const BACKUP_FROM: &str = "oncekey-backup-from";
/// Response: the cluster's epoch; higher in a cluster that was restored from a backup.
pub const EPOCH: &str = "oncekey-epoch";
/// Response of a restored cluster: the operator's signature over its epoch, in base64url; see
/// [`epoch_statement`](crate::operator::epoch_statement).
pub const EPOCH_SIGNATURE: &str = "oncekey-epoch-signature";

/// The prefix of every backend key, by which a node distinguishes it from a token in the header
/// `Authorization`.
pub const BACKEND_KEY_PREFIX: &str = "oncekey_backend_";

/// Media type of a [`Problem`](crate::Problem).
pub const PROBLEM_JSON: &str = "application/problem+json";
