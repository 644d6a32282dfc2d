//! Every operation of the HTTP interface, declared once: the router, authentication, metrics and the OpenAPI
//! description read this table.

use std::sync::Arc;

use axum::{extract::Request, response::Response, routing::MethodFilter};
use futures_util::future::BoxFuture;
use oncekey_api::{
    Code::{self, *},
    Problem, backup as backup_types, bundle, check as check_types, cluster as cluster_types,
    device, diagnosis as diagnosis_types,
    event::EVENT_STREAM,
    import as import_types, path, report, user,
};
use oncekey_raft::environment::MembershipChange;
use oncekey_state_machine::command;
use oncekey_types::{key, limits};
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
    forward::{UncheckedWrite, WriteRequest},
    handlers::{
        admin, backup, bundles, check, cluster, devices, diagnosis, events, import,
        metrics::{self, CONTENT_TYPE},
        reports, restore, status_page, tlog, users, version,
    },
    http::extract::QueryParams,
};

pub(crate) type Handler = fn(Request, Arc<App>) -> BoxFuture<'static, Response>;

/// Makes a [`Handler`] of a function that takes axum's extractors.
macro_rules! handler {
    ($function:path) => {
        |request, app| axum::handler::Handler::call($function, request, app)
    };
}
pub(crate) use handler;

/// The function of a forwarded operation that turns its request into a command; see [`forward`](crate::forward).
#[derive(Clone, Copy)]
pub(crate) enum ToCommand {
    /// A client writes to the shard of one user.
    Write(for<'a> fn(&'a App, &'a WriteRequest) -> Checking<'a, UncheckedWrite<'a>>),
    /// An operator begins a restore, in every shard.
    Restore(for<'a> fn(&'a App, &'a WriteRequest) -> Checking<'a, command::Restore>),
    /// An operator changes the membership.
    Membership(for<'a> fn(&'a App, &'a WriteRequest) -> Checking<'a, MembershipChange>),
}

type Checking<'a, T> = BoxFuture<'a, Result<T, Problem>>;

/// Boxes the future of an async function, so that a [`ToCommand`] can point to it.
macro_rules! boxed {
    ($function:path) => {
        |app, request| Box::pin($function(app, request))
    };
}

/// One method of one path.
pub(crate) struct Operation {
    pub(crate) method: HttpMethod,
    pub(crate) path: &'static str,
    /// For metrics, traces and the OpenAPI description.
    pub(crate) name: &'static str,
    pub(crate) handler: Handler,
    pub(crate) summary: &'static str,
    pub(crate) access: Access,
    /// Whether the access key of the user in the path is enough, too.
    pub(crate) takes_access_key: bool,
    /// What a leader on another node calls in place of the handler; none if the request is never forwarded.
    pub(crate) to_command: Option<ToCommand>,
    pub(crate) query: QueryParams,
    /// The JSON body, if it takes one.
    pub(crate) request: Option<Schemas>,
    /// The limit of that body, if it is not `http.body_max_bytes`.
    pub(crate) body_max_bytes: Option<usize>,
    pub(crate) reply: Reply,
    /// Its own problems. The description adds those of its path, body and authentication.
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
    /// 204 after a commit, with these headers.
    RoutedEmpty,
    /// 204.
    Empty,
    /// 200 with another type.
    Other(&'static str),
}

use Reply::{Empty, Json, Other, Routed, RoutedEmpty};
use ToCommand::{Membership, Restore, Write};

/// An operation of operators, unless [`by`](Operation::by) says otherwise.
const fn operation(
    method: HttpMethod,
    path: &'static str,
    name: &'static str,
    handler: Handler,
) -> Operation {
    Operation {
        method,
        path,
        name,
        handler,
        summary: "",
        access: Access::Operator,
        takes_access_key: false,
        to_command: None,
        query: QueryParams::None,
        request: None,
        body_max_bytes: None,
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

    /// Whether the admin listener serves it, too. The commands of operators know only that listener, while the tools of
    /// support and the account system reach only that for clients.
    pub(crate) fn is_on_both_listeners(&self) -> bool {
        matches!(self.access, Access::Support | Access::Erase)
    }

    /// Says who may call the operation.
    const fn by(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Lets the holders of the user's access key call it without a name.
    const fn or_anonymous(self) -> Self {
        Self { takes_access_key: true, ..self }
    }

    /// Gives it a summary for the OpenAPI description.
    const fn does(self, summary: &'static str) -> Self {
        Self { summary, ..self }
    }

    /// Lets a leader on another node derive the command from the request.
    const fn forwarded(self, to_command: ToCommand) -> Self {
        Self { to_command: Some(to_command), ..self }
    }

    const fn query(self, query: QueryParams) -> Self {
        Self { query, ..self }
    }

    const fn takes(self, body: Schemas) -> Self {
        Self { request: Some(body), ..self }
    }

    /// Gives its body another limit.
    const fn up_to(self, bytes: usize) -> Self {
        Self { body_max_bytes: Some(bytes), ..self }
    }

    const fn replies(self, reply: Reply) -> Self {
        Self { reply, ..self }
    }

    /// Lists the problems that it may respond with instead.
    const fn or(self, codes: &'static [&'static [Code]]) -> Self {
        Self { codes, ..self }
    }
}

const ONE_TIME_PREKEYS: &[Code] =
    &[PreKeyIdUsed, PoolFull, LimitExceeded, InvalidKey, InvalidSignature];
const SIGNED_PREKEY: &[Code] = &[InvalidKey, InvalidSignature, InvalidValidity];
const IMPORT: &[Code] = &[
    ImportConflict,
    UserErased,
    EpochChanged,
    TooManyDevices,
    SignatureMissing,
    NotReady,
    NoQuorum,
    Overloaded,
];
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
    operation(Get, path::USER, "user", handler!(users::user))
        .does("The devices of a user and its device list. Takes no key.")
        .by(Access::ReadUser)
        .or_anonymous()
        .replies(Routed(json::<user::User>))
        .or(&[&[UnknownUser]]),
    operation(Delete, path::USER, "erase", handler!(users::erase))
        .does("Erase a user, and free the name. With an Idempotency-Key, a retry spares the name's next owner. \
               Keep the reply's header Oncekey-Next-Registration with the name: a restore needs both.")
        .by(Access::Erase)
        .forwarded(Write(boxed!(users::erase_command)))
        .query(QueryParams::Erasure)
        .replies(RoutedEmpty)
        .or(&[&[MalformedHeader, UnknownUser]]),
    operation(Get, path::DIAGNOSIS, "diagnosis", handler!(diagnosis::diagnosis))
        .does("Why senders do or do not reach a user: devices, pools, limits and the log. Takes no key.")
        .by(Access::Support)
        .query(QueryParams::Sender)
        .replies(Json(json::<diagnosis_types::Diagnosis>))
        .or(&[&[UnknownUser, NoQuorum]]),
    operation(Post, path::USERS, "users", handler!(users::users))
        .does("The devices and device lists of several users. Takes no key.")
        .by(Access::ReadUser)
        .takes(json::<user::ReadUsers>)
        .replies(Json(json::<user::Users>))
        .or(&[&[LimitExceeded, ReplyTooLarge]]),
    operation(Put, path::DEVICE, "register", handler!(devices::register))
        .does("Register a device, or replace its registration.")
        .by(Access::Register)
        .forwarded(Write(boxed!(devices::register_command)))
        .takes(json::<device::Register>)
        .replies(Routed(json::<device::Registered>))
        .or(&[
            &[RegistrationChanged, UnknownDevice, EpochChanged, TooManyDevices, UserErased],
            DEVICE_LIST,
            ONE_TIME_PREKEYS,
            SIGNED_PREKEY,
        ]),
    operation(Delete, path::DEVICE, "remove", handler!(devices::remove))
        .does("Remove a device and all its keys.")
        .by(Access::Remove)
        .forwarded(Write(boxed!(devices::remove_command)))
        .query(QueryParams::Removal)
        .replies(RoutedEmpty)
        .or(&[&[UnknownUser, UnknownDevice, SeqMissing, StaleSeq, RegistrationChanged], &[RemovalNotAllowed]]),
    operation(Put, path::SIGNED_PREKEY, "replace_signed_prekey", handler!(devices::replace_signed_prekey))
        .does("Replace the signed prekey of a device.")
        .by(Access::Device)
        .forwarded(Write(boxed!(devices::replace_signed_prekey_command)))
        .takes(json::<device::ReplaceSignedPreKey>)
        .replies(Routed(json::<device::Pool>))
        .or(&[
            &[
                UnknownUser,
                UnknownDevice,
                StaleSeq,
                EpochChanged,
                RegistrationChanged,
                PreKeyIdUsed, LimitExceeded,
            ],
            SIGNED_PREKEY,
        ]),
    operation(Post, path::ONE_TIME_PREKEYS, "add_one_time_prekeys", handler!(devices::add_one_time_prekeys))
        .does("Add one-time prekeys to a pool of a device, or replace that pool.")
        .by(Access::Device)
        .forwarded(Write(boxed!(devices::add_one_time_prekeys_command)))
        .takes(json::<device::AddOneTimePreKeys>)
        .replies(Routed(json::<device::Pool>))
        .or(&[
            &[UnknownUser, UnknownDevice, StaleSeq, EpochChanged, RegistrationChanged],
            ONE_TIME_PREKEYS,
        ]),
    operation(Get, path::PREKEYS, "status", handler!(devices::status))
        .does("The keys of a device that the server has.")
        .by(Access::DeviceOrSupport)
        .query(QueryParams::PreKeyKind)
        .replies(Routed(json::<device::Status>))
        .or(&[&[UnknownUser, UnknownDevice]]),
    operation(Put, path::ACCESS_KEY, "put_access_key", handler!(devices::put_access_key))
        .does("Set or replace the access key of the device's user, with which contacts ask without a name.")
        .by(Access::Device)
        .forwarded(Write(boxed!(devices::put_access_key_command)))
        .takes(json::<device::PutAccessKey>)
        .replies(RoutedEmpty)
        .or(&[&[UnknownUser, UnknownDevice, RegistrationChanged, DeviceNotListed, StaleAccessKey, LimitExceeded]]),
    operation(Put, path::DEVICE_LIST, "put_device_list", handler!(users::put_device_list))
        .does("Store the next signed device list of a user.")
        .by(Access::DeviceList)
        .forwarded(Write(boxed!(users::put_device_list_command)))
        .takes(json::<key::DeviceList>)
        .replies(Routed(json::<user::DeviceListPut>))
        .or(&[&[UnknownUser, UserErased], DEVICE_LIST]),
    operation(Post, path::USER_BUNDLES, "fetch", handler!(bundles::fetch))
        .does("A bundle for each device of a user, each with a one-time prekey.")
        .by(Access::Fetch)
        .or_anonymous()
        .takes(json::<bundle::Fetch>)
        .replies(Routed(json::<bundle::Fetched>))
        .or(&[&[
            UnknownUser,
            UnknownDevice,
            OneTimePreKeyRequired,
            LimitExceeded,
            IdempotencyKeyReused,
            IdempotencyKeyTooShort,
        ]]),
    operation(Post, path::BUNDLES, "fetch_many", handler!(bundles::fetch_many))
        .does("Bundles of several users, each a fetch of its own.")
        .by(Access::Fetch)
        .takes(json::<bundle::FetchMany>)
        .replies(Json(json::<bundle::FetchedMany>))
        .or(&[&[LimitExceeded, ReplyTooLarge]]),
    operation(Get, path::EVENTS, "events", handler!(events::events))
        .does("Notifies a device of changes, as they happen.")
        .by(Access::Events)
        .query(QueryParams::Device)
        .replies(Other(EVENT_STREAM))
        .or(&[&[UnknownUser, UnknownDevice, RegistrationChanged, NoQuorum]]),
    operation(Post, path::REPORTS, "report", handler!(reports::report))
        .does("Report why handshakes failed, in numbers.")
        .by(Access::Report)
        .takes(json::<report::Report>)
        .or(&[&[LimitExceeded, TooManyReports]]),
    operation(Get, path::TLOG_CHECKPOINT, "tlog_checkpoint", handler!(tlog::checkpoint))
        .does("The head of the transparency log of an epoch, with its signatures (c2sp.org/tlog-tiles).")
        .by(Access::OpenRateLimited)
        .replies(Other(tlog::CHECKPOINT))
        .or(&[&[NotFound, NoQuorum]]),
    operation(Get, path::TLOG_TILE, "tlog_tile", handler!(tlog::tile))
        .does("A part of the transparency log of an epoch (c2sp.org/tlog-tiles).")
        .by(Access::OpenRateLimited)
        .replies(Other(tlog::TILE))
        .or(&[&[NotFound, NoQuorum]]),
    operation(Get, path::HEALTHZ, "healthz", handler!(admin::healthz))
        .does("Whether a load balancer should send clients to this node.")
        .by(Access::OpenUnlimited)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Serving>))
        .or(&[&[NotReady]]),
    operation(Get, path::LIVEZ, "livez", handler!(admin::livez))
        .does("Whether the process runs.")
        .by(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Health>)),
    operation(Get, path::READYZ, "readyz", handler!(admin::readyz))
        .does("Whether the node can serve all shards.")
        .by(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Json(json::<cluster_types::Health>))
        .or(&[&[NotReady]]),
    operation(Get, path::METRICS, "metrics", handler!(metrics::metrics))
        .does("Metrics for Prometheus.")
        .by(Access::OpenOnAdmin)
        .query(QueryParams::Any)
        .replies(Other(CONTENT_TYPE)),
    operation(Get, path::OPENAPI, "openapi", handler!(admin::openapi))
        .does("This description.")
        .replies(Other("application/json")),
    operation(Get, path::CLUSTER, "cluster", handler!(cluster::cluster))
        .does("The cluster as this node sees it.")
        .query(QueryParams::State)
        .replies(Json(json::<cluster_types::Cluster>)),
    operation(Get, path::STATUS_PAGE, "status_page", handler!(status_page::page))
        .does("A page that shows the cluster. It asks for a token itself.")
        .by(Access::OpenOnAdmin)
        .replies(Other("text/html")),
    operation(Post, path::CLUSTER_REPLACE, "replace", handler!(cluster::replace))
        .does("Replace a lost node by a new one.")
        .forwarded(Membership(boxed!(cluster::replace_change)))
        .takes(json::<cluster_types::Replace>)
        .or(&[&[UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_INIT, "init", handler!(cluster::init))
        .does("Form a cluster of this node and others, all of them new.")
        .takes(json::<cluster_types::Init>)
        .or(&[&[LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_JOIN, "join", handler!(cluster::join))
        .does("Admit nodes that have asked to join, or cancel their drain.")
        .forwarded(Membership(boxed!(cluster::join_change)))
        .takes(json::<cluster_types::Join>)
        .or(&[&[LimitExceeded, UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_DRAIN, "drain", handler!(cluster::drain))
        .does("Move everything away from nodes, then remove them.")
        .forwarded(Membership(boxed!(cluster::drain_change)))
        .takes(json::<cluster_types::Drain>)
        .or(&[&[LimitExceeded, UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_PAUSE, "pause", handler!(cluster::pause))
        .does("Pause a node, so that it leads no shard while another node can, or resume it.")
        .forwarded(Membership(boxed!(cluster::pause_change)))
        .takes(json::<cluster_types::Pause>)
        .or(&[&[UnknownNode, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_REGIONS, "regions", handler!(cluster::regions))
        .does("Choose the regions that vote, in the order in which they should lead.")
        .forwarded(Membership(boxed!(cluster::regions_change)))
        .takes(json::<cluster_types::Regions>)
        .or(&[&[LimitExceeded, MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_SPLIT, "split", handler!(cluster::split))
        .does("Split shards until there are so many, or as many as fit the nodes.")
        .forwarded(Membership(boxed!(cluster::split_change)))
        .takes(json::<cluster_types::Split>)
        .or(&[&[MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_FINALIZE, "finalize", handler!(version::finalize))
        .does("Raise the cluster version after an upgrade. No node can be downgraded afterwards.")
        .forwarded(Membership(boxed!(version::finalize_change)))
        .takes(json::<oncekey_api::version::Finalize>)
        .or(&[&[MembershipConflict, NoQuorum]]),
    operation(Post, path::CLUSTER_CHECK, "check", handler!(check::check))
        .does("Have every node scrub its replicas, or see how far they are.")
        .takes(json::<check_types::Check>)
        .replies(Json(json::<check_types::CheckStatus>))
        .or(&[&[NotReady]]),
    operation(Get, path::BACKUP, "backup_plan", handler!(backup::plan))
        .does("What there is to back up.")
        .replies(Json(json::<backup_types::Plan>))
        .or(&[&[NotReady]]),
    operation(Post, path::BACKUP, "record_backup", handler!(backup::record))
        .does("Record that a backup is complete.")
        .forwarded(Membership(boxed!(backup::record_change)))
        .takes(json::<backup_types::Completed>)
        .or(&[&[NoQuorum]]),
    operation(Get, path::BACKUP_USERS, "backup_users", handler!(backup::users))
        .does("The users from oncekey-backup-from to this hash, as frames: a length of four bytes and a chunk.")
        .replies(Other("application/octet-stream"))
        .or(&[&[NotReady, NoQuorum]]),
    operation(Get, path::BACKUP_REPLICA, "backup_replica", handler!(backup::replica))
        .does("The same from this node's replica, without a quorum. May lack the newest entries.")
        .replies(Other("application/octet-stream"))
        .or(&[&[NotReady]]),
    operation(Post, path::RESTORE, "restore", handler!(restore::begin))
        .does("Begin to fill a new cluster from a backup. With epoch 0, only ask in which epoch that has begun.")
        .forwarded(Restore(boxed!(restore::begin_command)))
        .takes(json::<backup_types::Restore>)
        .replies(Json(json::<backup_types::Restored>))
        .or(&[&[ClusterNotNew, NoQuorum]]),
    operation(Post, path::RESTORE_RECORDS, "restore_records", handler!(restore::records))
        .does("Add a chunk of a backup, which is the body, to the new cluster.")
        .or(&[&[ClusterNotNew, EpochChanged, InvalidBody, LimitExceeded, BodyTooLarge, NoQuorum]]),
    operation(Post, path::RESTORE_ERASURES, "restore_erasures", handler!(restore::erasures))
        .does("Erase the users of the backup who have these names. Send it after all chunks.")
        .takes(json::<backup_types::Erasures>)
        .or(&[&[ClusterNotNew, EpochChanged, LimitExceeded, NoQuorum]]),
    operation(Post, path::RESTORE_END, "restore_end", handler!(restore::end))
        .does("Finish the restore. The cluster serves clients from then on.")
        .replies(Json(json::<backup_types::Restored>))
        .or(&[&[ClusterNotNew, EpochChanged, NoQuorum]]),
    operation(Post, path::IMPORT, "import_device", handler!(import::import))
        .does("Import a device and its keys from another prekey server.")
        .forwarded(Write(boxed!(import::import_command)))
        .takes(json::<import_types::Device>)
        .up_to(limits::IMPORT_LINE_MAX_BYTES)
        .replies(Json(json::<import_types::Imported>))
        .or(&[IMPORT, ONE_TIME_PREKEYS, SIGNED_PREKEY]),
    operation(Post, path::IMPORT_DRY_RUN, "import_dry_run", handler!(import::dry_run))
        .does("Check whether a device would be imported. Changes nothing.")
        .takes(json::<import_types::Device>)
        .up_to(limits::IMPORT_LINE_MAX_BYTES)
        .replies(Json(json::<import_types::Imported>))
        .or(&[IMPORT, ONE_TIME_PREKEYS, SIGNED_PREKEY]),
];
