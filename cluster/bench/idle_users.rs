//! Fills a new cluster with many users by a restore, which checks no signatures.

use anyhow::{Context as _, Result};
use http_body_util::Full;
use hyper::{Method, Request};
use oncekey_admin::http::Http;
use oncekey_api::{backup::Restore, path};
use oncekey_cli::progress::Progress;
use oncekey_local::Cluster;
use oncekey_state_machine::{
    apply,
    command::{Batch, Command, Policy, Register},
    snapshot::Writer,
    state::MemoryState,
};
use oncekey_types::{
    BackupId, DeviceId, Epoch, HashRange, LogIndex, TimestampMs, UserHash, UserId,
};
use rand::Rng as _;

/// Users in one request.
const BATCH_USERS: usize = 120;

pub(crate) async fn restore(cluster: &Cluster, users: u32) -> Result<()> {
    if users == 0 {
        return Ok(());
    }
    let admin = cluster.admin(*cluster.nodes().first().context("there are no nodes")?);
    let (http, backup, epoch) = (Http::default(), BackupId(rand::random()), Epoch(1));
    let begin = Restore { backup, cluster_version: Default::default(), epoch, signature: None };
    let url = format!("{admin}{}", path::RESTORE);
    http.json(Method::POST, &url, &[], &begin).await?.expect_success()?;

    // A backup is in the order of the hashes. In another order, the engines would compact all the time.
    let mut names =
        (0..users).map(|it| UserId::new(format!("idle-{it}"))).collect::<Result<Vec<_>, _>>()?;
    names.sort_by_cached_key(UserHash::of);
    let progress = Progress::new("restoring idle users", names.len());
    for names in names.chunks(BATCH_USERS) {
        let state = registered(names)?;
        let mut writer =
            Writer::backup(HashRange::ALL, oncekey_state_machine::Checksum::of(&state)?);
        while let Some(chunk) = writer.next_chunk(&state)? {
            let request = Request::post(format!("{admin}{}", path::restore_records(backup, epoch)));
            let request = request.header("content-type", "application/octet-stream");
            http.send(request.body(Full::new(chunk.into()))?).await?.expect_success()?;
        }
        progress.advance(names.len());
    }
    progress.finish();
    let url = format!("{admin}{}", path::restore_end(backup, epoch));
    http.json(Method::POST, &url, &[], &serde_json::json!({})).await?.expect_success()
}

/// A state in which each of the `users` has one device.
fn registered(users: &[UserId]) -> Result<MemoryState> {
    let commands = users.iter().map(|user| Command::Register(registration(user).into())).collect();
    let (time, mut state) = (TimestampMs(0), MemoryState::default());
    let batch = Batch {
        time,
        wall: time,
        policy: Policy::default(),
        version: Default::default(),
        commands,
    };
    state.commit(apply(&state, LogIndex(1), &batch)?.changes);
    Ok(state)
}

/// The keys have their real lengths and are random, so that they cannot be compressed.
fn registration(user: &UserId) -> Register {
    let mut register = Register::sample(user.clone(), DeviceId(1), []);
    let mut keys = vec![
        (&mut register.info.identity_key.key, 32),
        (&mut register.authentication_key, 32),
        (&mut register.authentication_signature, 64),
    ];
    if let Some(signed) = &mut register.info.signed_prekey {
        keys.extend([(&mut signed.key, 32), (&mut signed.signature, 64)]);
        keys.extend(
            signed.kem.iter_mut().flat_map(|it| [(&mut it.key, 1568), (&mut it.signature, 64)]),
        );
    }
    for (key, length) in keys {
        key.0.resize(length, 0);
        rand::rng().fill_bytes(&mut key.0);
    }
    register
}
