//! Addresses of nodes.

use std::{fmt, net::IpAddr, str::FromStr, sync::Arc};

use hyper::{Uri, http::uri::Scheme};
use oncekey_api::signature::without_default_port;

use crate::AttemptFailure;

/// The URL of a load balancer or a node: `https://host:port`, `http://host:port`, or `host:port`.
/// Without a scheme it means `https`, except for `localhost` and loopback addresses.
///
/// With a scheme, the port is optional, and a path may follow. That path is put before the path of
/// each request, so a reverse proxy must strip it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Endpoint {
    is_https: bool,
    authority: Arc<str>,
    prefix: Arc<str>,
}

/// Why a string is not an [`Endpoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// Both the scheme and the port are missing, or the string has a query or a user name.
    #[error("an endpoint has the form https://host[:port], http://host[:port] or host:port")]
    Form,
    /// The scheme is neither `http` nor `https`.
    #[error("the scheme of an endpoint is http or https")]
    Scheme,
    /// The library was built without its cargo feature `tls`.
    #[error("https needs the feature tls of this library")]
    WithoutTls,
}

impl Endpoint {
    pub(crate) fn uri(&self, path: &str) -> Result<Uri, AttemptFailure> {
        Uri::builder()
            .scheme(if self.is_https { Scheme::HTTPS } else { Scheme::HTTP })
            .authority(&*self.authority)
            .path_and_query(format!("{}{path}", self.prefix))
            .build()
            .map_err(|_| AttemptFailure::Connect)
    }

    #[cfg(feature = "tls")]
    pub(crate) fn is_https(&self) -> bool {
        self.is_https
    }

    /// The value of the header `Host`, which a signature covers.
    pub(crate) fn authority(&self) -> &str {
        without_default_port(&self.authority)
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let uri: Uri = text.parse().map_err(|_| EndpointError::Form)?;
        let prefix = uri.path().trim_end_matches('/').into();
        let parts = uri.into_parts();

        let has_scheme = parts.scheme.is_some();
        let is_https = match parts.scheme {
            None => {
                !parts.authority.as_ref().is_some_and(|authority| is_loopback(authority.host()))
            }
            Some(scheme) if scheme == Scheme::HTTP => false,
            Some(scheme) if scheme == Scheme::HTTPS => true,
            Some(_) => return Err(EndpointError::Scheme),
        };

        if parts.path_and_query.is_some_and(|path| path.query().is_some()) {
            return Err(EndpointError::Form);
        }
        let authority = parts.authority.filter(|authority| !authority.as_str().contains('@'));
        let authority = match authority.ok_or(EndpointError::Form)? {
            authority if authority.port().is_some() => authority.as_str().into(),
            // Add the default port, so that the endpoint equals the address by which other nodes
            // refer to this node.
            host if has_scheme && host == host.host() => {
                let port = if is_https { 443 } else { 80 };
                format!("{host}:{port}").into()
            }
            _ => return Err(EndpointError::Form),
        };

        if is_https && cfg!(not(any(feature = "tls", target_family = "wasm"))) {
            return Err(EndpointError::WithoutTls);
        }
        Ok(Self { is_https, authority, prefix })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_https, authority, prefix } = self;
        let is_local = authority.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host));
        match is_https {
            true => write!(f, "https://{authority}{prefix}"),
            false if is_local && prefix.is_empty() => write!(f, "{authority}"),
            false => write!(f, "http://{authority}{prefix}"),
        }
    }
}

/// Whether `host`, without a port, is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    match address {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_name_its_scheme() {
        let plain: Endpoint = "127.0.0.1:8080".parse().unwrap();
        assert_eq!("http://127.0.0.1:8080".parse(), Ok(plain.clone()));
        assert_eq!("http://127.0.0.1:8080/".parse(), Ok(plain.clone()));
        assert_eq!(plain.uri("/v1/users/bob").unwrap(), "http://127.0.0.1:8080/v1/users/bob");
    }

    #[cfg(feature = "tls")]
    #[test]
    fn without_a_scheme_only_this_machine_gets_plain_text() {
        let secure: Endpoint = "https://node.example:8443".parse().unwrap();
        assert_eq!(secure.to_string(), "https://node.example:8443");
        assert_eq!(secure.uri("/v1").unwrap(), "https://node.example:8443/v1");

        for (text, is_https) in [
            ("node.example:8443", true),
            ("192.0.2.1:80", true),
            ("localhost.example:80", true),
            ("http://192.0.2.1:80", false),
            ("localhost:443", false),
            ("[::1]:8080", false),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.is_https, is_https, "{text}");
            assert_eq!(endpoint.to_string().parse(), Ok(endpoint));
        }
    }

    #[cfg(feature = "tls")]
    #[test]
    fn the_default_port_may_be_left_out_and_is_neither_sent_nor_signed() {
        for (short, long, authority) in [
            ("https://keys.example", "https://keys.example:443", "keys.example"),
            ("http://[::1]/", "[::1]:80", "[::1]"),
        ] {
            let endpoint: Endpoint = short.parse().unwrap();
            assert_eq!(endpoint.authority(), authority);
            assert_eq!(long.parse(), Ok(endpoint));
        }
    }

    #[test]
    fn a_path_is_the_prefix_of_every_request() {
        let endpoint: Endpoint = "http://example.org/keys/".parse().unwrap();
        assert_eq!(endpoint.uri("/v1?a=b").unwrap(), "http://example.org:80/keys/v1?a=b");
        assert_eq!(endpoint.to_string().parse(), Ok(endpoint));
    }

    #[test]
    fn a_malformed_endpoint_is_refused() {
        for text in ["", "host", "http://host:x", "http://host:1/?q", "user@host:1", "a b:1", "/v1"]
        {
            assert_eq!(text.parse::<Endpoint>(), Err(EndpointError::Form), "{text}");
        }
        assert_eq!("ftp://host:1".parse::<Endpoint>(), Err(EndpointError::Scheme));
    }
}
