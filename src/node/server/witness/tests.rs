use std::{
    net::Ipv4Addr,
    os::unix::fs::MetadataExt as _,
    sync::atomic::{AtomicUsize, Ordering},
};

use axum::http::HeaderMap;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use oncekey_api::{header, operator::epoch_statement};
use oncekey_tlog::{Entry, Log as _, LogSigner, Note, Policy, tree, witness::Replay};
use oncekey_types::{ByteString, Epoch};
use oncekey_x3dh::keys::OperatorKeyPair;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::*;

const ORIGIN: &str = "keys.example/0";
const LONG: Duration = Duration::from_secs(60);
const CONNECTIONS: usize = 64;

/// A witness, and a log whose entries it can read.
struct Fixture {
    address: SocketAddr,
    nodes: Arc<Nodes>,
    dir: TempDir,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Nodes {
    log: Mutex<Replay>,
    reads: AtomicUsize,
    /// The statuses of the next responses, in place of 200.
    failures: Mutex<Vec<StatusCode>>,
    /// Responses wait while this is locked.
    stalled: tokio::sync::Mutex<()>,
}

async fn entries(State(nodes): State<Arc<Nodes>>, request: Request) -> (StatusCode, Vec<u8>) {
    nodes.reads.fetch_add(1, Ordering::Relaxed);
    let _running = nodes.stalled.lock().await;
    let path = request.uri().path().split_once("/tile/entries/").unwrap().1;
    let (index, width) = path.split_once(".p/").unwrap_or((path, "256"));
    let first = index.parse::<u64>().unwrap() * 256;
    let mut bundle = Vec::new();
    for index in first..first + width.parse::<u64>().unwrap() {
        let Ok(entry) = nodes.log.lock().entry(index);
        bundle.extend(u16::try_from(Entry::BYTES).unwrap().to_be_bytes());
        bundle.extend(entry.to_bytes());
    }
    (nodes.failures.lock().pop().unwrap_or(StatusCode::OK), bundle)
}

fn signer(seed: u8) -> LogSigner {
    LogSigner::new(ORIGIN, &[seed; 32]).unwrap()
}

fn cosigner() -> Cosigner {
    Cosigner::new("witness.example", &[9; 32]).unwrap()
}

fn operator() -> OperatorKeyPair {
    OperatorKeyPair::from_seed(&[4; 32])
}

async fn witness(dir: &Path, nodes: SocketAddr) -> Witness {
    let policy =
        Policy::of_logs(&format!("log {} http://{nodes}/0\n", signer(1).public())).unwrap();
    let address = (Ipv4Addr::LOCALHOST, 0).into();
    let operator = Some(*operator().public());
    Witness::start(cosigner(), policy.logs(), operator, dir, address, None).await.unwrap()
}

impl Fixture {
    async fn start() -> Self {
        let nodes = Arc::<Nodes>::default();
        let mut tasks = JoinSet::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let witness = witness(dir.path(), listener.local_addr().unwrap()).await;
        let router = Router::new().fallback(entries).with_state(Arc::clone(&nodes));
        tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        let address = witness.listener.local_addr().unwrap();
        tasks.spawn(witness.serve(CONNECTIONS));
        Self { address, nodes, dir, _tasks: tasks }
    }

    /// Adds entries to the log. Returns its checkpoint, and the request that leads there.
    fn grow(&self, entries: u64) -> (Note, String) {
        let log = &mut *self.nodes.log.lock();
        let old = log.size();
        let size = log.size() + entries;
        for number in old..size {
            let mut label = [0; 32];
            label[..8].copy_from_slice(&number.to_le_bytes());
            log.append(label, label);
        }
        let Ok(proof) = tree::prove_consistency(log, old, size);
        let proof: String = proof.chunks(32).map(|hash| STANDARD.encode(hash) + "\n").collect();
        let note = signer(1).sign(size, log.root());
        (note.clone(), format!("old {old}\n{proof}\n{note}"))
    }

    /// Sends `bytes` from one of 250 addresses.
    async fn connect(&self, number: usize, bytes: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        // Other systems have only one loopback address.
        let last = if cfg!(target_os = "linux") { number % 250 + 1 } else { 1 };
        socket.bind((Ipv4Addr::new(127, 0, 0, last.try_into().unwrap()), 0).into()).unwrap();
        let mut stream = socket.connect(self.address).await.unwrap();
        // The witness may have replaced the connection already.
        let _ = stream.write_all(bytes.as_bytes()).await;
        stream
    }

    async fn post(&self, body: &str) -> (u16, String) {
        response(self.connect(0, &post(body)).await).await
    }

    async fn expect_cosigned(&self, (mut note, request): (Note, String)) {
        let (status, lines) = self.post(&request).await;
        assert!(note.add_cosignature(&lines, cosigner().public()), "{status} {lines}");
    }

    async fn wait_for_reads(&self, count: usize) {
        let wait = async {
            while self.nodes.reads.load(Ordering::Relaxed) < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(LONG, wait).await.unwrap();
    }

    /// Differs after the checkpoint was written again.
    fn written(&self) -> (u64, i64, i64) {
        let file = self.dir.path().join("keys.example~0.checkpoint").metadata().unwrap();
        (file.ino(), file.mtime(), file.mtime_nsec())
    }
}

fn post(body: &str) -> String {
    let head = "POST /add-checkpoint HTTP/1.1\r\nhost: x\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

async fn response(mut stream: TcpStream) -> (u16, String) {
    let mut text = String::new();
    timeout(LONG, stream.read_to_string(&mut text)).await.unwrap().unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("no response");
    (head[9..12].parse().unwrap(), body.to_owned())
}

/// What anyone can send who has seen the last two checkpoints, with the status that it gets.
fn unauthenticated_requests((old, first): &(Note, String), last: &Note) -> Vec<(u16, String)> {
    let size = last.checkpoint.size;
    let hash = STANDARD.encode([7; 32]);
    let unknown = LogSigner::new("other.example", &[1; 32]).unwrap();
    vec![
        (200, format!("old {size}\n\n{last}")),
        (400, "garbage".to_owned()),
        (400, format!("old {size}\n\n{old}")),
        (403, format!("old {size}\n\n{}", signer(2).sign(size, last.checkpoint.root))),
        (403, format!("old {size}\n\n{}", signer(2).sign(size + 1, [7; 32]))),
        (404, format!("old 0\n\n{}", unknown.sign(1, [7; 32]))),
        (409, first.clone()),
        (409, format!("old 0\n\n{last}")),
        (413, " ".repeat(BODY_MAX_BYTES + 1)),
        (422, format!("old {size}\n{hash}\n\n{last}")),
    ]
}

#[tokio::test]
async fn what_extends_no_log_is_answered_from_memory_also_while_the_log_is_extended() {
    let fixture = Fixture::start().await;
    let first = fixture.grow(3);
    let second = fixture.grow(2);
    for checkpoint in [&first, &second] {
        fixture.expect_cosigned(checkpoint.clone()).await;
    }
    let written = fixture.written();
    let stalled = fixture.nodes.stalled.lock().await;
    let extending = fixture.connect(0, &post(&fixture.grow(1).1)).await;
    fixture.wait_for_reads(3).await;
    for (status, request) in unauthenticated_requests(&first, &second.0) {
        assert_eq!(fixture.post(&request).await.0, status, "{request}");
    }
    assert_eq!((fixture.written(), fixture.nodes.reads.load(Ordering::Relaxed)), (written, 3));
    drop(stalled);
    assert_eq!(response(extending).await.0, 200);
}

#[tokio::test]
async fn attackers_from_hundreds_of_addresses_do_not_stop_a_log() {
    let fixture = Fixture::start().await;
    let first = fixture.grow(3);
    let second = fixture.grow(2);
    for checkpoint in [&first, &second] {
        fixture.expect_cosigned(checkpoint.clone()).await;
    }
    let third = fixture.grow(1);
    let stalled = fixture.nodes.stalled.lock().await;
    let extending = fixture.connect(0, &post(&third.1)).await;
    fixture.wait_for_reads(3).await;
    let requests =
        unauthenticated_requests(&first, &second.0).into_iter().map(|(_, request)| post(&request));
    // Some send nothing or stop halfway, and some repeat what the node has sent.
    let whole = post(&third.1);
    let others = ["", &whole[..20], &whole[..whole.len() - 1], &whole].map(str::to_owned);
    let openings: Vec<_> = requests.chain(others).collect();
    let mut held = Vec::new();
    for (number, opening) in openings.iter().cycle().take(750).enumerate() {
        let stream = fixture.connect(number, opening).await;
        held.extend((number % 3 == 0).then_some(stream));
    }
    let mut silent = held.swap_remove(4 + openings.len());
    let read = timeout(LONG, silent.read_to_end(&mut Vec::new())).await;
    assert!(read.is_ok(), "an old connection was not replaced");
    drop(stalled);
    assert_eq!(response(extending).await.0, 200, "the node's connection was not replaced");
    fixture.expect_cosigned(fixture.grow(1)).await;
    assert_eq!(fixture.nodes.reads.load(Ordering::Relaxed), 4, "one for each extension");
}

#[tokio::test]
async fn a_witness_waits_out_a_rate_limit_and_goes_on_after_a_failure_or_a_restart() {
    let fixture = Fixture::start().await;
    fixture.expect_cosigned(fixture.grow(2)).await;
    let long = fixture.grow(300);
    *fixture.nodes.failures.lock() = vec![StatusCode::TOO_MANY_REQUESTS, StatusCode::NOT_FOUND];
    assert_eq!(fixture.post(&long.1).await.0, 503);
    fixture.expect_cosigned(long.clone()).await;

    let restarted = witness(fixture.dir.path(), fixture.address).await;
    let again = format!("old 302\n\n{}", long.0).parse().unwrap();
    let log = restarted.shared.logs.find(&long.0, &HeaderMap::new()).unwrap();
    assert!(matches!(log.check(&again), Ok(Some(_))));
}

#[tokio::test]
async fn a_fork_is_refused_and_the_true_log_goes_on() {
    let fixture = Fixture::start().await;
    let (_, request) = fixture.grow(2);
    let fork = signer(1).sign(2, [7; 32]);
    // From an empty log there is no proof, so only the entries show it.
    assert_eq!(fixture.post(&format!("old 0\n\n{fork}")).await.0, 422);
    assert_eq!(fixture.post(&request).await.0, 200);
    assert_eq!(fixture.post(&format!("old 2\n\n{fork}")).await.0, 422);
    fixture.expect_cosigned(fixture.grow(1)).await;
}

#[tokio::test]
async fn a_witness_follows_only_a_signed_epoch_and_then_cosigns_no_earlier_log() {
    let fixture = Fixture::start().await;
    let (old, request) = fixture.grow(2);
    fixture.expect_cosigned((old.clone(), request)).await;
    let offer = async |epoch: u64, log_seed: u8, by: &OperatorKeyPair, signed: u64| {
        let signer = LogSigner::new(&format!("keys.example/{epoch}"), &[log_seed; 32]).unwrap();
        let request = post(&format!("old 0\n\n{}", signer.sign(2, old.checkpoint.root)));
        let signature = by.sign(&epoch_statement(Epoch(signed)));
        let signature = ByteString(signature.as_bytes().to_vec()).to_text();
        let line = format!("{}: {signature}\r\nhost:", header::EPOCH_SIGNATURE);
        response(fixture.connect(0, &request.replacen("host:", &line, 1)).await).await.0
    };
    let again = format!("old 2\n\n{old}");

    let forger = OperatorKeyPair::from_seed(&[5; 32]);
    assert_eq!(offer(7, 1, &forger, 7).await, 404, "another operator");
    assert_eq!(offer(8, 1, &operator(), 7).await, 404, "the signature of another epoch");
    assert_eq!(offer(7, 2, &operator(), 7).await, 404, "another key of the log");
    fixture.nodes.failures.lock().push(StatusCode::NOT_FOUND);
    assert_eq!(offer(5, 1, &operator(), 5).await, 503, "a cluster that is not at the URL");
    assert_eq!(fixture.post(&again).await.0, 200, "the old log goes on");

    assert_eq!(offer(7, 1, &operator(), 7).await, 200);
    assert_eq!(fixture.post(&again).await.0, 404);
    assert_eq!(offer(5, 1, &operator(), 5).await, 404);
    let restarted = witness(fixture.dir.path(), fixture.address).await;
    assert!(restarted.shared.logs.find(&old, &HeaderMap::new()).is_err());
}
