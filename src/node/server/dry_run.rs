//! Checks a configuration, and what it refers to on this machine, without starting the node.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use oncekey_http::TcpConnector;
use oncekey_raft::{NodeConfig, environment::Clock};
use oncekey_types::{NodeId, plural};

use crate::{
    auth::tokens,
    config::{Auth, Draft, Tlog, ValidParts},
    tls::{CertificateFiles, LoadError, NodeFiles, inspect, is_reachable},
};

const HOUR_S: u64 = 60 * 60;

/// The result of one check of a dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The part of the configuration that was checked, in one word.
    pub about: &'static str,
    /// A sentence for the operator: what was found, or what is wrong.
    pub result: Result<String, String>,
}

impl Draft {
    /// Checks every setting, and the files, certificates and addresses that the valid settings
    /// refer to. It changes nothing, so the node may be running.
    pub async fn dry_run(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut report = |about, results: Vec<Result<String, String>>| {
            findings.extend(results.into_iter().map(|result| Finding { about, result }));
        };

        if let Err(error) = self.config() {
            report("settings", error.faults.into_iter().map(Err).collect());
        }

        let ValidParts {
            node,
            id_and_cluster,
            public,
            admin,
            peer,
            node_files,
            public_files,
            advertised_public,
            auth,
            tlog,
            join,
        } = self.parts();
        if let Some(node) = node {
            report("node", vec![Ok(identity(&node))]);
            report("data", vec![data(&node)]);
        }

        // Check the certificate of each listener. Beyond loopback, the public listener uses the
        // node's own certificate unless it has a separate one.
        let own = node_files.as_ref().map(|files| files.as_ref().map(|files| &files.own));
        if let Some(public) = public {
            let serves = |files| {
                with_tls(public, files, &inspect::server(files, advertised_public.as_deref()))
            };
            match (&public_files, own) {
                (Ok(Some(files)), _) => report("clients", serves(files)),
                (Ok(None), Ok(Some(own))) if is_reachable(public) => report("clients", serves(own)),
                (Ok(None), Ok(_)) => report("clients", without_tls(public)),
                _ => {}
            }
        }

        if let Some(admin) = admin
            && let Ok(own) = own
        {
            match own {
                Some(own) => report("operators", with_tls(admin, own, &[])),
                None => report("operators", without_tls(admin)),
            }
        }

        if let Some(peer) = peer
            && let Ok(files) = &node_files
            && let Some((id, cluster)) = id_and_cluster
        {
            report("nodes", peers(peer, files.as_ref(), id, &cluster));
        }

        if let Some(auth) = auth {
            report("tokens", vec![token_keys(&auth).await]);
        }
        if let Some(tlog) = tlog {
            report("tlog", vec![Ok(log(&tlog))]);
        }
        report("join", join_all(join.iter().map(|address| resolve(address))).await);
        findings
    }
}

fn identity(node: &NodeConfig) -> String {
    format!(
        "node {} of cluster {:?}, known to nodes as {} and to clients as {}",
        node.node, node.cluster, node.me.peer, node.me.public
    )
}

/// Says what the node would do with its data directory.
fn data(node: &NodeConfig) -> Result<String, String> {
    let dir = node.data_dir.display();
    if node.has_data().map_err(|error| error.to_string())? {
        return Ok(format!("{dir} has the data of this node"));
    }
    if node.join.is_empty() {
        return Ok(format!("{dir} is empty: the node waits for `oncekey cluster init`"));
    }
    Ok(format!(
        "{dir} is empty: the node asks the nodes in cluster.join to join their cluster, or waits \
         for `oncekey cluster init`"
    ))
}

async fn token_keys(auth: &Auth) -> Result<String, String> {
    let settings = match auth {
        Auth::Open => return Ok("not required: everyone on this machine has full access".into()),
        Auth::BackendsOnly => return Ok("only backend keys: auth.issuer is not set".into()),
        Auth::Tokens(settings) => settings,
    };

    let keys = tokens::check_keys(settings).await.map_err(|error| error.to_string())?.join(", ");
    let audiences = settings.audiences.join(" or ");
    Ok(format!("issued by {} for {audiences}; the issuer's keys: {keys}", settings.issuer))
}

fn log(tlog: &Tlog) -> String {
    let witnesses = tlog.witnesses.as_ref().map_or(0, |policy| policy.witnesses().len());
    format!("{}, with {}", tlog.name, plural(witnesses, "witness"))
}

/// Checks the listener for other nodes. They verify the node id in its certificate, so the host
/// name need not match.
fn peers(
    address: SocketAddr,
    files: Option<&NodeFiles>,
    id: NodeId,
    cluster: &str,
) -> Vec<Result<String, String>> {
    let Some(files) = files else { return without_tls(address) };
    with_tls(address, &files.own, &inspect::peer(files, id, cluster))
}

fn without_tls(address: SocketAddr) -> Vec<Result<String, String>> {
    vec![Ok(format!("{address}, without TLS"))]
}

/// Describes a certificate if it can be read, and adds the `faults` of loading it.
fn with_tls(
    address: SocketAddr,
    files: &CertificateFiles,
    faults: &[LoadError],
) -> Vec<Result<String, String>> {
    let path = files.certificate.display();
    let now = Clock::system().now().to_seconds();
    let description = inspect::names_and_expiry(files).ok().and_then(|(names, expires)| {
        let names = names.join(", ");
        let left = match expires.0.checked_sub(now.0)? / HOUR_S {
            hours @ ..48 => plural(hours, "hour"),
            hours => plural(hours / 24, "day"),
        };
        Some(Ok(format!("{address} with TLS; {path} is valid for {names} and expires in {left}")))
    });

    description.into_iter().chain(faults.iter().map(|fault| Err(fault.to_string()))).collect()
}

async fn resolve(address: &str) -> Result<String, String> {
    let resolved = TcpConnector::new(Duration::MAX).resolve(address).await;
    let resolved = resolved.map_err(|error| error.to_string())?;
    let addresses: Vec<_> = resolved.iter().map(|address| address.ip().to_string()).collect();
    Ok(format!("{address} is {}", addresses.join(", ")))
}
