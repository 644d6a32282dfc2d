//! The table of all operations of the HTTP interface. The router, authentication, metrics and the
//! OpenAPI description all read it.
//!
//! Every operation declares who may call it, as an [`Access`]. Admission enforces that before the
//! handler runs, and only the module `auth` creates the permissions that handlers need. An
//! operation that does not say otherwise is for operators only.

use std::sync::Arc;

use axum::{extract::Request, response::Response, routing::MethodFilter};
use futures_util::future::BoxFuture;
use oncekey_api::{
    Code::{self, *},
    backup as backup_types, bundle, check as check_types, cluster as cluster_types,
    diagnosis as diagnosis_types,
    event::EVENT_STREAM,
    import as import_types, keys as key_types, path, report, user,
};
use oncekey_types::{HashedAccessKey, key, limits};
use utoipa::{
    ToSchema,
    openapi::{
        HttpMethod::{self, Delete, Get, Post, Put},
        RefOr, Schema,
    },
};

use crate::{
    app::App,
    auth::Access,
    handlers::{
        admin, backup, bundles, check, cluster, devices, diagnosis, events, fence, import, keys,
        metrics::{self, CONTENT_TYPE},
        reports, restore, status_page, tlog, users, version,
    },
    http::query::QueryParams,
};

/// Whether a request gets a line in the log, if it has an [`Actor`](crate::auth::Actor).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audit {
    Always,
    /// One command sends millions of these requests, so each actor gets one line a minute.
    Sampled,
    /// The operation neither changes anything nor shows anything about users.
    Never,
}

pub(crate) type Handler = fn(Request, Arc<App>) -> BoxFuture<'static, Response>;

/// Makes a [`Handler`] of a function that takes axum's extractors.
macro_rules! handler {
    ($function:path) => {
        |request, app| axum::handler::Handler::call($function, request, app)
    };
}
pub(crate) use handler;

/// One method of one path.
pub(crate) struct Operation {
    pub(crate) audit: Audit,
    pub(crate) method: HttpMethod,
    pub(crate) path: &'static str,
    /// Identifies the operation in metrics, traces and the OpenAPI description.
    pub(crate) name: &'static str,
    pub(crate) handler: Handler,
    pub(crate) summary: &'static str,
    pub(crate) access: Access,
    /// Whether an anonymous caller may use the operation with the access key of the user in the
    /// path.
    pub(crate) takes_access_key: bool,
    pub(crate) query: QueryParams,
    /// The schemas of the JSON body, if the operation takes one.
    pub(crate) request: Option<Schemas>,
    pub(crate) body_max_bytes: usize,
    pub(crate) reply: Reply,
    /// The error codes specific to this operation. The OpenAPI description adds the general codes
    /// for a bad path, body or credentials.
    pub(crate) codes: &'static [&'static [Code]],
}

/// Returns the schemas of a type that is sent as JSON: its own first, then those that it refers to.
pub(crate) type Schemas = fn() -> Vec<(String, RefOr<Schema>)>;

fn json<T: ToSchema>() -> Vec<(String, RefOr<Schema>)> {
    let mut schemas = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut schemas);
    schemas
}

/// The response to a request that succeeds.
pub(crate) enum Reply {
    /// 200 with JSON, and headers that say where in the log the answer comes from.
    Routed(Schemas),
    /// 200 with JSON.
    Json(Schemas),
    /// 204 after a commit, with the same headers as [`Routed`](Self::Routed).
    RoutedEmpty,
    /// 204.
    Empty,
    /// 200 with a body of the given media type.
    Other(&'static str),
}

use Reply::{Empty, Json, Other, Routed, RoutedEmpty};

/// Starts an entry of the table. Only operators may call the operation, unless
/// [`access`](Operation::access()) says otherwise.
const fn operation(
    method: HttpMethod,
    path: &'static str,
    name: &'static str,
    handler: Handler,
) -> Operation {
    Operation {
        audit: if matches!(method, Get) { Audit::Never } else { Audit::Always },
        method,
        path,
        name,
        handler,
        summary: "",
        access: Access::Operator,
        takes_access_key: false,
        query: QueryParams::None,
        request: None,
        body_max_bytes: limits::BODY_MAX_BYTES,
        reply: Empty,
        codes: &[],
    }
}

impl Operation {
    pub(crate) fn method_filter(&self) -> MethodFilter {
        match self.method {
            Put => MethodFilter::PUT,
            Post => MethodFilter::POST,
            Delete => MethodFilter::DELETE,
            Get => MethodFilter::GET,
            _ => unreachable!("no operation uses this method"),
        }
    }

    pub(crate) fn is_for_operators(&self) -> bool {
        matches!(self.access, Access::Operator | Access::OpenOnAdmin)
    }

    /// Whether both the public and the admin listener serve the operation. The operators' CLI uses
    /// only the admin listener, while support tools and the account system can reach only the
    /// public one.
    pub(crate) fn is_on_both_listeners(&self) -> bool {
        matches!(self.access, Access::Support | Access::Erase | Access::Remove)
    }

    /// Whether the body may be large, which makes a request expensive.
    pub(crate) fn is_upload(&self) -> bool {
        self.body_max_bytes > limits::BODY_MAX_BYTES
    }

    const fn audit(self, audit: Audit) -> Self {
        Self { audit, ..self }
    }

    /// Says who may call the operation.
    const fn access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Also lets the holders of the user's access key call the operation anonymously.
    const fn or_anonymous(self) -> Self {
        Self { takes_access_key: true, ..self }
    }

    const fn summary(self, summary: &'static str) -> Self {
        Self { summary, ..self }
    }

    const fn query(self, query: QueryParams) -> Self {
        Self { query, ..self }
    }

    const fn body(self, body: Schemas) -> Self {
        Self { request: Some(body), ..self }
    }

    const fn body_max_bytes(self, bytes: usize) -> Self {
        Self { body_max_bytes: bytes, ..self }
    }

    const fn replies(self, reply: Reply) -> Self {
        Self { reply, ..self }
    }

    /// Lists the error codes that are specific to the operation.
    const fn problems(self, codes: &'static [&'static [Code]]) -> Self {
        Self { codes, ..self }
    }
}

const PUBLISH: &[Code] = &[
    UserErased,
    TooManyDevices,
    PoolFull,
    LimitExceeded,
    InvalidKey,
    InvalidSignature,
    InvalidValidity,
    InsufficientStorage,
];
const IMPORT: &[Code] = &[ImportConflict, EpochChanged, NotReady, NoQuorum, Overloaded];
const TIMED_WRITE: &[Code] = &[ClockSkew, StaleWrite, RequestSignatureMissing];
const DEVICE_LIST: &[Code] = &[
    DeviceListOutOfOrder,
    DeviceListBrokenChain,
    AccountKeyMismatch,
    AccountUsesTokens,
    InvalidDeviceList,
    LimitExceeded,
    InvalidKey,
    InvalidSignature,
];

pub(crate) static OPERATIONS: &[Operation] = &[
    operation(Post, path::KEYS, "publish_keys", handler!(keys::publish))
        .summary("Publish the keys of a device. Registers a new device, and skips used keys.")
        .access(Access::Keys)
        .body(json::<key_types::PublishKeys>)
        .body_max_bytes(limits::PUBLISH_MAX_BYTES)
        .replies(Routed(json::<key_types::Published>))
        .problems(&[&[UnknownDevice, IdentityKeyChanged, PreKeyIdUsed, EpochChanged], TIMED_WRITE, PUBLISH, DEVICE_LIST]),
    operation(Get, path::KEYS, "count_keys", handler!(keys::count))
        .summary("Count the one-time prekeys of a device.")
        .access(Access::Keys)
        .query(QueryParams::Count)
        .replies(Routed(json::<key_types::KeyCounts>))
        .problems(&[&[UnknownDevice]]),
    operation(Get, path::USER, "user", handler!(users::user))
        .summary("Get the devices and the device list of a user. Consumes no prekey.")
        .access(Access::ReadUser)
        .or_anonymous()
        .query(QueryParams::Stale)
        .replies(Routed(json::<user::User>))
        .problems(&[&[UnknownUser]]),
    operation(Delete, path::USER, "erase", handler!(users::erase))
        .summary("Erase a user, and free the name. Send `erasure_time`, the Unix time in milliseconds at which you took the \
               request, or an Idempotency-Key, or both, so that a retry does not erase the name's next owner. \
               Store the response header Oncekey-Next-Installation with the name: a restore needs both.")
        .access(Access::Erase)
        .query(QueryParams::Erasure)
        .replies(RoutedEmpty)
        .problems(&[&[MalformedHeader, IdempotencyKeyMissing, IdempotencyKeyReused, UnknownUser], TIMED_WRITE]),
    operation(Get, path::DIAGNOSIS, "diagnosis", handler!(diagnosis::diagnosis))
        .summary("Diagnose why senders can or cannot reach a user: devices, pools, rate limits and the transparency log. \
               Consumes no prekey.")
        .access(Access::Support)
        .audit(Audit::Always)
        .query(QueryParams::Diagnosis)
        .replies(Json(json::<diagnosis_types::Diagnosis>))
        .problems(&[&[UnknownUser, NoQuorum]]),
    operation(Post, path::USERS, "users", handler!(users::users))
        .summary("Get the devices and device lists of several users, and optionally their counts. Consumes no prekey.")
        .access(Access::ReadUser)
        .query(QueryParams::Stale)
        .body(json::<user::ReadUsers>)
        .replies(Json(json::<user::Users>))
        .problems(&[&[LimitExceeded, ReplyTooLarge]]),
    operation(Delete, path::DEVICE, "remove", handler!(devices::remove))
        .summary("Remove a device and all its keys. Send `time`, the Unix time in milliseconds at which you took the request, \
               and the same in every retry.")
        .access(Access::Remove)
        .query(QueryParams::Time)
        .replies(RoutedEmpty)
        .problems(&[&[UnknownDevice, RemovalNotAllowed], TIMED_WRITE]),
    operation(Put, path::ACCESS_KEY, "put_access_key", handler!(devices::put_access_key))
        .summary("Set or rotate the access key of the device's user, with which contacts make anonymous requests.")
        .access(Access::Device)
        .body(json::<HashedAccessKey>)
        .replies(RoutedEmpty)
        .problems(&[&[UnknownUser, UnknownDevice, DeviceNotListed], TIMED_WRITE]),
    operation(Put, path::DEVICE_LIST, "put_device_list", handler!(users::put_device_list))
        .summary("Store the next signed device list of a user.")
        .access(Access::DeviceList)
        .body(json::<key::DeviceList>)
        .replies(Routed(json::<user::DeviceListPut>))
        .problems(&[&[UnknownUser, UserErased], DEVICE_LIST]),
    operation(Post, path::USER_BUNDLES, "fetch", handler!(bundles::fetch))
        .summary("Fetch a prekey bundle for each device of a user. Each bundle consumes a one-time prekey, if one is \
               available.")
        .access(Access::Fetch)
        .or_anonymous()
        .query(QueryParams::Stale)
        .body(json::<bundle::Fetch>)
        .replies(Routed(json::<bundle::Fetched>))
        .problems(&[&[
            UnknownUser,
            UnknownDevice,
            OneTimePreKeyRequired,
            LimitExceeded,
            IdempotencyKeyReused,
            IdempotencyKeyTooShort,
        ]]),
    operation(Post, path::BUNDLES, "fetch_many", handler!(bundles::fetch_many))
        .summary("Fetch the prekey bundles of several users. Each user succeeds or fails independently.")
        .access(Access::Fetch)
        .query(QueryParams::Stale)
        .body(json::<bundle::FetchMany>)
        .replies(Json(json::<bundle::FetchedMany>))
        .problems(&[&[LimitExceeded, ReplyTooLarge, IdempotencyKeyTooShort]]),
    operation(Get, path::EVENTS, "events", handler!(events::events))
        .summary("Open a stream of server-sent events that notifies a device of changes.")
        .access(Access::Events)
        .query(QueryParams::Device)
        .replies(Other(EVENT_STREAM))
        .problems(&[&[UnknownUser, UnknownDevice, NoQuorum]]),
    operation(Post, path::REPORTS, "report", handler!(reports::report))
        .summary("Report the number of failed handshakes, by reason.")
        .access(Access::Report)
        .body(json::<report::Report>)
        .problems(&[&[LimitExceeded, TooManyReports]]),
    operation(Get, path::TLOG_CHECKPOINT, "tlog_checkpoint", handler!(tlog::checkpoint))
        .summary("Get the signed checkpoint of the transparency log of an epoch (c2sp.org/tlog-tiles).")
        .access(Access::OpenRateLimited)
        .replies(Other(tlog::CHECKPOINT))
        .problems(&[&[NotFound, NoQuorum]]),
    operation(Get, path::TLOG_TILE, "tlog_tile", handler!(tlog::tile))
        .summary("Get a tile of the transparency log of an epoch (c2sp.org/tlog-tiles).")
        .access(Access::OpenRateLimited)
        .replies(Other(tlog::TILE))
        .problems(&[&[NotFound, NoQuorum]]),
    operation(Get, path::HEALTHZ, "healthz", handler!(admin::healthz))
        .summary("Check whether a load balancer should send clients to this node. With the query `allow=degraded`, a node \
               that is cut off also passes, although it serves only requests with `allow=stale`.")
        .access(Access::OpenUnlimited)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Serving>))
        .problems(&[&[NotReady]]),
    operation(Get, path::LIVEZ, "livez", handler!(admin::livez))
        .summary("Check whether the process is alive.")
        .access(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Health>)),
    operation(Get, path::READYZ, "readyz", handler!(admin::readyz))
        .summary("Check whether the node can serve all shards.")
        .access(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Health>))
        .problems(&[&[NotReady]]),
    operation(Get, path::METRICS, "metrics", handler!(metrics::metrics))
        .summary("Get the node's metrics for Prometheus.")
        .access(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Other(CONTENT_TYPE)),
    operation(Get, path::OPENAPI, "openapi", handler!(admin::openapi))
        .summary("Get this OpenAPI description.")
        .replies(Other("application/json")),
    operation(Get, path::CLUSTER, "cluster", handler!(cluster::cluster))
        .summary("Get the status of the cluster as this node sees it.")
        .query(QueryParams::State)
        .replies(Json(json::<cluster_types::Cluster>)),
    operation(Get, path::STATUS_PAGE, "status_page", handler!(status_page::page))
        .summary("Get the HTML status page. It contains no data; the browser fetches that as an operator.")
        .access(Access::OpenOnAdmin)
        .replies(Other("text/html")),
    operation(Post, path::CLUSTER_REPLACE, "replace", handler!(cluster::replace))
        .summary("Replace a lost node by a new one.")
        .body(json::<cluster_types::Replace>)
        .problems(&[&[UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_INIT, "init", handler!(cluster::init))
        .summary("Bootstrap a cluster from this node and other new nodes.")
        .body(json::<cluster_types::Init>)
        .problems(&[&[LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_JOIN, "join", handler!(cluster::join))
        .summary("Admit nodes that have asked to join, or cancel their drain.")
        .body(json::<cluster_types::Join>)
        .problems(&[&[LimitExceeded, UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_DRAIN, "drain", handler!(cluster::drain))
        .summary("Move all replicas off nodes, then remove the nodes from the cluster.")
        .body(json::<cluster_types::Drain>)
        .problems(&[&[LimitExceeded, UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_PAUSE, "pause", handler!(cluster::pause))
        .summary("Pause a node, so that it leads no shard while another node can, or resume it.")
        .body(json::<cluster_types::Pause>)
        .problems(&[&[UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_REGIONS, "regions", handler!(cluster::regions))
        .summary("Set the voting regions, in order of preference for leadership.")
        .body(json::<cluster_types::Regions>)
        .problems(&[&[LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_REPLICAS, "replicas", handler!(cluster::replicas))
        .summary("Raise the number of replicas of each shard.")
        .body(json::<cluster_types::Replicas>)
        .problems(&[&[LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_SPLIT, "split", handler!(cluster::split))
        .summary("Split shards until the cluster has the given number, or as many as fit its nodes.")
        .body(json::<cluster_types::Split>)
        .problems(&[&[MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_FINALIZE, "finalize", handler!(version::finalize))
        .summary("Raise the cluster version after an upgrade. No node can be downgraded afterwards.")
        .body(json::<oncekey_api::version::Finalize>)
        .problems(&[&[MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_CHECK, "check", handler!(check::check))
        .audit(Audit::Never)
        .summary("Start a scrub of the replicas on every node, or get its progress.")
        .body(json::<check_types::Check>)
        .replies(Json(json::<check_types::CheckStatus>))
        .problems(&[&[NotReady]]),
    operation(Post, path::CLUSTER_FENCE, "fence", handler!(fence::fence))
        .summary("Stop the cluster from acknowledging writes before its last backup, or let it do so again. \
               This needs no quorum.")
        .body(json::<backup_types::Fence>)
        .replies(Json(json::<backup_types::Fenced>)),
    operation(Get, path::BACKUP, "backup_plan", handler!(backup::plan))
        .summary("Get what a backup needs to know: the cluster's identity, its members and this node's replicas.")
        .replies(Json(json::<backup_types::Plan>))
        .problems(&[&[NotReady]]),
    operation(Post, path::BACKUP, "record_backup", handler!(backup::record))
        .summary("Record that a backup is complete.")
        .body(json::<backup_types::Completed>)
        .problems(&[&[NoQuorum]]),
    operation(Get, path::BACKUP_USERS, "backup_users", handler!(backup::users))
        .summary("Stream a backup of the users whose hashes lie between the response header oncekey-backup-from and `to`. \
               Each frame is a four-byte length followed by a chunk.")
        .audit(Audit::Always)
        .replies(Other("application/octet-stream"))
        .problems(&[&[NotReady, NoQuorum]]),
    operation(Get, path::BACKUP_REPLICA, "backup_replica", handler!(backup::replica))
        .summary("Stream a backup of a range of users from this node's replica, without a quorum. It may lack the newest \
               writes.")
        .audit(Audit::Always)
        .replies(Other("application/octet-stream"))
        .problems(&[&[NotReady]]),
    operation(Post, path::RESTORE, "restore", handler!(restore::begin))
        .summary("Begin restoring a backup into a new cluster. With epoch 0, only get the epoch of a restore that has \
               already begun.")
        .body(json::<backup_types::Restore>)
        .replies(Json(json::<backup_types::Restored>))
        .problems(&[&[ClusterNotNew, ClockSkew, NoQuorum]]),
    operation(Post, path::RESTORE_RECORDS, "restore_records", handler!(restore::records))
        .audit(Audit::Sampled)
        .summary("Restore one chunk of a backup, which is the request body.")
        .problems(&[&[ClusterNotNew, EpochChanged, InvalidBody, LimitExceeded, BodyTooLarge, NoQuorum, InsufficientStorage]]),
    operation(Post, path::RESTORE_ERASURES, "restore_erasures", handler!(restore::erasures))
        .summary("Erase the named users from the restored data. Send this after all chunks.")
        .body(json::<backup_types::Erasures>)
        .body_max_bytes(restore::ERASURES_MAX_BYTES)
        .problems(&[&[ClusterNotNew, EpochChanged, LimitExceeded, NoQuorum]]),
    operation(Post, path::RESTORE_REMOVALS, "restore_removals", handler!(restore::removals))
        .audit(Audit::Sampled)
        .summary("Remove the named devices from the restored data. Send this after all chunks.")
        .body(json::<backup_types::Removals>)
        .body_max_bytes(restore::ERASURES_MAX_BYTES)
        .problems(&[&[ClusterNotNew, EpochChanged, LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::RESTORE_END, "restore_end", handler!(restore::end))
        .summary("Finish the restore. The cluster serves clients from then on.")
        .replies(Json(json::<backup_types::Restored>))
        .problems(&[&[ClusterNotNew, EpochChanged, NoQuorum]]),
    operation(Post, path::IMPORT, "import_device", handler!(import::import))
        .audit(Audit::Sampled)
        .summary("Import a device and its keys from another prekey server.")
        .body(json::<import_types::Device>)
        .body_max_bytes(limits::PUBLISH_MAX_BYTES)
        .replies(Json(json::<import_types::Imported>))
        .problems(&[IMPORT, PUBLISH]),
    operation(Post, path::IMPORT_DRY_RUN, "import_dry_run", handler!(import::dry_run))
        .audit(Audit::Never)
        .summary("Check whether a device would be imported. Changes nothing.")
        .body(json::<import_types::Device>)
        .body_max_bytes(limits::PUBLISH_MAX_BYTES)
        .replies(Json(json::<import_types::Importable>))
        .problems(&[IMPORT, PUBLISH]),
];

#[cfg(test)]
mod tests {
    use oncekey_api::backup::{DeviceAddress, Erasure, Erasures, Removals};
    use oncekey_types::{InstallationId, UserId};

    use super::*;

    #[test]
    fn a_restore_takes_the_erasures_of_the_longest_names() {
        let user = UserId::new("\u{1}".repeat(limits::USER_ID_MAX_BYTES)).unwrap();
        let erasure = Erasure { user, next_installation: InstallationId(u32::MAX) };
        let erasures = Erasures { erasures: vec![erasure; Erasures::MAX] };
        let bytes = serde_json::to_vec(&erasures).unwrap().len();
        let operation =
            OPERATIONS.iter().find(|operation| operation.path == path::RESTORE_ERASURES).unwrap();
        assert!(bytes <= operation.body_max_bytes, "{bytes}");
    }

    #[test]
    fn a_restore_takes_the_removals_of_the_longest_names() {
        let user = UserId::new("\u{1}".repeat(limits::USER_ID_MAX_BYTES)).unwrap();
        let device = "\u{1}".repeat(limits::DEVICE_NAME_MAX_BYTES).parse().unwrap();
        let removals = Removals { removals: vec![DeviceAddress { user, device }; Erasures::MAX] };
        let bytes = serde_json::to_vec(&removals).unwrap().len();
        let operation =
            OPERATIONS.iter().find(|operation| operation.path == path::RESTORE_REMOVALS).unwrap();
        assert!(bytes <= operation.body_max_bytes, "{bytes}");
    }
}
