//! Servers that lie to Alice about a new contact, Carol.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use anyhow::Result;
use oncekey_api::path;
use oncekey_client::{
    Config,
    handshake::{Client, FetchOptions, NewDevice, SqliteKeyStore, error::CallError, trust::Change},
    http::HttpTransport,
    internal::{Call, Method, Response, Transport, decode_reply},
};
use oncekey_local::{
    Cluster,
    wait::{self, Seen},
};
use oncekey_types::UserId;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::people::{TIMEOUT, nodes, publish};

const CAROL: &str = "carol";

/// Shows the keys that another cluster has for one user, with the honest transparency log: witnesses would not cosign a
/// false one.
struct Liar {
    honest: HttpTransport,
    other: HttpTransport,
    about: String,
    /// Whether the last answer about the user had a proof of the log.
    has_proof: Arc<AtomicBool>,
}

impl Transport for Liar {
    async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &Call,
    ) -> Result<Response<R>, CallError> {
        if !call.path.starts_with(&self.about) {
            return self.honest.call(call).await;
        }
        if call.method == Method::Get {
            self.has_proof.store(false, Ordering::SeqCst);
        }
        let Response { mut reply, route, attempts } = self.other.call::<Value>(call).await?;
        if call.method == Method::Get {
            reply["tlog"] = self.honest.call::<Value>(call).await?.reply["tlog"].take();
            self.has_proof.store(!reply["tlog"].is_null(), Ordering::SeqCst);
        }
        match decode_reply(200, reply.to_string().as_bytes()) {
            Ok(reply) => Ok(Response { reply, route, attempts }),
            Err(failure) => Err(CallError::Unknown { failure, attempts }),
        }
    }
}

/// Publishes a device of Carol, with a new account key.
pub(super) async fn publish_carol(cluster: &Cluster) -> Result<()> {
    let new = NewDevice::new(CAROL.parse()?, 1).with_new_account();
    publish(nodes(cluster, cluster.endpoints(), CAROL)?, new, 1).await.map(drop)
}

/// Whether Alice refuses keys that are not Carol's. Carol must have [published](publish_carol) hers.
pub(super) async fn refuses_false_keys(cluster: &Cluster) -> Result<bool> {
    let carol: UserId = CAROL.parse()?;
    let other = Cluster::builder().program(std::env::current_exe()?).nodes(1).start().await?;
    publish_carol(&other).await?;
    let honest = || nodes(cluster, cluster.endpoints(), "alice");
    let alice = new_alice(cluster, honest()?)?;
    wait::until(TIMEOUT, "Carol's keys in the transparency log", async || {
        Ok(match alice.fetch(&carol, &FetchOptions::default()).await {
            Err(error) if error.is_retryable() => Seen::not_yet(error.to_string()),
            fetched => Seen::when(fetched?.unconfirmed_since.is_none(), || "not yet".to_owned()),
        })
    })
    .await?;
    let is_refused = wait::until(TIMEOUT, "an answer with a proof of the log", async || {
        let has_proof = Arc::new(AtomicBool::new(false));
        let liar = Liar {
            honest: honest()?,
            other: nodes(&other, other.endpoints(), "alice")?,
            about: path::user(&carol),
            has_proof: Arc::clone(&has_proof),
        };
        let alice = new_alice(cluster, liar)?;
        let is_refused = alice.fetch(&carol, &FetchOptions::default()).await.is_err();
        // A shard has no proof while it changes its leader. Alice would then use the keys as unverified.
        if !has_proof.load(Ordering::SeqCst) {
            return Ok(Seen::not_yet("an answer without"));
        }
        let mut changes = alice.pending_trust_changes()?.into_iter().map(|it| it.change);
        Ok(Seen::Done(is_refused && changes.any(|it| matches!(it, Change::LogContradiction(_)))))
    })
    .await?;
    other.finish().await?;
    Ok(is_refused)
}

/// A device that checks the transparency log of `cluster`.
fn new_alice<T: Transport>(cluster: &Cluster, transport: T) -> Result<Client<T>> {
    let new = NewDevice::new("alice".parse()?, 1);
    let config = Config { tlog_policy: cluster.tlog_policy()?, ..Config::default() };
    Ok(Client::create(SqliteKeyStore::in_memory()?, transport, new)?.with_config(config))
}
