//! An attacker who has a node's disk, certificate and addresses, and speaks the peer protocol in its place.
//!
//! Frames are encoded by hand, as an attacker would. Their format is defined in `transport::wire` of
//! `oncekey-raft`; a field that is added there must be added here.

use std::{
    collections::BTreeMap,
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use bincode::error::DecodeError;
use oncekey_harness::Cluster;
use oncekey_types::NodeId;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    version::TLS13,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

/// Version of the peer protocol that is spoken here.
const PROTOCOL: u32 = 6;
/// A log position that no node has reached, and a proof that nobody made.
const AHEAD: (u64, u64) = (1 << 40, 1);
/// The same as nodes greet with it.
const PROGRESS: (u64, u64, u64, u64) = (5, AHEAD.0, AHEAD.0, AHEAD.1);

/// Behind the head of a reply: it is no reason why there is none.
const OK: u8 = 0;
/// The kind of a ping among requests.
const PING: u8 = 9;

/// The fields of a greeting. The last one says whether the connection is only for a query.
type Greeting = ((u32, u32), String, u64, u64, (u64, u64, u64, u64), (String, String), u32);

/// A node's identity in the hands of an attacker. The node itself is stopped.
pub(crate) struct Compromised {
    node: NodeId,
    address: SocketAddr,
    identity: Identity,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

/// What the attacker needs of `identity.json`.
#[derive(Deserialize)]
struct Identity {
    cluster: String,
    incarnation: u64,
}

/// How the attacker answers nodes that connect to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lie {
    /// "Your disk is an old copy", with a forged proof.
    OldDisk,
    /// "I know you with another disk."
    OtherDisk,
    /// "You were removed from the cluster." Each query gets this reply from another id.
    Removed,
    /// Nothing, on a connection that stays open.
    Silence,
    /// Bytes that are no message.
    Garbage,
    /// "Welcome. I lead all shards."
    Leader,
}

impl Lie {
    /// Those that must harm nobody.
    pub(crate) const ALL: [Self; 5] =
        [Self::OldDisk, Self::OtherDisk, Self::Removed, Self::Silence, Self::Garbage];

    fn frame(self, node: NodeId, incarnation: u64) -> Option<Result<Vec<u8>>> {
        // Ordinals of `HelloReply`.
        match self {
            Self::Leader => Some(encode((0u32, PROTOCOL, node.0, incarnation, PROGRESS))),
            Self::OldDisk => Some(encode((5u32, PROGRESS))),
            Self::OtherDisk => Some(encode((4u32,))),
            Self::Removed => Some(encode((6u32,))),
            Self::Silence => None,
            Self::Garbage => Some(Ok(vec![0xff; 100])),
        }
    }

    /// The reply to a query, if the lie needs one. `earlier` queries came before.
    fn answer(self, node: NodeId, earlier: usize) -> Option<Result<Vec<u8>>> {
        let refused = || {
            let (ok, refused, removed) = (0u32, 1u32, 1u32);
            let no_members = (0u64, BTreeMap::<u64, (String, String)>::new());
            let id = (0..=earlier).fold(node, |id, _| id.next());
            let reply = encode((ok, refused, removed, no_members))?;
            encode((2u32, id.0, reply.as_slice()))
        };
        (self == Self::Removed).then(refused)
    }
}

impl Compromised {
    /// Stops `node`, which must use TLS, and takes its place.
    pub(crate) async fn take(cluster: &mut Cluster, node: NodeId) -> Result<Self> {
        cluster.stop(node).await?;
        let data = cluster.data_dir(node).context("the node has no data folder")?;
        let identity = serde_json::from_slice(&fs::read(data.join("identity.json"))?)?;
        let certs = cluster.certs().context("the cluster was built without TLS")?;
        let (connector, acceptor) = tls(
            &certs.ca(),
            &certs.file(&format!("node-{node}.pem")),
            &certs.file(&format!("node-{node}-key.pem")),
        )?;
        let address = cluster.peer(node).parse()?;
        Ok(Self { node, address, identity, connector, acceptor })
    }

    /// Greets `other` as the member that it was.
    pub(crate) async fn connect(&self, cluster: &Cluster, other: NodeId) -> Result<Connection> {
        let stream = TcpStream::connect(cluster.peer(other)).await?;
        let name = format!("node-{other}.{}.oncekey", self.identity.cluster);
        let mut stream = self.connector.connect(ServerName::try_from(name)?, stream).await?;
        let Identity { cluster, incarnation } = &self.identity;
        let member = (self.address.to_string(), "");
        let serve_data = (0u32, other.0, 0u32);
        let hello =
            ((PROTOCOL, PROTOCOL), cluster, self.node.0, incarnation, PROGRESS, member, serve_data);
        write(&mut stream, &encode(hello)?).await?;
        let reply = read(&mut stream).await?;
        ensure!(reply.first() == Some(&0), "node {other} does not let it in: {reply:?}");
        Ok(Connection { stream })
    }

    /// Answers every node that connects with `lie`.
    pub(crate) fn answer(&self, lie: Lie) -> Result<Answering> {
        let socket = match self.address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(self.address)?;
        let (node, incarnation) = (self.node, self.identity.incarnation);
        let reply = move |greeting: &[u8], heard: &Heard| {
            heard.greetings.fetch_add(1, Ordering::Relaxed);
            let (.., purpose) = decode::<Greeting>(greeting)?.0;
            let is_query = purpose == 1;
            let answer =
                is_query.then(|| lie.answer(node, heard.queries.fetch_add(1, Ordering::Relaxed)));
            answer.flatten().or_else(|| lie.frame(node, incarnation)).transpose()
        };
        let listener = socket.listen(64)?;
        let heard = Arc::new(Heard::default());
        let mut tasks = JoinSet::new();
        let acceptor = self.acceptor.clone();
        tasks.spawn(answer_all(listener, acceptor, reply, Arc::clone(&heard)));
        Ok(Answering { heard, tasks })
    }
}

async fn answer_all(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    reply: impl Fn(&[u8], &Heard) -> Result<Option<Vec<u8>>> + Copy + Send + 'static,
    heard: Arc<Heard>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let (acceptor, heard) = (acceptor.clone(), Arc::clone(&heard));
        connections.spawn(async move {
            let mut stream = acceptor.accept(stream).await?;
            let greeting = read(&mut stream).await?;
            if let Some(frame) = reply(&greeting, &heard).map_err(io::Error::other)? {
                write(&mut stream, &frame).await?;
            }
            answer_pings(&mut stream).await
        });
        while connections.try_join_next().is_some() {}
    }
}

/// Says to lead all shards, with the last possible entry and log time, until the other side gives up.
async fn answer_pings(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    let read_point = Some((u64::MAX, 0u64, u64::MAX, false));
    let leads: BTreeMap<_, _> =
        (0..oncekey_types::limits::SHARDS_MAX).map(|shard| (shard, read_point)).collect();
    loop {
        let request = read(stream).await?;
        let (id, kind) = match decode::<(u64, (u64, u64), u8)>(&request) {
            Ok(((id, _, kind), _)) => (id, kind),
            Err(error) => return Err(io::Error::other(error)),
        };
        if kind != PING {
            continue;
        }
        let (neighbours, can_lead) = (0u8, true);
        let pong = encode((id, AHEAD, OK, &leads, PROGRESS, neighbours, can_lead))
            .map_err(io::Error::other)?;
        write(stream, &pong).await?;
    }
}

#[derive(Default)]
struct Heard {
    greetings: AtomicUsize,
    /// Those greetings that only ask something.
    queries: AtomicUsize,
}

/// A false message.
pub(crate) struct Answering {
    heard: Arc<Heard>,
    tasks: JoinSet<()>,
}

impl Answering {
    /// How many greetings were answered.
    pub(crate) fn greetings(&self) -> usize {
        self.heard.greetings.load(Ordering::Relaxed)
    }

    /// How many of them only asked something.
    pub(crate) fn queries(&self) -> usize {
        self.heard.queries.load(Ordering::Relaxed)
    }

    /// Stops answering. The address is free afterwards.
    pub(crate) async fn end(mut self) {
        self.tasks.shutdown().await;
    }
}

/// A connection to a node that takes the attacker for a member.
pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Request<'a> {
    Ping,
    /// A command as it is, without a client's request.
    Submit {
        shard: u16,
        command: Command<'a>,
    },
    /// What a client's request asks for, as the other nodes encode it.
    Write {
        shard: u16,
        request: &'a [u8],
    },
    /// Vote for `candidate`, which claims to have the longest log and the leader's consent.
    Vote {
        shard: u16,
        candidate: u64,
        term: u64,
    },
    /// Follow `leader`, which claims to be elected.
    Follow {
        shard: u16,
        leader: u64,
        term: u64,
    },
    TransferLeadership {
        shard: u16,
        to: u64,
    },
}

/// A command of the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Command<'a> {
    /// In the name of nobody.
    RemoveDevice { user: &'a str, device: u32 },
    /// Give up users, as the source of a split does.
    Release,
    /// Take over users, as the target of a split does.
    Ingest,
    /// Forget all device lists that wait for the transparency log.
    Dequeue,
}

impl Command<'_> {
    fn encode(self) -> Result<Vec<u8>> {
        let (lower_half, none) = ((0u64, 1u64 << 31), 0u8);
        // Each begins with its ordinal.
        match self {
            Self::RemoveDevice { user, device } => {
                let by_operator = (None::<u8>, 3u32);
                encode((3u32, user, device, None::<u64>, 1u32, by_operator))
            }
            Self::Dequeue => encode((7u32, 2u32, u64::MAX)),
            Self::Release => encode((8u32, lower_half)),
            Self::Ingest => encode((9u32, lower_half, AHEAD.0, 0u64, none, none, none, none)),
        }
    }
}

impl Request<'_> {
    fn encode(self) -> Result<Vec<u8>> {
        const ID: u64 = 1;
        // The numbers after the head are the kinds of requests.
        match self {
            Self::Ping => encode((ID, AHEAD, PING)),
            Self::Submit { shard, command } => {
                let (commands, traces) = (1u8, 0u8);
                let head = encode((ID, AHEAD, 7u8, shard, commands))?;
                Ok([head, command.encode()?, encode(traces)?].concat())
            }
            Self::Write { shard, request } => encode((ID, AHEAD, 15u8, shard, request, None::<u8>)),
            Self::Vote { shard, candidate, term } => {
                let leader = (term, candidate);
                let transfer_from = Some((leader, true));
                let vote = ((leader, false), Some((leader, AHEAD.0)), transfer_from);
                encode((ID, AHEAD, 2u8, shard, false, vote))
            }
            Self::Follow { shard, leader, term } => {
                let append = (((term, leader), true), 0u8, 0u8, 0u8);
                encode((ID, AHEAD, 1u8, shard, append))
            }
            Self::TransferLeadership { shard, to } => encode((ID, AHEAD, 8u8, shard, 1u32, to)),
        }
    }
}

/// The kind of an answer, as far as an attacker cares.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reaction {
    /// The request was carried out.
    Done,
    /// The other node refuses.
    Refused,
    /// The other node does not lead the shard.
    NotLeader,
}

impl Connection {
    pub(crate) async fn ask(&mut self, request: Request<'_>) -> Result<Reaction> {
        self.send(request).await?;
        let frame = read(&mut self.stream).await?;
        let (_, head) = decode::<(u64, (u64, u64))>(&frame)?;
        // A reason why there is no reply; or a reply, which may be a `Rejected` or a `ChangeFailure`.
        Ok(match (request, &frame[head..]) {
            (Request::Submit { .. }, [1, reason @ ..]) => {
                // A command that is encoded wrongly would be refused too, and prove nothing.
                let reason = String::from_utf8_lossy(reason);
                ensure!(reason.contains("may not submit this command"), "{request:?}: {reason}");
                Reaction::Refused
            }
            (_, [1, ..]) => Reaction::Refused,
            (Request::Write { .. }, [0, 1, 0, ..]) => Reaction::NotLeader,
            (Request::Write { .. } | Request::TransferLeadership { .. }, [0, 1, ..]) => {
                Reaction::Refused
            }
            (Request::Vote { .. }, [0, response @ ..]) => {
                let (_, is_granted) = decode::<(((u64, u64), bool), bool)>(response)?.0;
                if is_granted { Reaction::Done } else { Reaction::Refused }
            }
            _ => Reaction::Done,
        })
    }

    /// Copies the state of `shard`, as members do: the raw messages that it comes in.
    pub(crate) async fn copy(&mut self, shard: u16) -> Result<Vec<u8>> {
        const PIECE_BYTES: usize = 4096;
        write(&mut self.stream, &encode((1u64, AHEAD, 5u8, shard))?).await?;
        let opened = read(&mut self.stream).await?;
        let ((_, _, ok, transfer), _) = decode::<(u64, (u64, u64), u8, u64)>(&opened)?;
        ensure!(ok == OK, "no snapshot: {opened:?}");
        let mut copied = Vec::new();
        loop {
            let pull = (transfer, copied.len(), PIECE_BYTES, copied.len());
            write(&mut self.stream, &encode((1u64, AHEAD, 6u8, pull))?).await?;
            let reply = read(&mut self.stream).await?;
            let ((_, _, ok, piece), _) = decode::<(u64, (u64, u64), u8, Vec<u8>)>(&reply)?;
            ensure!(ok == OK, "no piece of a snapshot: {reply:?}");
            copied.extend(&piece);
            if piece.len() < PIECE_BYTES {
                return Ok(copied);
            }
        }
    }

    /// Sends `request` and does not read the answer.
    pub(crate) async fn send(&mut self, request: Request<'_>) -> Result<()> {
        Ok(write(&mut self.stream, &request.encode()?).await?)
    }
}

/// Decodes the beginning of a frame, and says how long it is.
fn decode<T: DeserializeOwned>(frame: &[u8]) -> Result<(T, usize), DecodeError> {
    bincode::serde::decode_from_slice(frame, bincode::config::standard())
}

fn encode(message: impl Serialize) -> Result<Vec<u8>> {
    Ok(bincode::serde::encode_to_vec(message, bincode::config::standard())?)
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(body).await?;
    stream.flush().await
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut body = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

fn tls(ca: &Path, certificate: &Path, key: &Path) -> Result<(TlsConnector, TlsAcceptor)> {
    let chain = CertificateDer::pem_file_iter(certificate)?.collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_file(key)?;
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(ca)? {
        roots.add(authority?)?;
    }
    let provider = Arc::new(ring::default_provider());
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    Ok((TlsConnector::from(Arc::new(client)), TlsAcceptor::from(Arc::new(server))))
}
