//! Checks a configuration, and what it refers to on this machine, without starting the node.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use oncekey_raft::{NodeConfig, environment::Clock};
use oncekey_types::{NodeId, plural};
use tokio::{net::lookup_host, time::timeout};

use crate::{
    auth::tokens,
    config::{Auth, Draft, ListenerConfig, Tlog, ValidParts},
    tls::{CertificateFiles, LoadError, PeerFiles, inspect},
};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const DAY_S: u64 = 24 * 60 * 60;

/// The result of one check of a dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The part of the configuration that was checked, in one word.
    pub about: &'static str,
    /// What was found, or the problem.
    pub result: Result<String, String>,
}

impl Draft {
    /// Checks every key, and everything that the valid keys refer to. Changes nothing; the node may be running.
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
            advertised_public,
            auth,
            tlog,
            join,
        } = self.parts();
        if let Some(node) = node {
            report("node", vec![Ok(identity(&node))]);
            report("data", vec![data(&node)]);
        }
        if let Some(public) = public {
            report("clients", server(&public, advertised_public.as_deref()));
        }
        if let Some(admin) = admin {
            report("operators", server(&admin, None));
        }
        if let Some(peer) = peer
            && let Some((id, cluster)) = id_and_cluster
        {
            report("nodes", peers(&peer, id, &cluster));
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

fn data(node: &NodeConfig) -> Result<String, String> {
    let dir = node.data_dir.display();
    if node.has_data()? {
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
    let Auth::Tokens(settings) = auth else {
        return Ok("not required: everyone on this machine has full access".to_owned());
    };
    let keys = tokens::check_keys(settings).await.map_err(|error| error.to_string())?.join(", ");
    let audiences = settings.audiences.join(" or ");
    Ok(format!("issued by {} for {audiences}; the issuer's keys: {keys}", settings.issuer))
}

fn log(tlog: &Tlog) -> String {
    let witnesses = tlog.witnesses.as_ref().map_or(0, |policy| policy.witnesses().len());
    format!("{}, with {}", tlog.name, plural(witnesses, "witness"))
}

/// Checks a listener for clients or operators, who connect to `advertised` if that is known.
fn server(
    listener: &ListenerConfig<CertificateFiles>,
    advertised: Option<&str>,
) -> Vec<Result<String, String>> {
    let Some(files) = &listener.files else { return vec![Ok(without_tls(listener.address))] };
    let mut results = with_tls(listener.address, files, &inspect::server(files));
    if let Some(advertised) = advertised
        && inspect::lacks_host(files, advertised)
    {
        results.push(Err(format!(
            "{} is not valid for the advertised address {advertised}, so clients would refuse it: add \
             that host to the certificate, or set advertise.public to one of its names",
            files.certificate.display()
        )));
    }
    results
}

/// Checks the listener for nodes. These verify the node's id, and not its address.
fn peers(
    listener: &ListenerConfig<PeerFiles>,
    id: NodeId,
    cluster: &str,
) -> Vec<Result<String, String>> {
    let Some(files) = &listener.files else { return vec![Ok(without_tls(listener.address))] };
    with_tls(listener.address, &files.own, &inspect::peer(files, id, cluster))
}

fn without_tls(address: SocketAddr) -> String {
    format!("{address}, without TLS")
}

/// Describes a certificate if it can be read, and adds the `faults` of loading it.
fn with_tls(
    address: SocketAddr,
    files: &CertificateFiles,
    faults: &[LoadError],
) -> Vec<Result<String, String>> {
    let path = files.certificate.display();
    let now = Clock::system().now().to_seconds();
    let description = inspect::names_and_expiry(files).ok().map(|(names, expires)| {
        let left_s = expires.0.checked_sub(now.0);
        let left_s = left_s.ok_or_else(|| format!("{address} with TLS, but {path} has expired"))?;
        let names = names.join(", ");
        let days = plural(left_s / DAY_S, "day");
        Ok(format!("{address} with TLS; {path} is valid for {names} and expires in {days}"))
    });
    description.into_iter().chain(faults.iter().map(|fault| Err(fault.to_string()))).collect()
}

async fn resolve(address: &str) -> Result<String, String> {
    let resolved = timeout(RESOLVE_TIMEOUT, lookup_host(address)).await;
    let resolved = resolved.map_err(|_| format!("{address} cannot be resolved in time"))?;
    let resolved = resolved.map_err(|error| format!("{address} cannot be resolved: {error}"))?;
    let addresses: Vec<_> = resolved.map(|address| address.ip().to_string()).collect();
    Ok(format!("{address} is {}", addresses.join(", ")))
}
