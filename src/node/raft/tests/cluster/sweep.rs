//! What an erasure leaves to the leader's sweep.

use oncekey_state_machine::{
    Kind,
    command::{Erase, Token},
    snapshot::records_of,
};
use oncekey_types::HashRange;

use super::*;
use crate::distance::Continents;

/// Counts the used keys in the replica of `node`, and the marks of erased accounts.
async fn used_keys_and_marks(node: &Node) -> usize {
    let is_counted = |key: &[u8]| matches!(Kind::of(key), Some(Kind::UsedKey | Kind::Unswept));
    let mut count = 0;
    let mut backup = node.backup_replica(HashRange::ALL).await.unwrap();
    while let Some((chunk, rest)) = backup.next_chunk().await.unwrap() {
        count += records_of(&chunk).unwrap().iter().filter(|(key, _)| is_counted(key)).count();
        backup = rest;
    }
    count
}

#[tokio::test(start_paused = true)]
async fn the_used_keys_of_an_erased_account_leave_all_replicas() {
    let (cluster, _) = Continents::start().await;
    let node = &cluster.nodes[&NodeId(1)];
    let carol = UserId::new("carol").unwrap();
    submit(node, PublishKeys::sample(carol, DeviceId(1), 1..=3).into()).await;
    // Bob has more keys than one command of a sweep deletes.
    for device in [1, 2].map(DeviceId) {
        let outcome = submit(node, PublishKeys::sample(bob(), device, 1..=600).into()).await;
        assert!(matches!(outcome, Outcome::Published(_)), "{outcome:?}");
    }

    let idempotency_key = IdempotencyKey::new("erase").unwrap();
    let erase = Erase { user: bob(), idempotency_key, by: Token::Operator };
    submit(node, Command::Erase(erase)).await;

    // Carol keeps her one-time prekeys, her signed prekey and its KEM prekey.
    let deadline = Instant::now() + DEADLINE;
    let mut poll = tokio::time::interval(Duration::from_secs(2));
    for node in cluster.nodes.values() {
        while used_keys_and_marks(node).await != 3 + 2 {
            assert!(Instant::now() < deadline, "{} are left", used_keys_and_marks(node).await);
            poll.tick().await;
        }
    }
}
