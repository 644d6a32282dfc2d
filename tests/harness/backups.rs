//! The operator and the devices in tests of backups and restores.

use std::sync::{
    Arc, LazyLock, Mutex,
    atomic::{AtomicBool, Ordering},
};

use anyhow::{Result, bail, ensure};
use oncekey_admin::key_file;
use oncekey_api::Code;
use oncekey_client::{
    handshake::{Client, NewDevice, SqliteKeyStore, error::CallError},
    http::{HttpConfig, HttpTransport},
    internal::{
        AttemptFailure, Attempts, Backend, Call, Decoder, Method, Sending, Subscribing, Transport,
    },
};
use oncekey_types::{ByteString, CallerId};
use oncekey_x3dh::keys::OperatorKeyPair;
use serde_json::Value;

use crate::{Builder, Cluster};

/// The operator's key, and the file that it is in.
#[expect(clippy::expect_used, reason = "without the key there is no test")]
pub static OPERATOR: LazyLock<(String, OperatorKeyPair)> = LazyLock::new(|| {
    let folder = tempfile::tempdir().expect("a folder").keep();
    let path = folder.join("operator.jwk");
    let seed = key_file::create(&path).expect("a key");
    (path.display().to_string(), OperatorKeyPair::from_seed(&seed))
});

/// A transport to all nodes of a cluster, which records its calls and can lose a reply.
#[derive(Clone)]
pub struct Wire {
    pub nodes: HttpTransport,
    sent: Arc<Mutex<Vec<Call>>>,
    loses_next: Arc<AtomicBool>,
}

impl Wire {
    pub fn to(cluster: &Cluster, caller: &str) -> Result<Self> {
        let endpoints = cluster.endpoints();
        let endpoints = endpoints.iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        let config = HttpConfig::new(endpoints, caller.parse::<CallerId>()?)?;
        let nodes = HttpTransport::new(config.with_operator_key(*OPERATOR.1.public()));
        Ok(Self { nodes, sent: Arc::default(), loses_next: Arc::default() })
    }

    /// Makes the next write time out after the cluster has applied it.
    pub fn lose_next_reply(&self) {
        self.loses_next.store(true, Ordering::Relaxed);
    }

    /// What was written so far, byte for byte.
    pub fn writes(&self) -> Vec<Call> {
        let sent = self.sent.lock().map(|sent| sent.clone()).unwrap_or_default();
        sent.into_iter().filter(|call| call.method != Method::Get).collect()
    }
}

impl Transport for Wire {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        Box::pin(async move {
            if let Ok(mut sent) = self.sent.lock() {
                sent.push(call.clone());
            }
            let answer = self.nodes.send(call, decode).await?;
            if call.method != Method::Get && self.loses_next.swap(false, Ordering::Relaxed) {
                let attempts = Attempts::default();
                return Err(CallError::Unknown { failure: AttemptFailure::Timeout, attempts });
            }
            Ok(answer)
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        self.nodes.subscribe(call)
    }

    fn backend(&self) -> Backend<'_> {
        Backend::EpochsOnly(&self.nodes)
    }
}

pub fn device(user: &str, number: u32, wire: &Wire) -> Result<Client> {
    let new = NewDevice::new(user.parse()?, number).with_new_account();
    Ok(Client::create(SqliteKeyStore::in_memory()?, wire.clone(), new)?)
}

pub fn admins(cluster: &Cluster) -> String {
    let urls: Vec<_> = cluster.nodes().into_iter().map(|node| cluster.admin(node)).collect();
    urls.join(",")
}

pub fn backup<'a>(place: &'a str, admin: &'a str) -> [&'a str; 7] {
    ["backup", "--admin", admin, "--to", place, "--key", &OPERATOR.0]
}

pub fn operator_key() -> String {
    ByteString(OPERATOR.1.public().as_bytes().to_vec()).to_text()
}

pub fn verify(place: &str) -> Vec<String> {
    ["backup", "verify", place, "--operator-key", &operator_key()].map(str::to_owned).to_vec()
}

pub fn restore<'a>(place: &'a str, admin: &'a str) -> [&'a str; 8] {
    ["restore", "--yes", "--from", place, "--admin", admin, "--key", &OPERATOR.0]
}

/// Forms a cluster that serves nobody before it is restored.
pub async fn awaiting_restore(nodes: Builder) -> Result<Cluster> {
    let mut cluster = nodes.set("cluster.starts_from", "backup").prepare()?;
    for node in cluster.nodes() {
        cluster.launch(node)?;
    }
    cluster.form().await?;
    Ok(cluster)
}

/// Sends writes that were made for the old cluster. Nothing of them may be taken.
pub async fn refuse_all(wire: &Wire, writes: &[Call]) -> Result<()> {
    let keys = |call: &&Call| !call.path.ends_with("device-list");
    for call in writes.iter().filter(keys) {
        match wire.nodes.call::<Value>(call).await {
            Ok(answer) => bail!("{} was taken: {}", call.path, answer.reply),
            Err(error) => {
                let code = error.refusal().map(|problem| problem.code);
                let refused = [Code::EpochChanged, Code::UnknownUser, Code::UnknownDevice];
                ensure!(code.is_some_and(|code| refused.contains(&code)), "{}: {error}", call.path);
            }
        }
    }
    ensure!(!writes.is_empty(), "nothing was sent");
    Ok(())
}
