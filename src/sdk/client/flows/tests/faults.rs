//! Any sequence of writes, faults and restarts.

use std::collections::BTreeMap;

use oncekey_api::keys::PublishKeys;
use oncekey_types::PreKeyKind;
use proptest::prelude::*;

use super::{TestClient, World};
use crate::{
    fake_server::{Fault, is_publish},
    flows::WriteError,
};

#[derive(Clone, Debug)]
enum Step {
    Publish(usize),
    Rotate,
    Replenish(usize),
    Remove,
    LoseRequest,
    LoseReply,
    Restart,
    /// Another copy of the device makes a write.
    OtherCopy,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0usize..8).prop_map(Step::Publish),
        2 => Just(Step::Rotate),
        3 => (0usize..12).prop_map(Step::Replenish),
        1 => Just(Step::Remove),
        2 => Just(Step::LoseRequest),
        3 => Just(Step::LoseReply),
        2 => Just(Step::Restart),
        1 => Just(Step::OtherCopy),
    ]
}

async fn run(client: &TestClient, step: &Step) {
    // A write may fail; what counts is the state in the end.
    match step {
        Step::Publish(count) => drop(client.publish(*count).await),
        Step::Rotate => drop(client.rotate().await),
        Step::Replenish(target) => drop(client.replenish(*target).await),
        Step::Remove => drop(client.remove().await),
        Step::LoseRequest | Step::LoseReply | Step::Restart | Step::OtherCopy => {}
    }
}

/// No two publishes have the same time, and no two one-time prekeys the same id.
pub(super) fn assert_nothing_is_used_twice(world: &World) {
    let mut bodies = BTreeMap::new();
    let mut keys = BTreeMap::new();
    for call in world.uploads().into_iter().filter(is_publish) {
        let PublishKeys { time, pools, .. } = serde_json::from_slice(&call.body).unwrap();
        let first = bodies.entry(time).or_insert_with(|| call.body.clone());
        assert_eq!(*first, call.body, "two writes have the time {time:?}");
        for prekey in pools.into_iter().flat_map(|pool| pool.one_time_prekeys) {
            let first = keys.entry(prekey.id).or_insert_with(|| prekey.clone());
            assert_eq!(*first, prekey, "two keys have the same id");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    #[ignore = "slow"]
    fn prop_after_any_faults_the_device_publishes_keys_whose_secrets_it_holds(
        steps in prop::collection::vec(step(), 1..14)
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let world = World { one_time_kem_prekeys: 3, ..World::new() };
        let folder = tempfile::tempdir().unwrap();
        let mut client = world.device_in(folder.path(), "bob");
        runtime.block_on(async {
            for step in &steps {
                match step {
                    Step::LoseRequest => world.server.next(Fault::LoseRequest),
                    Step::LoseReply => world.server.next(Fault::LoseReply),
                    Step::Restart => client = world.reopen(folder.path()),
                    Step::OtherCopy => world.server.rotate_as_copy("bob", 1),
                    other => run(&client, other).await,
                }
            }
            world.server.clear_faults();
            // The first may find the device removed; the second registers it again.
            if let Err(WriteError::KeyStoreRolledBack) = client.replenish(1).await {
                assert!(steps.iter().any(|step| matches!(step, Step::OtherCopy)));
                client.discard_prekeys().await.unwrap();
            }
            let published = client.publish(5).await.unwrap();
            assert!(published.x25519.count >= 5, "{published:?}");
            let status = client.status().await.unwrap();
            assert!(status.server.pool(PreKeyKind::MlKem1024).count >= 3, "{status:?}");
            assert_eq!(status.missing_secrets, 0);
            assert_nothing_is_used_twice(&world);
        });
    }
}
