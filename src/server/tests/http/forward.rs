//! Requests that another node forwards: the leader trusts the client or operator, not the node.

use std::net::Ipv4Addr;

use oncekey_api::path;
use oncekey_raft::environment::MembershipChange;
use oncekey_state_machine::command::Command;
use oncekey_types::NodeId;
use serde_json::json;

use crate::support::{Device, Fixture, Request, World};

/// The node that forwards requests.
const OTHER: NodeId = NodeId(2);

/// The command that the node derives from a forwarded write, or the code of its refusal.
pub(crate) async fn write(node: &Fixture, request: &Request) -> Result<Command, String> {
    let command = node.raft.environment().requests.command(encoded(request).into(), OTHER).await;
    command.map_err(|refusal| refusal.code)
}

async fn change_membership(node: &Fixture, request: &Request) -> Result<MembershipChange, String> {
    let order =
        node.raft.environment().requests.membership_change(encoded(request).into(), OTHER).await;
    order.map_err(|refusal| refusal.code)
}

/// A request as nodes forward it: each part after its length.
fn encoded(request: &Request) -> Vec<u8> {
    let mut parts = vec![request.method, &request.target, "host", "test"];
    for (name, value) in &request.headers {
        parts.extend([&**name, &**value]);
    }
    let parts = parts.into_iter().map(str::as_bytes).chain([&*request.body]);
    let part = |part: &[u8]| [&u32::try_from(part.len()).unwrap().to_be_bytes(), part].concat();
    parts.flat_map(part).collect()
}

#[tokio::test]
async fn a_write_is_checked_again_by_the_node_that_has_to_decide() {
    let world = World::new().await;
    let token = world.issuer.token("bob");
    let removal = Request::new("DELETE", world.bob.path("?seq=2"));
    let signed = removal.clone().signed(&world.bob);
    let command = write(&world.node, &signed).await.unwrap();
    assert!(matches!(command, Command::RemoveDevice(_)), "{command:?}");
    let mut phone = Device::new("bob", 2);
    let register = phone.register(3).signed(&phone);
    let command = write(&world.node, &register.clone().bearer(&token)).await.unwrap();
    let Command::Register(made) = command else { panic!("{command:?}") };
    assert_eq!(made.one_time_prekeys.len(), 3);

    let erasure = Request::new("DELETE", world.bob.user_path()).header("idempotency-key", "a");
    let command = write(&world.node, &erasure.clone().bearer(&world.issuer.operator())).await;
    assert!(matches!(command, Ok(Command::Erase(_))), "{command:?}");

    let read = Request::get(world.bob.user_path()).bearer(&token);
    for (request, code) in [
        (removal.clone(), "signature_missing"),
        (signed.clone().without("Signature"), "signature_missing"),
        (Request { target: world.bob.path("?seq=3"), ..signed }, "request_signature_invalid"),
        (removal.bearer(&token), "scope_missing"),
        (register, "token_missing"),
        (erasure.bearer(&token), "scope_missing"),
        (read.clone(), "not_found"),
        (Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 1})), "not_found"),
        (Request::new("", ""), "not_found"),
    ] {
        assert_eq!(write(&world.node, &request).await.unwrap_err(), code, "{request:?}");
    }
    // Nothing of that was carried out.
    let devices = world.node.send(read).await.json()["devices"].clone();
    assert_eq!(devices.as_array().unwrap().len(), 1, "{devices}");
}

#[tokio::test]
async fn a_forwarded_membership_change_needs_its_operators_token() {
    let any =
        |config: &mut oncekey_server::Config| config.admin = (Ipv4Addr::UNSPECIFIED, 0).into();
    let World { node, issuer, .. } = World::with(0, any).await;
    let drain = Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 1}));
    assert_eq!(change_membership(&node, &drain).await.unwrap_err(), "token_missing");
    let user = drain.clone().bearer(&issuer.token("bob"));
    assert_eq!(change_membership(&node, &user).await.unwrap_err(), "scope_missing");
    let operator = issuer.operator();
    let drain = change_membership(&node, &drain.bearer(&operator)).await;
    assert_eq!(drain, Ok(MembershipChange::Drain { nodes: [NodeId(1)].into(), is_forced: false }));
    let join = Request::json("POST", path::CLUSTER_JOIN, &json!({})).bearer(&operator);
    assert_eq!(
        change_membership(&node, &join).await,
        Ok(MembershipChange::Activate { nodes: [OTHER].into() }),
        "the asked node"
    );
}

/// Where operators have no tokens, a node can make up their requests.
#[tokio::test]
async fn without_operators_tokens_the_leader_trusts_the_node_that_forwards_an_operators_request() {
    let node = Fixture::start().await;
    let drain = Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 1}));
    assert_eq!(
        change_membership(&node, &drain).await,
        Ok(MembershipChange::Drain { nodes: [NodeId(1)].into(), is_forced: false })
    );
}
