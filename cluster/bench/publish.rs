//! Publishes one user of a benchmark.

use std::time::SystemTime;

use anyhow::{Context as _, Result};
use oncekey_api::{device::PutAccessKey, path};
use oncekey_client::{
    Config,
    handshake::{Client, NewDevice, SqliteKeyStore},
    http::HttpTransport,
    internal::{Call, Credentials, Method, Transport as _},
};
use oncekey_types::{AccessKey, DeviceId, TimestampMs, UserId};

const DEVICE: DeviceId = DeviceId(1);

/// Registers a device of `user` with a `pool` of so many one-time prekeys, and sets the access key if there is one.
pub(crate) async fn publish(
    nodes: HttpTransport,
    user: UserId,
    pool: usize,
    access_key: Option<AccessKey>,
) -> Result<()> {
    let new = NewDevice::new(user.clone(), DEVICE.0);
    // The load fetches only prekeys for X25519.
    let config = Config { one_time_kem_prekeys: 0, ..Config::default() };
    let client =
        Client::create(SqliteKeyStore::in_memory()?, nodes.clone(), new)?.with_config(config);
    client.publish(pool).await.context(
        "cannot publish. Nodes that require tokens need --token-key; nodes beyond this machine need this address in \
         http.exempt_addresses",
    )?;
    let Some(key) = access_key else { return Ok(()) };
    let put = PutAccessKey { version: 1, hash: key.hash_for(&user), registration: None };
    let (path, body) = (path::access_key(&user, DEVICE), serde_json::to_vec(&put)?);
    let now = TimestampMs(0).plus(SystemTime::UNIX_EPOCH.elapsed()?);
    let credentials = Credentials::Signature(client.export()?.device.signer(now));
    let call = Call::new(Method::Put, path, body.into(), &user, credentials);
    nodes.call::<()>(&call).await.context("cannot set an access key")?;
    Ok(())
}
