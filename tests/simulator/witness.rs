//! A witness of the cluster's transparency log (c2sp.org/tlog-witness). It must never have to
//! refuse a head.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, StatusCode,
    body::{Bytes, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use oncekey_raft::environment::Network as _;
use oncekey_server::config::Tlog;
use oncekey_tlog::{Cosigner, Hash, Secret, TlogPolicy, tree, witness::AddCheckpoint};
use oncekey_types::{Epoch, TimestampMs};
use parking_lot::Mutex;

use crate::{
    clock::{EPOCH_MS, now},
    network::{Host, Sockets},
};

const HOST: Host = Host::Witness;
const PORT: u16 = 80;
const LOG: &str = "keys.example";
/// Time between two publications.
const PUBLISH_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct Witness {
    key: Cosigner,
    secret: Secret,
    /// Size and root of each log as it was cosigned last.
    heads: Mutex<BTreeMap<String, (u64, Hash)>>,
    /// What it did not cosign, although the log said that it follows.
    pub(crate) refused: Mutex<Vec<String>>,
}

impl Witness {
    pub(crate) fn new() -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            key: Cosigner::new("witness.example", &[1; 32]).context("a name")?,
            secret: Secret::from_text(&"02".repeat(32))?,
            heads: Mutex::default(),
            refused: Mutex::default(),
        }))
    }

    /// The log, as nodes and clients know it.
    fn policy(&self) -> String {
        let log = self.secret.policy(LOG, Epoch::FIRST, None);
        format!("{log}witness w {} http://{HOST}:{PORT}\nquorum w\n", self.key.public())
    }

    pub(crate) fn for_clients(&self) -> Result<TlogPolicy> {
        Ok(self.policy().parse()?)
    }

    pub(crate) fn for_nodes(&self) -> Result<Tlog> {
        Ok(Tlog {
            name: LOG.to_owned(),
            secret: self.secret.clone(),
            witnesses: Some(self.policy().parse()?),
            every: PUBLISH_EVERY,
        })
    }

    /// What runs on the host.
    pub(crate) async fn run(self: Arc<Self>, sockets: Sockets) -> turmoil::Result {
        let listener = sockets.bind(([0; 4], PORT).into()).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            let witness = Arc::clone(&self);
            tokio::spawn(async move {
                let answer = service_fn(|request| witness.answer(request));
                // A node that was killed breaks its connection.
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
            });
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
        let body = request.into_body().collect().await?.to_bytes();
        let (status, text) = self.add(std::str::from_utf8(&body)?.parse()?);
        Ok(Response::builder().status(status).body(text.into())?)
    }

    fn add(&self, AddCheckpoint { old, proof, note }: AddCheckpoint) -> (StatusCode, String) {
        let checkpoint = &note.checkpoint;
        let mut heads = self.heads.lock();
        let last = heads.entry(checkpoint.origin.clone()).or_insert((0, tree::EMPTY_ROOT));
        if old != last.0 {
            return (StatusCode::CONFLICT, format!("{}\n", last.0));
        }
        let next = (checkpoint.size, checkpoint.root);
        if !tree::is_consistent(*last, next, &proof) {
            self.refused.lock().push(format!("the witness refused {checkpoint} after {last:?}"));
            return (StatusCode::UNPROCESSABLE_ENTITY, String::new());
        }
        *last = next;
        let elapsed = now().as_millis();
        let now = TimestampMs(EPOCH_MS + u64::try_from(elapsed).unwrap_or_default());
        (StatusCode::OK, self.key.cosign(checkpoint, now.to_seconds()))
    }
}
