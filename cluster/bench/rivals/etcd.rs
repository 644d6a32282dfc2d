//! etcd: three nodes, which sync every write before they acknowledge it. A fetch takes two round trips, because
//! etcd cannot delete the first key of a range. One transaction reads the device and the first key of each pool, and another
//! deletes these keys. If somebody else was faster, the fetch tries that pool again.
//!
//! The read is serializable: one node answers it without asking the others.
//!
//! The messages have the few fields of etcd's `rpc.proto` and `kv.proto` that are used here.

use anyhow::{Context, Result, ensure};
use prost::Message;
use tonic::{
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use super::{
    servers::{Servers, command},
    store::{Fetch, Store, Taken, Upload},
};

const NODES: usize = 3;
/// Connections; a few, as one takes a lock per message.
const CONNECTIONS: usize = 4;
/// Operations in one transaction; the servers are started with this limit.
const TXN_OPS_MAX: usize = 1_000;
/// Room for the keys and every change of them.
const QUOTA_BYTES: u64 = 32 << 30;

const TXN: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
const STATUS: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");

/// Starts the nodes, and returns their ports, first that of the leader.
pub(super) async fn start(servers: &mut Servers) -> Result<Vec<u16>> {
    let mut ports = [[0; 2]; NODES];
    for port in ports.as_flattened_mut() {
        *port = servers.port()?;
    }
    start_nodes(servers, ports)?;
    let leader = leader(servers, ports).await?;
    let mut ports = ports.map(|[client, _]| client);
    ports.sort_by_key(|port| *port != leader);
    Ok(ports.into())
}

fn start_nodes(servers: &mut Servers, ports: [[u16; 2]; NODES]) -> Result<()> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let members = ports.iter().enumerate().map(|(id, [_, peer])| format!("n{id}={}", url(*peer)));
    let members = members.collect::<Vec<_>>().join(",");
    for (id, [client, peer]) in ports.into_iter().enumerate() {
        let name = format!("n{id}");
        let data = servers.dir().join(&name).display().to_string();
        let (client, peer) = (url(client), url(peer));
        let arguments = [
            ("name", &*name),
            ("data-dir", &data),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &members),
            ("quota-backend-bytes", &QUOTA_BYTES.to_string()),
            ("max-txn-ops", &TXN_OPS_MAX.to_string()),
            ("logger", "zap"),
            ("log-level", "warn"),
        ];
        let mut server = command("etcd", None);
        server.args(arguments.map(|(option, value)| format!("--{option}={value}")));
        servers.start(&name, server)?;
    }
    Ok(())
}

/// The port of the node that leads, once all answer.
async fn leader(servers: &mut Servers, ports: [[u16; 2]; NODES]) -> Result<u16> {
    servers
        .until("a leader of etcd", async || {
            let mut leader = None;
            for [port, _] in ports {
                let channel = endpoint(port)?.connect().await?;
                let status: StatusResponse = call(&channel, STATUS, ()).await?;
                ensure!(status.leader != 0, "no leader");
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    leader = Some(port);
                }
            }
            leader.context("no node leads")
        })
        .await
}

pub(super) struct Etcd {
    channel: Channel,
}

impl Etcd {
    pub(super) async fn connect(port: u16) -> Result<Self> {
        let (channel, changes) = Channel::balance_channel(CONNECTIONS);
        for number in 0..CONNECTIONS {
            let change = tonic::transport::channel::Change::Insert(number, endpoint(port)?);
            changes.send(change).await?;
        }
        Ok(Self { channel })
    }

    async fn transact(&self, success: Vec<RequestOp>) -> Result<Vec<ResponseOp>> {
        let response: TxnResponse = call(&self.channel, TXN, TxnRequest { success }).await?;
        Ok(response.responses)
    }

    /// Deletes the keys that were `found`, and returns for each whether it was still there.
    async fn delete(&self, found: &[(usize, KeyValue)]) -> Result<Vec<bool>> {
        let deletions = found.iter().map(|(_, found)| RequestOp {
            delete: Some(DeleteRangeRequest { key: found.key.clone() }),
            ..RequestOp::default()
        });
        let responses = self.transact(deletions.collect()).await?;
        let has_deleted =
            |response: ResponseOp| response.delete.is_some_and(|delete| delete.deleted == 1);
        Ok(responses.into_iter().map(has_deleted).collect())
    }
}

impl Store for Etcd {
    async fn register(&self, device: &str, record: Vec<u8>, upload: Upload) -> Result<()> {
        let mut operations = puts(upload);
        operations.push(put(device.into(), record));
        self.transact(operations).await.map(drop)
    }

    async fn add(&self, upload: Upload) -> Result<()> {
        self.transact(puts(upload)).await.map(drop)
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

fn puts(Upload { pool, keys }: Upload) -> Vec<RequestOp> {
    let name = |id: u32| [pool.as_bytes(), b"/", &id.to_be_bytes()].concat();
    keys.into_iter().map(|key| put(name(key.id), key.bytes)).collect()
}

fn put(key: Vec<u8>, value: Vec<u8>) -> RequestOp {
    RequestOp { put: Some(PutRequest { key, value }), ..RequestOp::default() }
}

/// Reads the first key from `start` up to `end`. If that is empty, it reads only `start`.
fn first(start: String, end: String) -> RequestOp {
    let range =
        RangeRequest { key: start.into(), range_end: end.into(), limit: 1, serializable: true };
    RequestOp { range: Some(range), ..RequestOp::default() }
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
}

#[derive(Clone, PartialEq, Message)]
struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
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
