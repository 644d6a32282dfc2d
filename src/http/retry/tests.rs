//! The retry policy as a table, with the default settings and the longest backoff.

use oncekey_api::Problem;

use super::*;
use crate::NetworkError;

/// A call to nodes with one-letter names. All times are in milliseconds.
#[derive(Default)]
struct Given {
    nodes: &'static str,
    attempts: Vec<Attempt>,
    retry_after: [u64; 3],
    rounds: Option<Rounds>,
    has_fallback: bool,
    spent: u64,
    since_last_attempt: u64,
    budget_wait: u64,
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn endpoints(nodes: &str) -> Vec<Endpoint> {
    nodes.chars().map(|node| format!("http://{node}:80").parse().unwrap()).collect()
}

/// Parses `node=result`.
fn attempt(text: &str) -> Attempt {
    let (node, result) = text.split_once('=').unwrap();
    let problem = |code| Some(AttemptFailure::Problem(Problem::new(code, "")));
    let failure = match result {
        "stale" => None,
        "lost" => Some(AttemptFailure::Lost),
        "timeout" => Some(AttemptFailure::Timeout),
        "down" => Some(AttemptFailure::Network(NetworkError::ConnectionRefused)),
        "certificate" => Some(AttemptFailure::Network(NetworkError::WrongHostName)),
        "no_token" => Some(AttemptFailure::NoToken(TokenError::Form)),
        "token_hangs" => Some(AttemptFailure::NoToken(TokenError::Timeout)),
        "expired" => problem(Code::TokenExpired),
        "refusal" => problem(Code::UnknownUser),
        status => Some(AttemptFailure::Status(status.parse().unwrap())),
    };
    let took = if result == "timeout" { QUORUM_SEARCH } else { Duration::ZERO };
    Attempt { endpoint: format!("http://{node}:80"), failure, took }
}

fn three(attempts: &str) -> Given {
    let attempts = attempts.split_whitespace().map(attempt).collect();
    Given { nodes: "abc", attempts, ..Given::default() }
}

fn one(attempts: &str) -> Given {
    Given { nodes: "a", ..three(attempts) }
}

fn later(given: Given) -> Given {
    Given { since_last_attempt: 5000, ..given }
}

fn ask(nodes: &str, connect: u64, reply: u64) -> Step {
    let nodes = endpoints(nodes);
    Step::Ask(Plan { nodes, connect_timeout: ms(connect), reply_timeout: ms(reply) })
}

fn decide(given: &Given) -> Step {
    let config = HttpConfig::new(endpoints(given.nodes), "alice".parse().unwrap()).unwrap();
    let nodes = config.endpoints.iter().zip(given.retry_after.map(ms));
    let call = Situation {
        attempts: &given.attempts,
        nodes: nodes.map(|(endpoint, pause)| Candidate { endpoint, pause }).collect(),
        rounds: given.rounds.unwrap_or(Rounds::UntilDeadline),
        has_fallback: given.has_fallback,
        spent: ms(given.spent),
        since_last_attempt: ms(given.since_last_attempt),
        budget_wait: ms(given.budget_wait),
        random: u32::MAX,
    };
    next_step(&config, &call)
}

#[test]
fn the_retry_policy_follows_its_table() {
    use Step::{Stop, Wait};
    let table = [
        // A failure leads to another node at once, and to the same one after a backoff.
        (three(""), ask("abc", 12_000, 4000)),
        (three("a=502"), ask("bc", 4000, 4000)),
        (three("a=502 b=timeout c=down"), Wait(ms(400))),
        (later(three("a=502 b=502 c=502 a=502")), ask("bc", 4000, 4000)),
        (one("a=502"), Wait(ms(100))),
        (one(&"a=502 ".repeat(9)), Wait(ms(5000))),
        (later(one("a=timeout")), ask("a", 12_000, 8000)),
        (Given { rounds: Some(Rounds::One), ..one("") }, ask("a", 12_000, 20_000)),
        // A refusal is final.
        (three("a=refusal"), Stop),
        (three("a=502 b=404"), Stop),
        // A connection and a token get a second chance.
        (three("a=lost"), ask("abc", 12_000, 4000)),
        (three("a=lost a=lost"), ask("bc", 4000, 4000)),
        (three("a=expired"), ask("abc", 12_000, 4000)),
        (one("a=no_token a=lost a=expired"), ask("a", 12_000, 4000)),
        (three("a=expired a=expired"), Stop),
        (three("a=no_token a=no_token"), Stop),
        (three("a=token_hangs"), Stop),
        // `Retry-After` holds for a new call, too.
        (Given { retry_after: [900, 0, 0], ..three("") }, ask("bc", 4000, 4000)),
        (Given { retry_after: [900, 700, 800], ..three("") }, Wait(ms(700))),
        (Given { retry_after: [60_000; 3], ..one("a=429") }, Stop),
        (Given { has_fallback: true, retry_after: [6000; 3], ..one("a=429") }, Stop),
        (Given { has_fallback: true, retry_after: [1000; 3], ..one("a=429") }, Wait(ms(1000))),
        // The budget holds only for retries.
        (Given { budget_wait: 500, ..three("") }, ask("abc", 12_000, 4000)),
        (Given { budget_wait: 500, ..three("a=503") }, Wait(ms(500))),
        // An answer without a quorum starts a short search.
        (three("a=stale"), ask("bc", 400, 400)),
        (three("a=stale b=stale"), ask("c", 400, 400)),
        (three("a=stale b=timeout"), Stop),
        (three("a=down b=stale c=503"), Stop),
        (one("a=502 a=stale"), ask("a", 400, 400)),
        (one("a=stale a=stale"), Stop),
        // A call ends when retrying is hopeless, or its time or its attempts are used up.
        (one("a=certificate"), Stop),
        (later(three("a=certificate b=502 c=502")), ask("bc", 4000, 4000)),
        (Given { spent: 2900, ..one("a=down") }, Wait(ms(100))),
        (Given { spent: 3000, ..one("a=down") }, Stop),
        (Given { spent: 4000, ..one("a=timeout a=down") }, Wait(ms(200))),
        (Given { rounds: Some(Rounds::One), ..one("a=502") }, Stop),
        (Given { spent: 18_000, ..three("a=502") }, ask("bc", 2000, 2000)),
        (Given { spent: 19_000, ..three("a=502") }, Stop),
        (later(one(&"a=502 ".repeat(limits::ATTEMPTS_MAX))), Stop),
    ];
    for (row, (given, step)) in table.iter().enumerate() {
        assert_eq!(decide(given), *step, "row {row}: {:?}", given.attempts);
    }
}
