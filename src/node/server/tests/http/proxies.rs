//! What proxies do to requests: the PROXY protocol, and the default port.

use oncekey_server::config::{AddressLimits, Auth, ForwardedHeader, UnitRate};
use oncekey_types::limits;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::support::{Fixture, LONG, Request, World, http::read_reply, until};

/// A node that expects the PROXY protocol from `proxies`, and gives each address one request.
async fn behind(proxies: &str) -> Fixture {
    let addresses = AddressLimits {
        connections_max: 2,
        units: UnitRate { per_s: 1, burst: 1 },
        exempt: Vec::new(),
        trusted_proxies: vec![proxies.parse().unwrap()],
        forwarded_header: ForwardedHeader::ProxyProtocol,
    };
    Fixture::start_with(|config| config.addresses = addresses).await
}

fn header(client: &str) -> String {
    format!("PROXY TCP4 {client} 10.0.0.1 4711 443\r\n")
}

async fn open(node: &Fixture, first: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(first.as_bytes()).await.unwrap();
    stream
}

/// The status of a request that comes behind `header` and claims to be from a new address.
async fn status(node: &Fixture, header: &str) -> Option<u16> {
    let forged = std::net::Ipv4Addr::from_bits(rand::random()).to_string();
    let request = Request::get("/v1/users/bob").header("X-Forwarded-For", &forged);
    let mut stream = open(node, &format!("{header}{}", request.head())).await;
    timeout(LONG, read_reply(&mut stream)).await.unwrap().map(|reply| reply.status)
}

#[tokio::test]
async fn only_a_trusted_proxy_names_a_client_with_the_proxy_protocol_and_it_must() {
    let node = behind("127.0.0.0/8").await;
    // Also a client with the address of a proxy, and the proxy itself, are not trusted beyond that.
    for first in
        [header("192.0.2.1"), header("192.0.2.2"), header("127.0.0.9"), "PROXY UNKNOWN\r\n".into()]
    {
        assert_eq!(status(&node, &first).await, Some(404), "{first}");
        until(async || status(&node, &first).await == Some(429)).await;
    }
    assert_eq!(status(&node, "").await, None);
    assert_eq!(status(&node, &header("127.0.0.8").repeat(2)).await, Some(400));

    let node = behind("10.0.0.0/8").await;
    assert_eq!(status(&node, &header("192.0.2.1")).await, Some(400));
    assert_eq!(status(&node, "").await, Some(404));
}

#[tokio::test]
async fn a_connection_with_the_proxy_protocol_counts_for_its_client() {
    let node = behind("127.0.0.0/8").await;
    let mut other = open(&node, &header("192.0.2.2")).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(open(&node, &header("192.0.2.1")).await);
    }
    let closed = r#"oncekey_connections_closed_total{reason="address"}"#;
    until(async || node.metric(closed).await == 1.0).await;
    other.write_all(Request::get("/v1/users/bob").head().as_bytes()).await.unwrap();
    assert_eq!(read_reply(&mut other).await.unwrap().status, 404);
}

#[tokio::test]
async fn the_default_port_may_be_in_the_settings_the_host_and_the_signature_or_not() {
    for configured in ["keys.example", "keys.example:443", "[2001:db8::1]"] {
        let world = World::with(1, |config| {
            let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
            tokens.allowed_hosts.push(configured.to_owned());
        })
        .await;
        let name = configured.trim_end_matches(":443");
        let ports = ["", ":443", ":80", ":4430"];
        for (sent, signed) in ports.iter().flat_map(|sent| ports.map(|signed| (*sent, signed))) {
            let request = world
                .bob
                .count_with_ids()
                .signed_with(&world.bob, |signature| {
                    signature.set("@authority", &format!("{name}{signed}"))
                })
                .header("Host", &format!("{name}{sent}"));
            let expected = if [sent, signed].contains(&":4430") { 401 } else { 200 };
            assert_eq!(world.node.send(request).await.status, expected, "{name} {sent} {signed}");
        }
    }
}

#[tokio::test]
async fn the_longest_token_leaves_room_for_a_signature_and_the_headers_of_proxies() {
    let world = World::new().await;
    let roles = "x".repeat(limits::TOKEN_MAX_BYTES * 3 / 4 - 250);
    let token = world.issuer.token_with("bob", |_, claims| claims["roles"] = roles.into());
    for request in [Request::get(world.bob.user_path()), world.bob.count_with_ids()] {
        world
            .node
            .ok(request.signed(&world.bob).bearer(&token).header("X", &"x".repeat(3000)))
            .await;
    }
}
