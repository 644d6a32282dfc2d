//! The files of the transparency log.

use std::{
    future::{pending, ready},
    sync::Arc,
    time::Duration,
};

use oncekey_api::path;
use oncekey_raft::environment::{Blocking, Resource};
use oncekey_server::{Config, config::Tlog};
use oncekey_state_machine::query::{Query, QueryResult, TlogQuery};
use oncekey_tlog::{Cosigner, Secret};
use oncekey_types::{BackupId, Epoch};
use serde_json::json;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::support::{Device, Fixture, LONG, Request, libsignal::now_ms, until};

/// A log whose only witness is down, so its entries are served but never published.
pub(crate) fn with_log(config: &mut Config) {
    let secret = Secret::from_text(&"02".repeat(32)).unwrap();
    let witness = Cosigner::new("witness.example", &[1; 32]).unwrap();
    let log = secret.policy("keys.example", Epoch::FIRST, None);
    let policy = format!("{log}witness w {} http://127.0.0.1:1\nquorum w\n", witness.public());
    let name = "keys.example".to_owned();
    let every = Duration::from_millis(50);
    config.tlog = Some(Tlog { name, secret, witnesses: Some(policy.parse().unwrap()), every });
}

#[tokio::test]
async fn after_a_restore_the_new_log_is_served_only_under_the_urls_of_its_epoch() {
    let node = Fixture::start_with(with_log).await;
    let backup = BackupId([7; 16]);
    let epoch = Epoch(now_ms());
    let file = async |epoch, name| {
        node.send(Request::get(format!("{}/{name}", path::tlog("", epoch)))).await
    };
    let tile = "tile/entries/000.p/1";
    for epoch in [Epoch::FIRST, epoch] {
        assert_eq!(file(epoch, tile).await.status, 404);
    }
    for request in [
        Request::json(
            "POST",
            path::RESTORE,
            &json!({"backup": backup, "cluster_version": 1, "epoch": epoch}),
        ),
        Request::new("POST", path::restore_end(backup, epoch)),
    ] {
        let reply = node.ask_admin(request).await;
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    node.register(&mut Device::new("bob", 1), 0).await;
    until(async || file(epoch, tile).await.status == 200).await;
    for other in [Epoch::FIRST, Epoch(epoch.0 + 1)] {
        assert_eq!(file(other, tile).await.status, 404);
        let checkpoint = file(other, "checkpoint").await;
        assert!(checkpoint.body.contains(&format!("the log of epoch {epoch}")), "{checkpoint:?}");
    }
}

#[tokio::test]
async fn the_epoch_of_a_restore_can_be_asked_for_and_an_unsigned_restore_cannot_be_signed_afterwards()
 {
    let node = Fixture::start_with(with_log).await;
    let backup = BackupId([7; 16]);
    let begin = async |body| node.ask_admin(Request::json("POST", path::RESTORE, &body)).await;
    let inquiry = json!({"backup": backup, "cluster_version": 1, "epoch": 0});
    assert_eq!(begin(inquiry.clone()).await.json()["epoch"], 0);

    // The operator's clock must be right.
    let epoch = now_ms();
    for wrong in [epoch - 3_600_000, epoch + 3_600_000] {
        let reply = begin(json!({"backup": backup, "cluster_version": 1, "epoch": wrong})).await;
        assert_eq!(reply.problem_code(), "clock_skew");
    }

    assert_eq!(
        begin(json!({"backup": backup, "cluster_version": 1, "epoch": epoch})).await.status,
        200
    );
    assert_eq!(begin(inquiry).await.json()["epoch"], epoch);
    let signed =
        begin(json!({"backup": backup, "cluster_version": 1, "epoch": epoch, "signature": "A".repeat(86)})).await;
    assert!(signed.body.contains("restored without the operator's signature"), "{signed:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_log_that_no_witness_cosigns_is_an_alarm() {
    let node = Fixture::start_with(with_log).await;
    node.register(&mut Device::new("bob", 1), 0).await;
    until(async || {
        let cluster = node.ask_admin(Request::get(path::CLUSTER)).await.json();
        cluster["alarms"].to_string().contains("too few witnesses cosign it: witness.example")
    })
    .await;
}

#[tokio::test]
async fn a_list_stays_queued_if_the_leader_stops_before_it_is_in_the_log() {
    // The publisher stops where it computes the labels of the users. Small requests compute nothing
    // on other threads.
    let has_stopped = Arc::new(Notify::new());
    let notify = Arc::clone(&has_stopped);
    let blocking = Blocking::Inline(Arc::new(move |resource| match resource {
        Resource::Processor => {
            notify.notify_one();
            Box::pin(pending())
        }
        Resource::Log | Resource::State => Box::pin(ready(())),
    }));
    let node = Fixture::start_with(|config| {
        with_log(config);
        config.node.environment.blocking = blocking;
    });
    let node = node.await;
    // The rebalancer stops first, where it computes its plan.
    timeout(LONG, has_stopped.notified()).await.unwrap();
    node.register(&mut Device::new("bob", 1), 0).await;
    timeout(LONG, has_stopped.notified()).await.unwrap();

    let query = Query::tlog(TlogQuery::Queue { limit: 1 });
    let read = node.raft.query(&query, Instant::now() + LONG).await.unwrap();
    let QueryResult::TlogQueue(queued) = read.answer else { panic!("{:?}", read.answer) };
    assert_eq!(queued.lists.len(), 1);
}
