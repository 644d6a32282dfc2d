//! Nodes on this machine that fail in scripted ways.

use std::{collections::VecDeque, io, slice::from_ref, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response as HttpResponse, body::Incoming};
use oncekey_api::{Code, Problem, event::Event, header};
use oncekey_testnet::{listen, serve, serve_in_memory};
use oncekey_types::{CallerId, IdempotencyKey, PreKeyKind, limits};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    net::TcpListener,
    time::Instant,
};

use super::*;
use crate::*;

/// What a node does with one request. When its script is over it answers well.
#[derive(Clone, Debug)]
enum Act {
    Answer,
    Lead(&'static str),
    /// Answers from its replica, without a quorum.
    Alone,
    Close,
    Stall,
    CloseInsideBody,
    Problem(Code),
    Status(u16),
    Garbage,
    OtherJson,
    Huge,
}

/// What a node saw of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Seen {
    node: usize,
    key: Option<String>,
    caller: String,
    path: String,
    body: Bytes,
}

struct Node {
    endpoint: Endpoint,
    script: Script,
}

type Script = Arc<Mutex<VecDeque<Act>>>;

struct Nodes {
    nodes: Vec<Arc<Node>>,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Nodes {
    async fn start(scripts: &[&[Act]]) -> Self {
        let mut started = Self { nodes: Vec::new(), seen: Arc::default() };
        for (number, script) in scripts.iter().enumerate() {
            let script = Arc::new(Mutex::new(script.iter().cloned().collect()));
            let acts = Arc::clone(&script);
            let seen = Arc::clone(&started.seen);
            let answer = move |request| act(request, number, Arc::clone(&acts), Arc::clone(&seen));
            let address = listen(move |stream| serve(stream, answer.clone())).await.unwrap();
            started.nodes.push(Arc::new(Node { endpoint: address.parse().unwrap(), script }));
        }
        started
    }

    fn config(&self) -> HttpConfig {
        let endpoints = self.nodes.iter().map(|node| node.endpoint.clone());
        let mut config =
            HttpConfig::new(endpoints.collect(), CallerId::new("alice").unwrap()).unwrap();
        config.attempt_timeout = Duration::from_millis(200);
        config.backoff.first = Duration::from_millis(1);
        config.backoff.cap = Duration::from_millis(2);
        config
    }

    fn client(&self) -> HttpTransport {
        HttpTransport::new(self.config())
    }

    fn seen(&self) -> Vec<Seen> {
        self.seen.lock().clone()
    }

    /// Numbers of the nodes that were asked, in order.
    fn asked(&self) -> Vec<usize> {
        self.seen().iter().map(|seen| seen.node).collect()
    }
}

async fn act(
    request: Request<Incoming>,
    number: usize,
    script: Script,
    seen: Arc<Mutex<Vec<Seen>>>,
) -> io::Result<HttpResponse<Full<Bytes>>> {
    let text = |name: &str| {
        let value = request.headers().get(name)?;
        value.to_str().ok().map(str::to_owned)
    };
    let key = text(header::IDEMPOTENCY_KEY);
    let caller = text(header::CALLER);
    let path = request.uri().to_string();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    seen.lock().push(Seen { node: number, key, caller: caller.unwrap(), path, body });
    let act = script.lock().pop_front().unwrap_or(Act::Answer);
    let answer = || b"7".to_vec();
    let (status, headers, body) = match act {
        Act::Answer => (200, vec![], answer()),
        Act::Lead(leader) => {
            let headers = [(header::SHARD, "3"), (header::LEADER, leader), (header::INDEX, "99")];
            (200, headers.to_vec(), answer())
        }
        Act::Alone => (200, vec![(header::SHARD, "3")], b"1".to_vec()),
        Act::Close => return Err(io::ErrorKind::ConnectionReset.into()),
        Act::Stall => std::future::pending().await,
        Act::CloseInsideBody => (200, vec![("content-length", "1000")], answer()),
        Act::Problem(code) => {
            let problem = Problem::new(code, "as scripted");
            (code.status(), vec![], serde_json::to_vec(&problem).unwrap())
        }
        Act::Status(status) => (status, vec![], b"<html>".to_vec()),
        Act::Garbage => (200, vec![], b"\xff<html>".to_vec()),
        Act::OtherJson => (200, vec![], b"{\"other\":[]}".to_vec()),
        Act::Huge => (200, vec![], vec![b' '; limits::REPLY_MAX_BYTES + 1]),
    };
    let response = HttpResponse::builder().status(status);
    let response =
        headers.into_iter().fold(response, |head, (name, value)| head.header(name, value));
    response.body(Full::new(Bytes::from(body))).map_err(io::Error::other)
}

fn fetch() -> Call {
    let body = Bytes::from_static(b"{}");
    let idempotency_key = Some(IdempotencyKey::new("00ff").unwrap());
    let path = "/v1/users/bob/bundles".to_owned();
    Call { idempotency_key, ..Call::new(Method::Post, path, body, Credentials::Token) }
}

async fn call(client: &HttpTransport) -> Result<Response<u32>, CallError> {
    client.call(&fetch()).await
}

#[tokio::test]
async fn every_failure_leads_to_the_next_node_with_the_same_request() {
    for (act, verdict) in [
        (Act::Stall, AttemptVerdict::Unknown),
        (Act::Problem(Code::Overloaded), AttemptVerdict::NotDone),
        (Act::Problem(Code::NoQuorum), AttemptVerdict::Unknown),
        (Act::Problem(Code::Internal), AttemptVerdict::Unknown),
        (Act::Status(429), AttemptVerdict::NotDone),
        (Act::Status(502), AttemptVerdict::Unknown),
        (Act::Garbage, AttemptVerdict::Unknown),
        (Act::OtherJson, AttemptVerdict::Unknown),
        (Act::Huge, AttemptVerdict::Unknown),
    ] {
        let nodes = Nodes::start(&[from_ref(&act), from_ref(&act), &[]]).await;
        let answer = call(&nodes.client()).await;
        let answer = answer.unwrap_or_else(|error| panic!("{act:?}: {error:?}"));
        assert_eq!(answer.reply, 7);
        assert_eq!(answer.attempts.len(), 3, "{act:?}: {:?}", answer.attempts);
        assert_eq!(answer.attempts.retries(), 2);
        let first = answer.attempts.iter().next().unwrap();
        let failure = first.failure.as_ref().unwrap();
        assert_eq!(failure.verdict(), verdict, "{act:?}: {failure}");
        assert_eq!(nodes.asked(), [0, 1, 2], "{act:?}");
        let seen = nodes.seen();
        for attempt in &seen {
            assert_eq!(attempt.key.as_deref(), Some("00ff"), "{act:?}");
            assert_eq!(attempt.caller, "alice");
            assert_eq!((&attempt.path, &attempt.body), (&seen[0].path, &seen[0].body));
        }
    }
}

#[tokio::test]
async fn a_node_is_asked_once_more_after_a_lost_connection() {
    for act in [Act::Close, Act::CloseInsideBody] {
        let nodes = Nodes::start(&[&[act.clone(), act], &[]]).await;
        // The node closes the connection by a panic, and printing its backtrace takes time.
        let config = HttpConfig { attempt_timeout: Duration::from_secs(10), ..nodes.config() };
        let answer = call(&HttpTransport::new(config)).await.unwrap();
        assert!(answer.attempts.failures().all(|why| why.verdict() == AttemptVerdict::Unknown));
        assert_eq!(nodes.asked(), [0, 0, 1]);
    }
}

#[tokio::test]
async fn a_node_that_refuses_to_be_asked_for_a_stale_reply_is_asked_once_without() {
    let refuse = Act::Problem(Code::MalformedQuery);
    let nodes = Nodes::start(&[&[refuse.clone(), Act::Answer, refuse.clone(), refuse]]).await;
    let call = async || nodes.client().call::<u32>(&fetch().allowing_stale()).await;
    assert_eq!(call().await.unwrap().reply, 7);
    assert_eq!(call().await.unwrap_err().refusal().unwrap().code, Code::MalformedQuery);

    let asks = nodes.seen().into_iter().map(|seen| seen.path.ends_with("/bundles?allow=stale"));
    assert_eq!(asks.collect::<Vec<_>>(), [true, false, true, false]);
}

#[tokio::test]
async fn a_refusal_is_final() {
    for act in [
        Act::Problem(Code::UnknownUser),
        Act::Problem(Code::StaleWrite),
        Act::Problem(Code::IdempotencyKeyReused),
        Act::Status(404),
    ] {
        let nodes = Nodes::start(&[from_ref(&act), &[]]).await;
        let error = call(&nodes.client()).await.unwrap_err();
        assert!(matches!(error, CallError::Refused { .. }), "{error:?}");
        assert_eq!(nodes.asked(), [0], "{act:?}");
    }
}

#[tokio::test]
async fn a_refusal_is_final_although_the_same_node_had_no_quorum_before() {
    let script = [Act::Problem(Code::NoQuorum), Act::Problem(Code::UnknownUser)];
    let nodes = Nodes::start(&[&script]).await;
    let error = call(&nodes.client()).await.unwrap_err();
    assert!(matches!(error, CallError::Refused { .. }), "{error:?}");
    assert_eq!(nodes.asked(), [0, 0]);
}

#[tokio::test]
async fn an_answer_without_a_quorum_is_taken_when_nobody_has_a_better_one() {
    for (second, third, reply, asked) in [
        (Act::Answer, Act::Answer, 7, &[0, 1][..]),
        (Act::Alone, Act::Answer, 7, &[0, 1, 2]),
        (Act::Status(502), Act::Answer, 7, &[0, 1, 2]),
        (Act::Alone, Act::Alone, 1, &[0, 1, 2]),
        (Act::Garbage, Act::Problem(Code::NoQuorum), 1, &[0, 1, 2]),
        (Act::Status(404), Act::Answer, 1, &[0, 1]),
    ] {
        let nodes = Nodes::start(&[&[Act::Alone], from_ref(&second), from_ref(&third)]).await;
        let answer = call(&nodes.client()).await.unwrap();
        assert_eq!(answer.reply, reply, "{second:?}, {third:?}");
        assert_eq!(answer.attempts.len(), asked.len(), "{second:?}, {third:?}");
        assert_eq!(nodes.asked(), asked, "{second:?}, {third:?}");
        assert!(nodes.seen().iter().all(|seen| seen.key.as_deref() == Some("00ff")));
    }

    let refusal = Act::Problem(Code::UnknownUser);
    let nodes = Nodes::start(&[&[Act::Alone], &[refusal]]).await;
    let error = call(&nodes.client()).await.unwrap_err();
    assert!(matches!(error, CallError::Refused { .. }), "a quorum knows better: {error:?}");
}

#[tokio::test]
async fn the_search_for_a_quorum_can_be_turned_off() {
    let nodes = Nodes::start(&[&[Act::Alone], &[]]).await;
    let mut config = nodes.config();
    config.prefer_quorum = false;
    assert_eq!(call(&HttpTransport::new(config)).await.unwrap().reply, 1);
    assert_eq!(nodes.asked(), [0]);
}

#[tokio::test]
async fn a_bare_status_or_a_refused_token_after_an_unknown_outcome_leaves_it_unknown() {
    for refusal in [Act::Status(404), Act::Problem(Code::TokenExpired)] {
        let nodes = Nodes::start(&[&[Act::Close, refusal.clone(), refusal]]).await;
        let error = call(&nodes.client()).await.unwrap_err();
        assert!(error.is_outcome_unknown(), "{error:?}");
    }

    // A problem document comes from the log, which knows of the first attempt.
    let nodes = Nodes::start(&[&[Act::Close, Act::Problem(Code::UnknownUser)]]).await;
    let error = call(&nodes.client()).await.unwrap_err();
    assert!(!error.is_outcome_unknown(), "{error:?}");
}

#[tokio::test]
async fn without_a_reachable_node_nothing_was_changed() {
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = closed.local_addr().unwrap().to_string().parse().unwrap();
    drop(closed);
    let mut config = HttpConfig::new(vec![endpoint], CallerId::new("alice").unwrap()).unwrap();
    config.deadline = Duration::from_millis(400);
    config.backoff.cap = Duration::ZERO;
    let error = call(&HttpTransport::new(config)).await.unwrap_err();
    assert!(
        matches!(error, CallError::Unavailable { failure: AttemptFailure::Network(_), .. }),
        "{error:?}"
    );
    assert!(error.is_retryable() && !error.is_outcome_unknown());
    assert!(error.attempts().retries() > 0, "it kept trying");
}

#[tokio::test]
async fn one_attempt_whose_outcome_is_unknown_makes_the_outcome_unknown() {
    let always = [const { Act::Problem(Code::Overloaded) }; limits::ATTEMPTS_MAX];
    let nodes = Nodes::start(&[&[Act::Stall], &always]).await;
    let mut config = nodes.config();
    config.deadline = Duration::from_millis(400);
    config.endpoints.truncate(2);
    nodes.nodes[0].script.lock().extend(always.iter().cloned());
    let error = call(&HttpTransport::new(config)).await.unwrap_err();
    assert!(matches!(error, CallError::Unknown { .. }), "{error:?}");
    assert!(error.is_retryable() && error.is_outcome_unknown());
}

#[tokio::test]
async fn a_lack_of_space_ends_the_call_at_once_and_is_no_outage() {
    let nodes = Nodes::start(&[&[Act::Problem(Code::InsufficientStorage)]]).await;
    let client = HttpTransport::new(nodes.config());
    let error = call(&client).await.unwrap_err();
    assert!(error.is_out_of_space() && error.is_retryable() && !error.is_outcome_unknown());
    assert_eq!(<dyn Transport>::outage(&client), None);
    call(&client).await.unwrap();
}

#[tokio::test]
async fn a_call_ends_at_its_deadline() {
    let nodes = Nodes::start(&[&[const { Act::Stall }; 16]]).await;
    let mut config = nodes.config();
    config.deadline = Duration::from_millis(300);
    let started = Instant::now();
    call(&HttpTransport::new(config)).await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test]
async fn a_leader_is_reported_but_not_preferred() {
    let nodes = Nodes::start(&[&[], &[], &[]]).await;
    let leader: &'static str = nodes.nodes[2].endpoint.to_string().leak();
    nodes.nodes[0].script.lock().push_back(Act::Lead(leader));
    let client = nodes.client();
    let answer = call(&client).await.unwrap();
    assert_eq!(answer.route.leader.as_deref(), Some(leader));
    assert_eq!(answer.route.index.unwrap().0, 99);
    call(&client).await.unwrap();
    assert_eq!(nodes.asked(), [0, 0]);
}

#[tokio::test]
async fn calls_stay_with_the_node_that_has_answered_and_return_to_the_first_after_a_minute() {
    let nodes = Nodes::start(&[&[Act::Status(502)], &[]]).await;
    let client = nodes.client();
    call(&client).await.unwrap();
    call(&client).await.unwrap();

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    call(&client).await.unwrap();
    assert_eq!(nodes.asked(), [0, 1, 1, 0]);
}

/// A client with one connection, and the other end of it.
fn pipe() -> (HttpTransport, DuplexStream) {
    let (connection, node) = duplex(1024);
    let config =
        HttpConfig::new(vec!["http://node-1:80".parse().unwrap()], CallerId::new("alice").unwrap());
    let connection = Mutex::new(Some(connection));
    let dial = Arc::new(DialFn(move || connection.lock().take().unwrap()));
    (HttpTransport::with_dial(config.unwrap(), dial), node)
}

/// Unit tests compile their own copy of [`Dial`], which `oncekey_testnet` cannot implement.
struct DialFn<F>(F);

impl<F: Fn() -> DuplexStream + Send + Sync + 'static> Dial for DialFn<F> {
    fn dial(&self, _: &str) -> Dialing {
        let connection = self.0();
        Box::pin(async move { Ok(Box::new(connection) as Box<dyn NodeConnection>) })
    }
}

#[tokio::test]
async fn calls_share_a_connection() {
    let (client, node) = pipe();
    serve(node, |_| async { Ok(HttpResponse::new(Full::<Bytes>::from("7"))) });
    for _ in 0..3 {
        assert_eq!(call(&client).await.unwrap().attempts.len(), 1);
        let other = client.with_config(client.shared.config.clone());
        assert_eq!(call(&other).await.unwrap().attempts.len(), 1);
    }
}

#[test]
fn any_name_of_a_caller_becomes_a_header_that_a_node_accepts() {
    let endpoint: Endpoint = "127.0.0.1:1".parse().unwrap();
    for name in ["zoë", "a\nb", &"é".repeat(127)] {
        let config = HttpConfig::new(vec![endpoint.clone()], name.parse().unwrap()).unwrap();
        let sent = config.caller.to_str().unwrap();
        assert!(CallerId::new(sent).is_ok(), "{sent}");
    }
}

#[test]
fn a_configuration_has_a_limited_number_of_endpoints() {
    let endpoint: Endpoint = "127.0.0.1:1".parse().unwrap();
    let caller = |name: &str| CallerId::new(name).unwrap();
    let endpoints = |count| vec![endpoint.clone(); count];
    assert!(HttpConfig::new(endpoints(1), caller("alice")).is_ok());
    for count in [0, limits::ENDPOINTS_MAX + 1] {
        assert_eq!(
            HttpConfig::new(endpoints(count), caller("alice")).unwrap_err(),
            HttpConfigError::Endpoints { endpoints: count }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_stream_ends_after_a_minute_of_silence() {
    let (client, mut node) = pipe();
    let event = Event::PoolLow { kind: PreKeyKind::X25519, count: 3, low_watermark: 20 };
    let call = fetch();
    let answer = async {
        node.read_buf(&mut Vec::with_capacity(1024)).await.unwrap();
        let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
        node.write_all(format!("{head}{}", event.to_text()).as_bytes()).await.unwrap();
    };
    let (events, ()) = tokio::join!(client.subscribe(&call), answer);
    let mut events = events.unwrap();
    assert_eq!(events.next().await, Some(event));
    let asked = Instant::now();
    assert_eq!(events.next().await, None);
    assert!(asked.elapsed() >= Duration::from_secs(60), "{:?}", asked.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_source_of_tokens_that_hangs_fails_the_call_at_its_deadline() {
    let config = Nodes::start(&[&[]]).await.config();
    let deadline = config.deadline;
    let client = HttpTransport::new(config.with_tokens(std::future::pending));
    let error = tokio::time::timeout(2 * deadline, call(&client)).await.unwrap().unwrap_err();
    assert!(error.to_string().contains(&TokenError::Timeout.to_string()), "{error}");
}

/// A node that answers every request with status 429, after this time.
fn busy(delay: Duration) -> Arc<dyn Dial> {
    let answer = move |_| async move {
        sleep(delay).await;
        Ok(HttpResponse::builder().status(429).body(Full::<Bytes>::default()).unwrap())
    };
    Arc::new(DialFn(move || serve_in_memory(answer)))
}

fn without_pauses() -> HttpConfig {
    let config =
        HttpConfig::new(vec!["http://node-1:80".parse().unwrap()], CallerId::new("alice").unwrap());
    let backoff = Backoff { first: Duration::ZERO, cap: Duration::ZERO };
    HttpConfig { backoff, ..config.unwrap() }
}

#[tokio::test(start_paused = true)]
async fn no_attempt_is_repeated_in_the_last_moment_of_a_call() {
    let node = busy(Duration::from_millis(350));
    let error = call(&HttpTransport::with_dial(without_pauses(), node)).await.unwrap_err();
    assert!(
        matches!(error, CallError::Unavailable { failure: AttemptFailure::Status(429), .. }),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_timeout_at_the_deadline_does_not_replace_an_earlier_cause() {
    let config = without_pauses().with_tokens(|| async {
        sleep(Duration::from_secs(3)).await;
        "token".parse::<Token>().map(Arc::new)
    });
    let client = HttpTransport::with_dial(config, busy(Duration::ZERO));
    let error = call(&client).await.unwrap_err();
    let last = error.attempts().last().unwrap();
    assert_eq!(last.failure, Some(AttemptFailure::NoToken(TokenError::Timeout)));
    assert!(
        matches!(error, CallError::Unavailable { failure: AttemptFailure::Status(429), .. }),
        "{error}"
    );
}
