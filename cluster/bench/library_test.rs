//! Keeps the requests of the benchmark equal to those of the client library, as a node counts them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::try_join_all;
use oncekey_client::{
    Config,
    config::PoolPlan,
    http::{HttpConfig, HttpTransport, Tls},
};
use oncekey_local::{
    Cluster,
    app::{App, Mailboxes},
    wait::{self, Seen},
};
use tokio::time;

use crate::{
    client::Client,
    load::{Load, Plan},
    metrics::Metrics,
    population::Population,
    target::{Credentials, Target},
    workload::{Profile, Workload},
};

/// The requests by endpoint and result, those of them with an access key, and the uploaded keys.
const COUNTERS: [&str; 3] = [
    "oncekey_http_requests_total",
    "oncekey_anonymous_requests_total",
    "oncekey_signatures_checked_total",
];

async fn counts_since(cluster: &Cluster, before: &Metrics) -> Result<BTreeMap<String, f64>> {
    let Metrics(mut counts) = Metrics::read(cluster).await?.since(before);
    counts.retain(|series, _| COUNTERS.iter().any(|name| series.starts_with(name)));
    counts.retain(|series, _| !series.contains("\"metrics\""));
    Ok(counts)
}

#[tokio::test]
async fn the_benchmark_sends_the_requests_of_a_messenger() -> Result<()> {
    let cluster = Cluster::builder().nodes(1).start().await?;
    let credentials = Arc::new(Credentials::new(Tls::system(), None));
    let target = Arc::new(Target::new(&cluster.endpoints(), credentials)?);
    let population = Arc::new(Population::new(Profile::Library));

    let mailboxes = Mailboxes::default();
    let register = async |user: String, config| {
        let nodes = HttpConfig::new(vec![cluster.endpoints()[0].parse()?], user.parse()?)?;
        let nodes = HttpTransport::new(nodes);
        let app = App::create(cluster.dir(), &mailboxes, &user, 1, nodes, config).await?;
        app.messenger.sync().await?;
        anyhow::Ok(app)
    };

    // Both publish a device.
    let before = Metrics::read(&cluster).await?;
    Client::many(&target, &population, 1)[0].publish(0).await?;
    let ours = counts_since(&cluster, &before).await?;

    let before = Metrics::read(&cluster).await?;
    let bob = register("bob".to_owned(), Config::default()).await?;
    assert_eq!(counts_since(&cluster, &before).await?, ours);

    // The benchmark makes as many first contacts as cause one refill.
    let contacts = Profile::Library.refills().contacts;
    let plan = Plan {
        workload: Workload::FixedRate,
        clients: 1,
        rate: Some(1000),
        warm_up: Duration::ZERO,
        duration: Duration::from_millis(contacts.into()),
    };
    let before = Metrics::read(&cluster).await?;
    population.prepare(contacts.into())?;
    Load::start(Client::many(&target, &population, 1), &population, plan).finish().await?;
    let ours = counts_since(&cluster, &before).await?;
    for name in COUNTERS {
        assert!(ours.keys().any(|series| series.starts_with(name)), "nodes lack {name}");
    }

    // So do messengers. The senders have small pools only to save time.
    let pool = PoolPlan { watermark: 0, batch: 1, target: 1, ..Config::default().pool };
    let small = || Config { pool, one_time_kem_prekeys: 1, ..Config::default() };
    let senders = (0..contacts).map(|number| register(format!("alice{number}"), small()));
    let senders = try_join_all(senders).await?;

    let before = Metrics::read(&cluster).await?;
    for alice in &senders {
        alice.messenger.send("1", &["bob"], "hello").await?;
        alice.flush_outbox().await?;
        bob.receive_mailbox().await?;
        bob.flush_outbox().await?;
        alice.receive_mailbox().await?;
    }

    // Skip the random delay before the refill.
    time::pause();
    time::advance(Duration::from_secs(30)).await;
    time::resume();
    wait::until(Duration::from_secs(20), &format!("the requests {ours:#?}"), async || {
        let theirs = counts_since(&cluster, &before).await?;
        Ok(Seen::when(theirs == ours, || format!("{theirs:#?}")))
    })
    .await?;
    cluster.finish().await
}
