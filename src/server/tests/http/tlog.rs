//! The files of the transparency log.

use std::time::Duration;

use oncekey_api::path;
use oncekey_server::{Config, config::Tlog};
use oncekey_tlog::{Cosigner, Secret};
use oncekey_types::{BackupId, Epoch};
use serde_json::json;

use crate::support::{Device, Fixture, Request, until};

/// A log whose only witness is down, so its entries are served but never published.
pub(crate) fn with_log(config: &mut Config) {
    let secret = Secret::from_text(&"02".repeat(32)).unwrap();
    let witness = Cosigner::new("witness.example", &[1; 32]).unwrap();
    let log = secret.policy("keys.example", Epoch::FIRST, None);
    let policy = format!("{log}witness w {} http://127.0.0.1:1\nquorum w\n", witness.public());
    let (name, every) = ("keys.example".to_owned(), Duration::from_millis(50));
    config.tlog = Some(Tlog { name, secret, witnesses: Some(policy.parse().unwrap()), every });
}

#[tokio::test]
async fn after_a_restore_the_new_log_is_served_only_under_the_urls_of_its_epoch() {
    let node = Fixture::start_with(with_log).await;
    let (backup, epoch) = (BackupId([7; 16]), Epoch(1_800_000_000_000));
    let file = async |epoch, name| {
        node.send(Request::get(format!("{}/{name}", path::tlog("", epoch)))).await
    };
    let tile = "tile/entries/000.p/1";
    for epoch in [Epoch::FIRST, epoch] {
        assert_eq!(file(epoch, tile).await.status, 404);
    }
    for request in [
        Request::json("POST", path::RESTORE, &json!({"backup": backup, "epoch": epoch})),
        Request::new("POST", path::restore_end(backup, epoch)),
    ] {
        let reply = node.ask_admin(request).await;
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    node.ok(Device::new("bob", 1).register(0).edit(|body| body["epoch"] = json!(epoch))).await;
    until(async || file(epoch, tile).await.status == 200).await;
    for other in [Epoch::FIRST, Epoch(epoch.0 + 1)] {
        assert_eq!(file(other, tile).await.status, 404);
        let checkpoint = file(other, "checkpoint").await;
        assert!(checkpoint.body.contains(&format!("the log of epoch {epoch}")), "{checkpoint:?}");
    }
}
