//! etcd: three nodes, which sync every write before they acknowledge it. A pop reads the first key of the
//! pool and deletes it; if somebody else was faster, nothing is deleted, and it tries again.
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

use super::servers::{Servers, command, value};
use crate::population::KEYS_PER_USER;

const NODES: usize = 3;
/// Connections; a few, as one takes a lock per message.
const CONNECTIONS: usize = 4;
/// Operations in one transaction of the load; the servers are started with this limit.
const TXN_OPS_MAX: usize = 1_000;
/// Room for the load and every change of it.
const QUOTA_BYTES: u64 = 8 << 30;

const RANGE: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/Range");
const DELETE: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/DeleteRange");
const TXN: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
const STATUS: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");

/// Starts and fills the nodes; gives the port of the leader.
pub(super) async fn start(servers: &mut Servers, users: u32) -> Result<u16> {
    let mut ports = [[0; 2]; NODES];
    for port in ports.as_flattened_mut() {
        *port = servers.port()?;
    }
    start_nodes(servers, ports)?;
    load(leader(servers, ports).await?, users).await?;
    // Its state in memory is slow for a long time after many writes.
    servers.stop().await?;
    start_nodes(servers, ports)?;
    leader(servers, ports).await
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
        let arguments = arguments.map(|(option, value)| format!("--{option}={value}"));
        servers.start(&name, command("etcd", None), arguments)?;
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

async fn load(port: u16, users: u32) -> Result<()> {
    let channel = endpoint(port)?.connect().await?;
    let mut puts = Vec::with_capacity(TXN_OPS_MAX);
    for user in 0..users {
        puts.extend((1..=KEYS_PER_USER).map(|id| {
            let key = [&b"opk/"[..], &user.to_be_bytes(), b"/", &id.to_be_bytes()].concat();
            RequestOp { put: Some(PutRequest { key, value: value(id).to_vec() }) }
        }));
        if puts.len() + KEYS_PER_USER as usize > TXN_OPS_MAX || user + 1 == users {
            let () = call(&channel, TXN, TxnRequest { success: std::mem::take(&mut puts) }).await?;
        }
    }
    Ok(())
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

    /// Pops the key with the lowest id.
    pub(super) async fn pop(&self, user: u32) -> Result<Option<Vec<u8>>> {
        let pool = |end: &[u8]| [&b"opk/"[..], &user.to_be_bytes(), end].concat();
        // `0` comes after `/`.
        let first =
            RangeRequest { key: pool(b"/"), range_end: pool(b"0"), limit: 1, serializable: true };
        loop {
            let found: RangeResponse = call(&self.channel, RANGE, first.clone()).await?;
            let Some(KeyValue { key, value }) = found.kvs.into_iter().next() else {
                return Ok(None);
            };
            let answer: DeleteRangeResponse =
                call(&self.channel, DELETE, DeleteRangeRequest { key }).await?;
            if answer.deleted == 1 {
                return Ok(Some(value));
            }
        }
    }
}

fn endpoint(port: u16) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.tcp_nodelay(true))
}

async fn call<Q, A>(channel: &Channel, path: PathAndQuery, question: Q) -> Result<A>
where
    Q: Message + Send + Sync + 'static,
    A: Message + Default + Send + Sync + 'static,
{
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await?;
    let codec = ProstCodec::<Q, A>::default();
    Ok(grpc.unary(tonic::Request::new(question), path, codec).await?.into_inner())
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
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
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
