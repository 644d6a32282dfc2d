//! etcd: three nodes, which sync every write before they acknowledge it. A fetch takes two round
//! trips, because etcd cannot delete the first key of a range. One transaction reads the device and
//! the first key of each pool, and another deletes these keys. If somebody else was faster, the
//! fetch tries that pool again.
//!
//! The read is serializable: one node answers it without asking the others.
//!
//! The messages have the few fields of etcd's `rpc.proto` and `kv.proto` that are used here.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use prost::Message;
use tonic::{
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use super::{
    connections::Connect,
    servers::{Servers, command},
    store::{Fetch, Found, Store, Taken, Upload},
};

const NODES: usize = 3;
/// Connections; a few, as one takes a lock per message.
pub(super) const CONNECTIONS: usize = 4;
/// Operations in one transaction; the servers are started with this limit.
const TXN_OPS_MAX: usize = 1_000;
/// Room for the keys and every change of them.
const QUOTA_BYTES: u64 = 32 << 30;

const TXN: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
const STATUS: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");
const MOVE_LEADER: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.Maintenance/MoveLeader");

/// The ports of a node.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) peer: u16,
    /// Where the other nodes reach `peer`.
    pub(super) advertised: u16,
}

/// Starts the nodes, and returns their ports, first that of the leader.
pub(super) async fn start(servers: &mut Servers) -> Result<Vec<u16>> {
    let mut nodes = Vec::new();
    for _ in 0..NODES {
        let peer = servers.port()?;
        nodes.push(Ports { client: servers.port()?, peer, advertised: peer });
    }
    for id in 0..NODES {
        servers.start(&format!("n{id}"), server(servers.dir(), &nodes, id))?;
    }

    let mut ports = Vec::from_iter(nodes.iter().map(|node| node.client));
    let leader = servers.until("a leader of etcd", async || leader(&ports).await).await?;
    ports.swap(0, leader);
    Ok(ports)
}

/// The command for the node at the position `id` of `nodes`, with its data below `dir`.
pub(super) fn server(dir: &Path, nodes: &[Ports], id: usize) -> Command {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let members =
        nodes.iter().enumerate().map(|(id, node)| format!("n{id}={}", url(node.advertised)));
    let Ports { client, peer, advertised } = nodes[id];
    let arguments = [
        ("name", format!("n{id}")),
        ("data-dir", format!("{}/n{id}", dir.display())),
        ("listen-client-urls", url(client)),
        ("advertise-client-urls", url(client)),
        ("listen-peer-urls", url(peer)),
        ("initial-advertise-peer-urls", url(advertised)),
        ("initial-cluster", Vec::from_iter(members).join(",")),
        ("quota-backend-bytes", QUOTA_BYTES.to_string()),
        ("max-txn-ops", TXN_OPS_MAX.to_string()),
    ];

    let mut server = command("etcd", None);
    server.args(arguments.map(|(option, value)| format!("--{option}={value}")));
    server.args(["--logger=zap", "--log-level=warn"]);
    server
}

/// The position of the leader in `ports`. All these nodes must know a leader.
pub(super) async fn leader(ports: &[u16]) -> Result<usize> {
    let mut leader = None;
    for (position, &port) in ports.iter().enumerate() {
        let status = status(port).await?;
        ensure!(status.leader != 0, "no leader");
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(position);
        }
    }
    leader.context("no node leads")
}

/// Transfers leadership to the node at the position `target` of `ports`.
pub(super) async fn move_leader(ports: &[u16], target: usize) -> Result<()> {
    let header = status(ports[target]).await?.header.context("a status has no header")?;
    let channel = endpoint(ports[leader(ports).await?])?.connect().await?;
    call(&channel, MOVE_LEADER, MoveLeaderRequest { target_id: header.member_id }).await
}

async fn status(port: u16) -> Result<StatusResponse> {
    call(&endpoint(port)?.connect().await?, STATUS, ()).await
}

pub(super) struct Etcd {
    channel: Channel,
}

impl Connect for Etcd {
    const IS_MULTIPLEXED: bool = true;

    async fn connect(port: u16, connections: usize) -> Result<Self> {
        let (channel, changes) = Channel::balance_channel(connections);
        for number in 0..connections {
            let change = tonic::transport::channel::Change::Insert(number, endpoint(port)?);
            changes.send(change).await?;
        }
        Ok(Self { channel })
    }
}

impl Etcd {
    /// The value of `key` at this node.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let mut responses = self.transact(vec![first(key.to_owned(), String::new())]).await?;
        Ok(responses.pop().and_then(|response| Some(response.range?.kvs.pop()?.value)))
    }

    async fn transact(&self, success: Vec<RequestOp>) -> Result<Vec<ResponseOp>> {
        let response: TxnResponse = call(&self.channel, TXN, TxnRequest { success }).await?;
        Ok(response.responses)
    }

    /// Deletes the keys that were `found`, and returns for each whether it was still there.
    async fn delete(&self, found: &[(usize, KeyValue)]) -> Result<Vec<bool>> {
        let deletions = found.iter().map(|(_, found)| RequestOp {
            delete: Some(DeleteRangeRequest { key: found.key.clone(), range_end: Vec::new() }),
            ..RequestOp::default()
        });
        let responses = self.transact(deletions.collect()).await?;
        let has_deleted =
            |response: ResponseOp| response.delete.is_some_and(|delete| delete.deleted == 1);
        Ok(responses.into_iter().map(has_deleted).collect())
    }
}

impl Store for Etcd {
    async fn register(&self, device: &str, record: Vec<u8>, uploads: Vec<Upload>) -> Result<()> {
        let mut operations = Vec::from_iter(uploads.into_iter().flat_map(writes));
        operations.push(put(device.into(), record));
        self.transact(operations).await.map(drop)
    }

    async fn update(&self, device: &str, record: Vec<u8>) -> Result<()> {
        self.transact(vec![put(device.into(), record)]).await.map(drop)
    }

    async fn read(&self, device: &str, pools: Option<&[String; 2]>) -> Result<Found> {
        let mut reads = vec![first(device.to_owned(), String::new())];
        reads.extend(pools.into_iter().flatten().map(|pool| count_keys(pool)));
        let responses = self.transact(reads).await?;

        let mut ranges = responses.into_iter().filter_map(|response| response.range);
        let record = ranges.next().and_then(|mut range| Some(range.kvs.pop()?.value));
        let mut count = || ranges.next().map_or(0, |range| range.count).try_into();
        Ok(Found { record, counts: [count()?, count()?] })
    }

    async fn add(&self, uploads: Vec<Upload>) -> Result<()> {
        self.transact(uploads.into_iter().flat_map(writes).collect()).await.map(drop)
    }

    async fn take(&self, Fetch { device, pools, .. }: Fetch<'_>) -> Result<Taken> {
        let mut keys = vec![None; pools.len()];
        let mut wanted = Vec::from_iter(0..pools.len());
        loop {
            // `0` comes after `/`.
            let first_key =
                |&pool: &usize| first(format!("{}/", pools[pool]), format!("{}0", pools[pool]));
            let reads = [first(device.to_owned(), String::new())]
                .into_iter()
                .chain(wanted.iter().map(first_key));
            let responses = self.transact(reads.collect()).await?;
            let mut read = responses.into_iter().map(|response| response.range?.kvs.pop());
            let record = read.next().flatten().context("no such device")?.value;
            let found = Vec::from_iter(
                wanted.drain(..).zip(read).filter_map(|(pool, key)| Some((pool, key?))),
            );
            let deleted = self.delete(&found).await?;
            for ((pool, found), is_deleted) in found.into_iter().zip(deleted) {
                if is_deleted {
                    keys[pool] = Some(found.value);
                } else {
                    wanted.push(pool);
                }
            }
            if wanted.is_empty() {
                return Ok(Taken { record, keys });
            }
        }
    }
}

fn writes(Upload { pool, keys, replace }: Upload) -> Vec<RequestOp> {
    let name = |id: u32| [pool.as_bytes(), b"/", &id.to_be_bytes()].concat();
    let deletion = keys.first().filter(|_| replace).map(|first| RequestOp {
        delete: Some(DeleteRangeRequest { key: name(0), range_end: name(first.id) }),
        ..RequestOp::default()
    });
    let puts = keys.into_iter().map(|key| put(name(key.id), key.bytes));
    deletion.into_iter().chain(puts).collect()
}

fn put(key: Vec<u8>, value: Vec<u8>) -> RequestOp {
    RequestOp { put: Some(PutRequest { key, value }), ..RequestOp::default() }
}

/// Reads the first key from `start` up to `end`. If that is empty, it reads only `start`.
fn first(start: String, end: String) -> RequestOp {
    let range = RangeRequest { limit: 1, ..range(start, end) };
    RequestOp { range: Some(range), ..RequestOp::default() }
}

fn count_keys(pool: &str) -> RequestOp {
    let range = RangeRequest { count_only: true, ..range(format!("{pool}/"), format!("{pool}0")) };
    RequestOp { range: Some(range), ..RequestOp::default() }
}

fn range(start: String, end: String) -> RangeRequest {
    let (key, range_end) = (start.into(), end.into());
    RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() }
}

fn endpoint(port: u16) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.tcp_nodelay(true))
}

async fn call<Q, A>(channel: &Channel, path: PathAndQuery, request: Q) -> Result<A>
where
    Q: Message + Send + Sync + 'static,
    A: Message + Default + Send + Sync + 'static,
{
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await?;
    let codec = ProstCodec::<Q, A>::default();
    Ok(grpc.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}

#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    limit: i64,
    #[prost(bool, tag = "7")]
    serializable: bool,
    #[prost(bool, tag = "9")]
    count_only: bool,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteRangeResponse {
    #[prost(int64, tag = "2")]
    deleted: i64,
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteRangeRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteRangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnResponse {
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
struct MoveLeaderRequest {
    #[prost(uint64, tag = "1")]
    target_id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}
