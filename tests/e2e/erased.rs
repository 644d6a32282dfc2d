//! An operator erases users, their names get next owners, and the cluster is split or restored.

use std::{fs, path::Path, time::UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::{Method, StatusCode};
use oncekey_admin::{backup::ReadFrom, http::Http};
use oncekey_api::path;
use oncekey_client::{Config, TrustDecision, TrustEventKind, handshake::Client};
use oncekey_harness::{
    Cluster,
    backups::{self, Wire, admins, awaiting_restore, restore},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{ShardId, ShardMap, UserId};

use crate::{
    backups_and_splits::Taken,
    support::{
        LIMIT,
        program::{fails, succeeds},
        small,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erased_name_is_in_no_byte_of_a_new_backup_and_works_for_its_next_owner() -> Result<()> {
    // Callers have limits, so that the user leaves a token bucket with a contact.
    let builder = small().shards(1).set("policy.per_caller_capacity", 100);
    let cluster = builder.witnessed(None).set("tlog.publish_interval_ms", 20).start().await?;
    let map = ShardMap::new(3)?;
    let mut names = (0..).flat_map(|number| UserId::new(format!("b.smith-{number}@example.org")));
    let name = names.find(|name| map.shard_of(name) == ShardId(2)).context("no name")?;
    let (erased, contact) = (join(&cluster, name.as_str()).await?, join(&cluster, "alice").await?);
    expect_confirmed(&contact, &name).await?;
    expect_confirmed(&erased, contact.user()).await?;
    cluster.split(Some(3)).await?;
    cluster.wait_split(LIMIT).await?;
    let before = Taken::through(&cluster, &cluster.nodes(), ReadFrom::Quorum, 2).await?;
    ensure!(has_name(before.place().as_ref(), &name)?, "a search of a backup finds no names");

    let leader = cluster.leader_of(&name).await?;
    let other = cluster.nodes().into_iter().find(|node| *node != leader).context("one node")?;
    let url = format!("{}{}", cluster.endpoint(other), path::user(&name));
    let http = Http::with_timeout(LIMIT);
    let erasure = format!("{url}?erasure_time={}", UNIX_EPOCH.elapsed()?.as_millis());
    ensure!(http.request(Method::DELETE, &erasure).await?.status == StatusCode::NO_CONTENT);
    ensure!(http.request(Method::GET, &url).await?.status == StatusCode::NOT_FOUND);
    expect_refused(&erased).await?;
    let after = Taken::through(&cluster, &cluster.nodes(), ReadFrom::Quorum, 1).await?;
    ensure!(!has_name(after.place().as_ref(), &name)?, "the new backup has the name");

    let next = join(&cluster, name.as_str()).await?;
    let newcomer = join(&cluster, "carol").await?;
    expect_confirmed(&newcomer, &name).await?;
    // The old contact must not mistake the next owner for the erased user.
    ensure!(contact.fetch(&name, &Default::default()).await.is_err());
    let events = contact.trust_events()?;
    let [event] = &events[..] else { bail!("{events:?}") };
    ensure!(matches!(event.kind, TrustEventKind::AccountChanged { .. }), "{event:?}");
    contact.resolve(event, TrustDecision::Accept)?;
    expect_confirmed(&contact, &name).await?;
    next.maintain().await?;
    for device in [&next, &newcomer, &contact] {
        let events = device.trust_events()?;
        ensure!(events.is_empty(), "{}: {events:?}", device.user());
    }
    ensure!(cluster.witness_refusals()?.is_empty());
    cluster.finish().await?;

    let mut new = awaiting_restore(small().nodes(1).shards(2)).await?;
    succeeds(&restore(&after.place(), &admins(&new))).await?;
    new.wait_ready().await?;
    expect_refused(&erased.with_transport(Wire::to(&new, "late")?)).await?;
    join(&new, name.as_str()).await?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_repeats_erasures_before_it_serves_and_spares_next_owners() -> Result<()> {
    let old = small().nodes(1).start().await?;
    let erase =
        async |name| succeeds(&["user", "erase", name, "--yes", "--admin", &admins(&old)]).await;
    // Noa's next owner is in the backup. Mia is erased after it, and her name's next owner is not
    // in it.
    let mia = join(&old, "mia").await?;
    join(&old, "noa").await?;
    join(&old, "olga").await?;
    let mut records = erase("noa").await?;
    let next_noa = join(&old, "noa").await?;
    let taken = Taken::through(&old, &old.nodes(), ReadFrom::Quorum, 3).await?;
    records += &erase("mia").await?;
    let next_mia = join(&old, "mia").await?;
    let forgotten = erase("olga").await?;
    old.finish().await?;

    let mut new = awaiting_restore(small().nodes(3).shards(3)).await?;
    let file = new.dir().join("erasures.jsonl").display().to_string();
    let (place, admin) = (taken.place(), admins(&new));
    let restore = [&restore(&place, &admin)[..], &["--erasures", &file]].concat();
    fs::write(&file, format!("{records}olga\n"))?;
    fails(&restore, "line 3 is not a record").await?;
    fs::write(&file, &records)?;
    let output = succeeds(&restore).await?;
    ensure!(
        output
            .contains("erase again: 1; users who registered an erased name later, and are kept: 1"),
        "{output}"
    );
    new.wait_ready().await?;

    let status = async |name: &str| {
        let url = format!("{}{}", new.endpoints()[0], path::user(&name.parse()?));
        anyhow::Ok(Http::with_timeout(LIMIT).request(Method::GET, &url).await?.status)
    };
    ensure!(status("mia").await? == StatusCode::NOT_FOUND, "the erased user is back");
    ensure!(status("noa").await? == StatusCode::OK, "the next owner is erased");
    expect_refused(&mia.with_transport(Wire::to(&new, "mia")?)).await?;
    for owner in [next_mia, next_noa] {
        let wire = Wire::to(&new, owner.user().as_str())?;
        owner.with_transport(wire).maintain().await?.context("the next owner is not registered")?;
    }

    // Once the cluster serves, the command erases nobody any more.
    succeeds(&restore).await?;
    fs::write(&file, records + &forgotten)?;
    fails(&restore, "the cluster is already serving").await?;
    for name in ["mia", "noa", "olga"] {
        ensure!(status(name).await? == StatusCode::OK, "{name} is erased");
    }
    new.finish().await
}

/// A new user with a device list, who checks others against the cluster's transparency log.
async fn join(cluster: &Cluster, name: &str) -> Result<Client> {
    let config = Config { tlog_policy: cluster.tlog_policy()?, ..Config::default() };
    let device = backups::device(name, 1, &Wire::to(cluster, name)?)?.with_config(config);
    device.publish(5).await?;
    Ok(device)
}

/// Waits until `device` gets a bundle of `user` that the transparency log confirms.
async fn expect_confirmed(device: &Client, user: &UserId) -> Result<()> {
    wait::until(LIMIT, "a user in the log", async || {
        let fetched = device.fetch(user, &Default::default()).await?;
        let is_confirmed = fetched.bundles.len() == 1 && fetched.unconfirmed_since.is_none();
        Ok(Seen::when(is_confirmed, || format!("{fetched:?}")))
    })
    .await
}

/// A device that is not registered registers again when it publishes. That must not undo the
/// erasure.
async fn expect_refused(erased: &Client) -> Result<()> {
    let error = erased.publish(5).await.err().context("the erased user is back")?;
    ensure!(format!("{error:?}").contains("UserErased"), "{error:?}");
    Ok(())
}

fn has_name(path: &Path, name: &UserId) -> Result<bool> {
    if path.is_file() {
        return Ok(fs::read(path)?
            .windows(name.as_bytes().len())
            .any(|bytes| bytes == name.as_bytes()));
    }
    fs::read_dir(path)?.try_fold(false, |found, entry| Ok(found || has_name(&entry?.path(), name)?))
}
