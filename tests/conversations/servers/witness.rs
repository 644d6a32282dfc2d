//! The transparency log's settings and its witness. Only the honest node has the log's key, so the
//! witness signs everything.

use std::{io, sync::Arc};

use oncekey_raft::environment::Network as _;
use oncekey_server::config::Tlog;
use oncekey_testnet::{TestNetwork, serve};
use oncekey_tlog::{Cosigner, Secret, TlogPolicy, witness::AddCheckpoint};
use oncekey_types::Epoch;

use super::network::{any_port, read_body, whole};
use crate::clock::{Clock, SECOND};

const NAME: &str = "keys.example";

/// Whether a run has a transparency log.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Log {
    Absent,
    Witnessed,
}

pub(super) struct Witness {
    secret: Secret,
    policy: String,
}

impl Witness {
    pub(super) async fn start(network: &TestNetwork, clock: Clock) -> Self {
        let key = Arc::new(Cosigner::new("witness.example", &[1; 32]).unwrap());
        let secret = Secret::from_text(&"02".repeat(32)).unwrap();
        let listener = network.bind(any_port()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let log = secret.policy(NAME, Epoch::FIRST, None);
        let policy = format!("{log}witness w {} http://{address}\nquorum w\n", key.public());
        let cosign = move |request| {
            let key = Arc::clone(&key);
            async move {
                let body = read_body(request).await?.into_body();
                let added: AddCheckpoint = str::from_utf8(&body).unwrap().parse().unwrap();
                let signature = key.cosign(&added.note.checkpoint, clock.now().to_seconds());
                io::Result::Ok(hyper::Response::new(whole(signature)))
            }
        };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                serve(stream, cosign.clone());
            }
        });
        Self { secret, policy }
    }

    pub(super) fn for_clients(&self) -> TlogPolicy {
        self.policy.parse().unwrap()
    }

    pub(super) fn for_nodes(&self) -> Tlog {
        let witnesses = Some(self.policy.parse().unwrap());
        Tlog { name: NAME.to_owned(), secret: self.secret.clone(), witnesses, every: SECOND }
    }
}
