//! Maps a certificate to a node or an operator, by a subject alternative name. A node's certificate
//! must identify exactly one node. Wildcards and the Common Name (CN) are ignored.

use std::net::IpAddr;

use axum::http::Uri;
use oncekey_types::NodeId;
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

/// The DNS name that the certificate of `node` must have among its subject alternative names:
/// `node-3.<cluster>.oncekey`, in lower case.
pub fn node_name(node: NodeId, cluster: &str) -> String {
    format!("node-{node}.{cluster}.oncekey").to_ascii_lowercase()
}

/// The DNS name that an operator's certificate must have among its subject alternative names.
pub fn operator_name(cluster: &str) -> String {
    format!("operator.{cluster}.oncekey").to_ascii_lowercase()
}

/// Returns [`node_name`] as a rustls `ServerName`, or `None` if the name of the cluster cannot be
/// part of a DNS name.
pub(crate) fn server_name(node: NodeId, cluster: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(node_name(node, cluster)).ok()
}

/// The node of `cluster` that `certificate` names. An error continues the sentence "the certificate
/// …".
pub(crate) fn node_of(certificate: &CertificateDer<'_>, cluster: &str) -> Result<NodeId, String> {
    let unreadable = |error: &dyn std::fmt::Display| format!("cannot be read: {error}");
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| unreadable(&error))?;
    let names = parsed.subject_alternative_name().map_err(|error| unreadable(&error))?;
    let names = names.map_or(&[][..], |names| &names.value.general_names);

    let mut nodes = names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => parse(name, cluster),
        _ => None,
    });
    let Some(node) = nodes.next() else {
        return Err(format!("names no node of the cluster {cluster:?}"));
    };
    if nodes.any(|other| other != node) {
        return Err("names more than one node".to_owned());
    }

    if !has_name(certificate, &node_name(node, cluster)) {
        return Err("has an invalid name".to_owned());
    }
    Ok(node)
}

/// Whether `certificate` is for exactly this `name`, not counting wildcards.
///
/// We read the names with x509-parser, but rustls verifies the chain with another parser. Both must
/// find the name, so that an attacker cannot impersonate anyone with a certificate that the two
/// parse differently.
pub(super) fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let is_listed = all_names(certificate).iter().any(|listed| listed.eq_ignore_ascii_case(name));
    is_listed && is_valid_for(certificate, name)
}

/// Whether rustls accepts `certificate` for `host`, which a wildcard may match.
pub(super) fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return false };
    ServerName::try_from(host).is_ok_and(|host| verify_server_name(&certificate, &host).is_ok())
}

/// The host that a client expects in the certificate at `address`, which is `host:port` or a URL.
pub(super) fn host_of(address: &str) -> String {
    let url: Uri = address.parse().unwrap_or_default();
    url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned()
}

/// The DNS names and IP addresses that `certificate` is for.
pub(super) fn all_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };

    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ip = match <[u8; 4]>::try_from(*bytes) {
                Ok(v4) => IpAddr::from(v4),
                Err(_) => IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?),
            };
            Some(ip.to_string())
        }
        _ => None,
    };
    names.value.general_names.iter().filter_map(name).collect()
}

fn parse(name: &str, cluster: &str) -> Option<NodeId> {
    let number = name.split('.').next()?.get("node-".len()..)?;
    let node = NodeId(number.parse().ok()?);
    // Accept only the canonical name. This checks the prefix and the cluster, and rejects `node-03`
    // and `node-+3`.
    name.eq_ignore_ascii_case(&node_name(node, cluster)).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_one_name_in_any_case() {
        assert_eq!(node_name(NodeId(3), "Prod"), "node-3.prod.oncekey");
        for name in ["node-3.prod.oncekey", "NODE-3.Prod.Oncekey"] {
            assert_eq!(parse(name, "prod"), Some(NodeId(3)), "{name}");
        }
        for name in [
            "node-03.prod.oncekey",
            "node-+3.prod.oncekey",
            "node-3.prod.oncekey.",
            "node-3.prod.oncekey.example",
            "node-3.test.oncekey",
            "node-.prod.oncekey",
            "*.prod.oncekey",
            "a.node-3.prod.oncekey",
            "node-3",
            "nöde-3.prod.oncekey",
            "",
        ] {
            assert_eq!(parse(name, "prod"), None, "{name}");
        }
    }
}
