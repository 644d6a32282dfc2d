//! Test harness: clusters of real node processes, faults, recorded histories and their checkers.

pub mod accounts;
pub mod backends;
pub mod backups;
pub mod bob;
pub mod bugs;
#[cfg(target_os = "linux")]
pub mod chaos;
pub mod check;
pub mod conversations;
pub mod damage;
pub mod history;
pub mod large;
pub mod later_version;
pub mod leaving;
pub mod program;
mod recorded;
pub mod released;
mod report;
pub mod shim;
pub mod simulate;
pub mod support;
pub mod traffic;
pub mod volumes;
pub mod workload;

use std::fs;

use anyhow::Result;
use oncekey_client::http::{HttpConfig, HttpTransport, Tls};

pub use recorded::Recorded;

pub type Cluster = oncekey_local::Cluster<history::Recorder>;
pub type Builder = oncekey_local::Builder<history::Recorder>;

/// The folder of the workspace that this program was built from.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The file of the history, in the folder of the cluster.
const HISTORY: &str = "history.jsonl";

/// Builds a cluster that records its history in its folder.
pub fn builder() -> Builder {
    Builder::recorded(|dir, cluster| history::Recorder::create(&dir.join(HISTORY), cluster))
}

/// The nodes at `endpoints` for `user`, with the token and the authority that the cluster needs.
pub fn nodes(cluster: &Cluster, endpoints: &[String], user: &str) -> Result<HttpTransport> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse()).collect::<Result<_, _>>()?;
    let config = cluster.as_user(HttpConfig::new(endpoints, user.parse()?)?, user);
    Ok(match cluster.certs() {
        Some(certs) => HttpTransport::with_tls(config, Tls::from_pem(&fs::read(certs.ca())?)?),
        None => HttpTransport::new(config),
    })
}
