//! Stores that an operator might use instead of Oncekey.
//!
//! Each is started from nothing, writes durably, and holds as many keys as the nodes. An HTTP server in front
//! of it takes the requests of a node. It checks no tokens and signatures, and stores no other keys.

mod etcd;
mod postgres;
mod redis;
mod servers;

use std::sync::{Arc, LazyLock};

use anyhow::{Result, bail};
use axum::{
    Router,
    extract::{Path as Segments, State},
    http::{HeaderMap, StatusCode},
    routing::post,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_api::{header, path};

use self::servers::Servers;
use crate::rival::Rival;

/// Starts the store of `rival` with keys of `users` users; returns its port.
pub(super) async fn start(rival: Rival, users: u32) -> Result<(Servers, u16)> {
    let mut servers = Servers::new()?;
    let port = match rival {
        Rival::NoOp => 0,
        Rival::Etcd => etcd::start(&mut servers, users).await?,
        Rival::Postgres => postgres::start(&mut servers, users).await?,
        Rival::Redis | Rival::RedisRetry => redis::start(&mut servers, users).await?,
    };
    Ok((servers, port))
}

enum Store {
    Etcd(etcd::Etcd),
    Postgres(postgres::Postgres),
    Redis(redis::Redis),
}

/// The HTTP server in front of the store of `rival`, which listens at `port`.
pub(super) async fn router(rival: Rival, port: u16) -> Result<Router> {
    let store = match rival {
        Rival::NoOp => bail!("the no-op server has no store"),
        Rival::Etcd => Store::Etcd(etcd::Etcd::connect(port).await?),
        Rival::Postgres => Store::Postgres(postgres::Postgres::connect(port).await?),
        Rival::Redis => Store::Redis(redis::Redis::connect(port, false).await?),
        Rival::RedisRetry => Store::Redis(redis::Redis::connect(port, true).await?),
    };
    Ok(Router::new().route(path::USER_BUNDLES, post(pop)).with_state(Arc::new(store)))
}

async fn pop(
    State(store): State<Arc<Store>>,
    Segments(name): Segments<String>,
    headers: HeaderMap,
) -> Result<String, StatusCode> {
    // The number of a user is the last part of its name.
    let user = name.rsplit('-').next().and_then(|user| user.parse().ok());
    let user = user.ok_or(StatusCode::NOT_FOUND)?;
    let request = headers.get(header::IDEMPOTENCY_KEY).and_then(|value| value.to_str().ok());
    let request = request.ok_or(StatusCode::BAD_REQUEST)?;
    let popped = match &*store {
        Store::Etcd(etcd) => etcd.pop(user).await,
        Store::Postgres(postgres) => postgres.pop(user).await,
        Store::Redis(redis) => redis.pop(user, request).await,
    };
    let value = popped.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    reply(&name, value.as_deref()).ok_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// A reply like a node's; what surrounds the one-time prekey is constant.
fn reply(user: &str, value: Option<&[u8]>) -> Option<String> {
    const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
    static KEM_KEY: LazyLock<String> = LazyLock::new(|| URL_SAFE_NO_PAD.encode([0; 1568]));
    let kem_key = &*KEM_KEY;
    let (key, status) = match value {
        None => ("null".to_owned(), "exhausted"),
        Some(value) => {
            let id = u32::from_be_bytes(*value.first_chunk()?);
            let (key, signature) = value.split_at_checked(32)?;
            let (key, signature) = (URL_SAFE_NO_PAD.encode(key), URL_SAFE_NO_PAD.encode(signature));
            let key = format!(r#"{{"id":{id},"key":"{key}","signature":"{signature}"}}"#);
            (key, "issued")
        }
    };
    Some(format!(
        r#"{{"user":"{user}","device_list_seq":1,"bundles":[{{"device":1,"registration":1,"identity_key":{{"kind":"ed25519","key":"{KEY}"}},"signed_prekey":{{"id":1,"key":"{KEY}","created":1797600000,"expires":1800192000,"signature":"{KEY}{KEY}","kem":{{"key":"{kem_key}","signature":"{KEY}{KEY}"}}}},"one_time_prekeys":[{{"kind":"x25519","status":"{status}","prekey":{key}}}]}}],"repeated":false,"as_of":null}}"#
    ))
}

#[cfg(test)]
mod tests {
    use oncekey_api::bundle::{Fetched, OneTimePreKeyStatus};
    use oncekey_types::PreKeyKind;

    use super::{servers::value, *};

    #[test]
    fn a_reply_has_the_form_of_a_node_s() {
        let fetched = |value: Option<&[u8]>| -> Fetched {
            serde_json::from_str(&reply("bob", value).unwrap()).unwrap()
        };
        let bundle = &fetched(Some(&value(70_001))).bundles[0];
        assert_eq!(bundle.issued(PreKeyKind::X25519).unwrap().id.0, 70_001);
        let bundle = &fetched(None).bundles[0];
        assert_eq!(bundle.one_time_prekeys[0].status, OneTimePreKeyStatus::Exhausted);
    }
}
