//! `docs/reference/signatures.md` is enough to write a client: its example is accepted as it
//! stands.

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_raft::environment::Clock;
use oncekey_server::config::Auth;
use oncekey_types::TimestampMs;
use serde_json::Value;

use crate::support::{Fixture, Request, credentials::Issuer};

/// The second at which the example was signed.
const SIGNED_AT: u64 = 1_790_000_000;

/// The first block of the page in this language.
fn block(language: &str) -> &'static str {
    let page = include_str!("../../../../../docs/reference/signatures.md");
    let (_, block) = page.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("\n```").unwrap().0
}

#[tokio::test]
async fn a_node_accepts_the_example_of_the_protocol_page() {
    let issuer = Issuer::new();
    let node = Fixture::start_with(|config| {
        let Auth::Tokens(mut tokens) = issuer.auth() else { unreachable!() };
        tokens.allowed_hosts = vec!["keys.example".to_owned()];
        config.auth = Auth::Tokens(tokens);
        config.node.environment.clock = Clock::new(|| TimestampMs(SIGNED_AT * 1000));
    })
    .await;
    let (head, body) = block("http").split_once("\n\n").unwrap();
    let (line, headers) = head.split_once('\n').unwrap();
    let target = line.split(' ').nth(1).unwrap();
    let mut request = Request::new("POST", target).body(body);
    for (name, value) in headers.lines().map(|line| line.split_once(": ").unwrap()) {
        request = request.header(name, value);
    }
    let token = issuer.token_with("@bob:example.org", |_, claims| {
        claims["exp"] = (SIGNED_AT + 600).into();
    });
    node.ok(request.bearer(&token)).await;

    // The bytes that the page shows are those that were signed.
    let body: Value = serde_json::from_str(body).unwrap();
    let field = |pointer: &str| {
        URL_SAFE_NO_PAD.decode(body.pointer(pointer).unwrap().as_str().unwrap()).unwrap()
    };
    let hex: String = block("text").lines().map(|line| line.rsplit(' ').next().unwrap()).collect();
    let (pairs, []) = hex.as_bytes().as_chunks::<2>() else { unreachable!() };
    let byte = |pair: &[u8; 2]| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
    let signed: Vec<u8> = pairs.iter().map(byte).collect();
    UnparsedPublicKey::new(&ED25519, field("/identity_key/key"))
        .verify(&signed, &field("/pools/0/one_time_prekeys/0/signature"))
        .unwrap();
}
