//! Checks a configuration, and what it refers to on this machine, without starting the node.

use std::{net::SocketAddr, time::Duration};

use oncekey_raft::environment::Clock;
use oncekey_types::plural;
use tokio::{net::lookup_host, time::timeout};

use crate::{
    auth::tokens,
    config::{Auth, Config},
    tls::{CertificateFiles, Certificates, names_and_expiry},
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

impl Config {
    /// Checks everything that the node would use. Changes nothing; the node may be running.
    pub async fn dry_run(&self) -> Vec<Finding> {
        let node = &self.node;
        let identity = format!(
            "node {} of cluster {:?}, known to nodes as {} and to clients as {}",
            node.node, node.cluster, node.me.peer, node.me.public
        );
        let tls = &self.tls;
        let peer = tls.peer.as_ref().map(|files| &files.own);
        let mut findings = vec![
            Finding { about: "node", result: Ok(identity) },
            Finding { about: "data", result: self.data() },
            Finding { about: "clients", result: listener(self.public, tls.public.as_ref()) },
            Finding { about: "operators", result: listener(self.admin, tls.admin.as_ref()) },
            Finding { about: "nodes", result: listener(node.peer_listen, peer) },
        ];
        // Loading the certificates also shows whether the other nodes would accept that of this node.
        if findings.iter().all(|finding| finding.result.is_ok())
            && let Err(error) = Certificates::load(tls, node.node, &node.cluster)
        {
            findings.push(Finding { about: "tls", result: Err(error.to_string()) });
        }
        findings.push(Finding { about: "tokens", result: self.tokens().await });
        if let Some(tlog) = &self.tlog {
            let witnesses = tlog.witnesses.as_ref().map_or(0, |policy| policy.witnesses().len());
            let text = format!("{}, with {}", tlog.name, plural(witnesses, "witness"));
            findings.push(Finding { about: "tlog", result: Ok(text) });
        }
        for address in &node.join {
            findings.push(Finding { about: "join", result: resolve(address).await });
        }
        findings
    }

    fn data(&self) -> Result<String, String> {
        let dir = self.node.data_dir.display();
        Ok(match self.node.has_data()? {
            true => format!("{dir} has the data of this node"),
            false if self.node.join.is_empty() => {
                format!("{dir} is empty: the node waits for `oncekey cluster init`")
            }
            false => format!(
                "{dir} is empty: the node asks the nodes in cluster.join to join their cluster, or waits \
                 for `oncekey cluster init`"
            ),
        })
    }

    async fn tokens(&self) -> Result<String, String> {
        let Auth::Tokens(settings) = &self.auth else {
            return Ok("not required: everyone on this machine has full access".to_owned());
        };
        let keys =
            tokens::check_keys(settings).await.map_err(|error| error.to_string())?.join(", ");
        let audiences = settings.audiences.join(" or ");
        Ok(format!("issued by {} for {audiences}; the issuer's keys: {keys}", settings.issuer))
    }
}

fn listener(address: SocketAddr, files: Option<&CertificateFiles>) -> Result<String, String> {
    let Some(files) = files else {
        return Ok(format!("{address}, without TLS, for this machine only"));
    };
    let (names, expires) = names_and_expiry(files).map_err(|error| error.to_string())?;
    let (path, now) = (files.certificate.display(), Clock::system().now().to_seconds());
    let Some(left_s) = expires.0.checked_sub(now.0) else {
        return Err(format!("{address} with TLS, but {path} has expired"));
    };
    let (names, days) = (names.join(", "), plural(left_s / DAY_S, "day"));
    Ok(format!("{address} with TLS; {path} is valid for {names} and expires in {days}"))
}

async fn resolve(address: &str) -> Result<String, String> {
    let resolved = timeout(RESOLVE_TIMEOUT, lookup_host(address)).await;
    let resolved = resolved.map_err(|_| format!("{address} cannot be resolved in time"))?;
    let resolved = resolved.map_err(|error| format!("{address} cannot be resolved: {error}"))?;
    let addresses: Vec<_> = resolved.map(|address| address.ip().to_string()).collect();
    Ok(format!("{address} is {}", addresses.join(", ")))
}
