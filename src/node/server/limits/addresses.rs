//! Finds the IP address of a request's client, and keeps the rate limit budgets of each address. A
//! forwarded address is accepted only from a trusted proxy.

use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::http::HeaderMap;
use ipnet::IpNet;
use oncekey_api::Problem;
use oncekey_types::limits;
use quick_cache::sync::Cache;

use crate::{
    config::{AddressLimits, ForwardedHeader},
    limits::{
        connections::{Connection, IpPrefix},
        rate_limit::{Budget, RateLimit},
        unauthenticated::{Pacing, UnauthenticatedLimit},
    },
    tls::ClientCertificate,
};

/// Where a request comes from. The listener adds this to the extensions of every request.
#[derive(Clone)]
pub(crate) struct ClientAddress {
    /// The source address in the PROXY header if there is one, or else the peer address, which may
    /// be a proxy.
    pub(crate) remote: SocketAddr,
    pub(crate) connection: Option<Arc<Connection>>,
    /// The client's TLS certificate. Only the admin listener asks for one.
    pub(crate) certificate: Option<Arc<ClientCertificate>>,
    /// The address to which limits apply. It starts as the address of `remote`;
    /// [`Addresses::resolve`] replaces it with the one that trusted proxies report.
    pub(crate) prefix: IpPrefix,
    /// `None` if the client's address is exempt, rate limits per address are turned off, or
    /// [`Addresses::resolve`] has not run yet.
    budgets: Option<Arc<AddressBudgets>>,
}

/// The budgets of one address. They are separate, so that one class of requests cannot exhaust the
/// budget of another.
struct AddressBudgets {
    callers: Arc<Budget>,
    anonymous: Arc<Budget>,
    unauthenticated: UnauthenticatedLimit,
}

impl ClientAddress {
    pub(crate) fn new(remote: SocketAddr, connection: Option<Arc<Connection>>) -> Self {
        let prefix = IpPrefix::new(remote.ip());
        Self { remote, connection, certificate: None, prefix, budgets: None }
    }

    /// The budget of all authenticated requests from the client's address.
    pub(crate) fn callers(&self) -> Option<Arc<Budget>> {
        self.budgets.as_ref().map(|budgets| Arc::clone(&budgets.callers))
    }

    /// The budget of all requests with a valid access key from the client's address.
    pub(crate) fn anonymous(&self) -> Option<Arc<Budget>> {
        self.budgets.as_ref().map(|budgets| Arc::clone(&budgets.anonymous))
    }

    /// The budget of all other requests from the client's address.
    pub(crate) fn unauthenticated(&self) -> Option<Arc<Budget>> {
        self.budgets.as_ref().map(|budgets| Arc::clone(&budgets.unauthenticated.budget))
    }
}

/// Finds the addresses of clients, and keeps the budgets of those that were seen lately.
pub(crate) struct Addresses {
    limits: AddressLimits,
    callers: Arc<RateLimit>,
    anonymous: Arc<RateLimit>,
    unauthenticated: Arc<RateLimit>,
    budgets: Cache<IpPrefix, Arc<AddressBudgets>>,
}

impl Addresses {
    pub(crate) fn new(limits: AddressLimits) -> Self {
        let unauthenticated = "requests without valid credentials from the client's address have";
        let anonymous = "requests with access keys from the client's address have";
        Self {
            anonymous: RateLimit::new("address_anonymous", anonymous, limits.units.small()),
            callers: RateLimit::new("address", "the client's address has", limits.units),
            unauthenticated: RateLimit::new(
                "unauthenticated",
                unauthenticated,
                limits.units.with_short_burst().small(),
            ),
            budgets: Cache::new(limits::ADDRESSES_MAX),
            limits,
        }
    }

    pub(crate) fn limits(&self) -> [Arc<RateLimit>; 3] {
        [&self.callers, &self.anonymous, &self.unauthenticated].map(Arc::clone)
    }

    /// The number of connections that `address` may have open. A proxy has no limit, because it
    /// carries many clients.
    pub(crate) fn connections_max(&self, address: IpAddr) -> usize {
        let is_unlimited = self.is_exempt(address) || self.is_proxy(address);
        if is_unlimited { usize::MAX } else { self.limits.connections_max }
    }

    /// Whether connections from `address` carry requests of many clients.
    pub(crate) fn is_proxy(&self, address: IpAddr) -> bool {
        is_in(&self.limits.trusted_proxies, address)
    }

    /// Whether connections from `address` must begin with a header of the PROXY protocol. Other
    /// connections must not send one.
    ///
    /// The node never auto-detects the header. If it did, and a proxy did not send the header, a
    /// client behind that proxy could send a forged one.
    pub(crate) fn sends_proxy_protocol(&self, address: IpAddr) -> bool {
        self.limits.forwarded_header == ForwardedHeader::ProxyProtocol && self.is_proxy(address)
    }

    /// Sets the address of `client` to the one that trusted proxies report, and attaches that
    /// address's budgets.
    pub(crate) fn resolve(&self, client: &mut ClientAddress, headers: &HeaderMap) {
        let address = self.client(client.remote.ip(), headers);
        client.prefix = IpPrefix::new(address);
        if self.limits.units.per_s == 0 || self.is_exempt(address) {
            return;
        }

        let Ok(budgets) = self.budgets.get_or_insert_with(&client.prefix, || {
            let callers = self.callers.budget();
            let unauthenticated = UnauthenticatedLimit::new(&self.unauthenticated);
            let anonymous = self.anonymous.budget();
            Ok::<_, Infallible>(Arc::new(AddressBudgets { callers, anonymous, unauthenticated }))
        });
        client.budgets = Some(budgets);
    }

    /// Charges a refusal to the budget for unauthenticated requests of the client's address, and
    /// returns the problem to send.
    pub(crate) async fn refuse(&self, client: &ClientAddress, problem: Problem) -> Problem {
        let Some(budgets) = &client.budgets else { return problem };
        // Never delay a refusal on a proxy's connection. The listener never evicts those
        // connections, so an attacker behind the proxy could keep all of them waiting for delayed
        // refusals, and leave none for the proxy's other clients.
        let pacing =
            if self.is_proxy(client.remote.ip()) { Pacing::Immediate } else { Pacing::Delayed };
        budgets.unauthenticated.refuse(problem, pacing).await
    }

    /// Finds the client's address. Each proxy appends the address from which it got the request,
    /// and only the entries of trusted proxies count. So the list is read from its end, up to the
    /// first address that is not a trusted proxy's.
    fn client(&self, from: IpAddr, headers: &HeaderMap) -> IpAddr {
        let mut client = from.to_canonical();
        if !self.is_proxy(client) {
            return client;
        }

        let mut hops = hops(self.limits.forwarded_header, headers).into_iter().rev();
        while self.is_proxy(client) {
            // Stop at an entry that is not an address. We cannot tell whether it stands for a
            // trusted proxy, so the entries before it may be forged.
            let Some(Some(hop)) = hops.next() else { break };
            client = hop.to_canonical();
        }
        client
    }

    fn is_exempt(&self, address: IpAddr) -> bool {
        is_in(&self.limits.exempt, address)
    }
}

fn is_in(networks: &[IpNet], address: IpAddr) -> bool {
    let address = address.to_canonical();
    networks.iter().any(|network| network.contains(&address))
}

/// Lists the addresses in the forwarding header, in their order there. An entry that is not an
/// address becomes `None`.
fn hops(header: ForwardedHeader, headers: &HeaderMap) -> Vec<Option<IpAddr>> {
    // With the PROXY protocol, `header` has no name and nothing is read. Such a proxy does not
    // touch the HTTP headers, so the client controls all of them.
    let values = header.name().into_iter().flat_map(|name| headers.get_all(name));

    // Each entry is decoded separately, so that invalid bytes from a client cannot hide the entry
    // that a proxy added.
    let elements = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    elements
        .map(|element| std::str::from_utf8(element).unwrap_or_default())
        .map(|element| match header {
            ForwardedHeader::XForwardedFor => address(element),
            ForwardedHeader::Forwarded => element
                .split(';')
                .filter_map(|pair| pair.split_once('='))
                .find(|(name, _)| name.trim().eq_ignore_ascii_case("for"))
                .and_then(|(_, value)| address(value)),
            ForwardedHeader::ProxyProtocol => None,
        })
        .collect()
}

/// Parses an IP address, which may be in quotes, in brackets, or followed by a port.
fn address(text: &str) -> Option<IpAddr> {
    let text = text.trim().trim_matches('"');
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());
    let in_brackets = || text.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
    text.parse().ok().or_else(with_port).or_else(in_brackets)
}

/// For the fuzz targets: the client of a request that a proxy in 10.0.0.0/8 sends with these
/// headers; `None` if the values are not valid in a header.
#[cfg(feature = "test-util")]
pub fn forwarded_client(header: ForwardedHeader, values: &[&[u8]]) -> Option<IpAddr> {
    let mut headers = HeaderMap::new();
    for value in values {
        headers.append(header.name()?, axum::http::HeaderValue::from_bytes(value).ok()?);
    }
    let addresses = Addresses::new(AddressLimits {
        connections_max: 1,
        units: crate::config::UnitRate { per_s: 0, burst: 1 },
        exempt: Vec::new(),
        trusted_proxies: vec![IpNet::new([10, 0, 0, 0].into(), 8).ok()?],
        forwarded_header: header,
    });
    Some(addresses.client([10, 0, 0, 1].into(), &headers))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::http::HeaderValue;

    use super::*;
    use crate::config::UnitRate;

    fn addresses(forwarded_header: ForwardedHeader) -> Addresses {
        Addresses::new(AddressLimits {
            connections_max: 2,
            units: UnitRate { per_s: 1, burst: 3 },
            exempt: vec!["127.0.0.0/8".parse().unwrap()],
            trusted_proxies: vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()],
            forwarded_header,
        })
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn proxies_and_exempt_addresses_have_any_number_of_connections() {
        let addresses = addresses(ForwardedHeader::XForwardedFor);
        assert_eq!(addresses.connections_max(ip("192.0.2.1")), 2);
        assert_eq!(addresses.connections_max(ip("10.1.2.3")), usize::MAX);
        assert_eq!(addresses.connections_max(ip("::ffff:127.0.0.1")), usize::MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_has_a_rate_limit_and_ipv6_counts_by_network() {
        let addresses = addresses(ForwardedHeader::XForwardedFor);
        let ask = |address: &str| {
            let mut client = ClientAddress::new(SocketAddr::new(ip(address), 1), None);
            addresses.resolve(&mut client, &HeaderMap::new());
            client.callers().is_none_or(|budget| budget.spend(1).is_ok())
        };
        assert!((0..3).all(|_| ask("192.0.2.1")));
        assert!(!ask("192.0.2.1"));
        assert!(ask("192.0.2.2"));
        assert!((1..4).all(|host| ask(&format!("2001:db8::{host}"))));
        assert!(!ask("2001:db8::ffff"));
        assert!(ask("2001:db8:0:1::1"));
        assert!((0..99).all(|_| ask("127.0.0.1")));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(ask("192.0.2.1"));
        assert!(!ask("192.0.2.1"));
    }

    #[test]
    fn only_a_trusted_proxy_may_say_who_the_client_is() {
        use ForwardedHeader::{Forwarded, XForwardedFor};
        for (header, from, value, client) in [
            (XForwardedFor, "192.0.2.9", "198.51.100.7", "192.0.2.9"),
            (XForwardedFor, "10.0.0.1", "198.51.100.7", "198.51.100.7"),
            (XForwardedFor, "fd00::1", "198.51.100.7:4711", "198.51.100.7"),
            // The client wrote the first one itself.
            (XForwardedFor, "10.0.0.1", "203.0.113.1, 198.51.100.7", "198.51.100.7"),
            (XForwardedFor, "10.0.0.1", "198.51.100.7, 10.0.0.2", "198.51.100.7"),
            (XForwardedFor, "10.0.0.1", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
            (XForwardedFor, "10.0.0.1", "203.0.113.1, unknown", "10.0.0.1"),
            (XForwardedFor, "10.0.0.1", "", "10.0.0.1"),
            (Forwarded, "10.0.0.1", "for=198.51.100.7", "198.51.100.7"),
            (Forwarded, "10.0.0.1", "for=203.0.113.1, For=198.51.100.7;by=x", "198.51.100.7"),
            (Forwarded, "10.0.0.1", "by=x;for=\"198.51.100.7:4711\"", "198.51.100.7"),
            (Forwarded, "10.0.0.1", "for=\"[2001:db8::1]:4711\"", "2001:db8::1"),
            (Forwarded, "10.0.0.1", "for=\"[2001:db8::1]\"", "2001:db8::1"),
            (Forwarded, "10.0.0.1", "for=_hidden", "10.0.0.1"),
            (Forwarded, "10.0.0.1", "proto=https", "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            // The header that is not configured says nothing.
            for name in [XForwardedFor, Forwarded].map(ForwardedHeader::name) {
                headers.insert(name.unwrap(), HeaderValue::from_static("for=203.0.113.99"));
            }
            headers.insert(header.name().unwrap(), HeaderValue::from_str(value).unwrap());
            let found = addresses(header).client(ip(from), &headers);
            assert_eq!(found, ip(client), "{header:?}: {value}");
        }
    }

    #[test]
    fn what_a_client_sends_does_not_hide_what_the_proxy_adds() {
        let value = HeaderValue::from_bytes(b"\xff, 203.0.113.9").unwrap();
        let headers =
            HeaderMap::from_iter([(ForwardedHeader::XForwardedFor.name().unwrap(), value)]);
        let addresses = addresses(ForwardedHeader::XForwardedFor);
        assert_eq!(addresses.client(ip("10.0.0.1"), &headers), ip("203.0.113.9"));
    }
}
