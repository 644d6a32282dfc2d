//! The proxies that the environment names.

use std::env;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use crate::NetworkError;

/// Loopback hosts bypass the proxy, which would connect to its own machine.
const THIS_MACHINE: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];

/// Selects the proxy for a node, and fails closed.
///
/// hyper treats a variable that it cannot parse as unset. But a user may rely on the proxy to hide
/// the device's address, so such a variable must not lead to a direct connection.
pub(crate) struct Proxies {
    valid: Matcher,
    /// Matches the nodes that an invalid variable would apply to, by means of a placeholder proxy.
    invalid: Matcher,
}

impl Proxies {
    pub(crate) fn from_env() -> Self {
        let placeholder = |name| if is_invalid(&variable(name)) { "proxy.invalid" } else { "" };
        let invalid = Matcher::builder()
            .all(placeholder("ALL_PROXY"))
            .http(placeholder("HTTP_PROXY"))
            .https(placeholder("HTTPS_PROXY"))
            .no(variable("NO_PROXY"));
        Self { valid: Matcher::from_env(), invalid: invalid.build_lossy() }
    }

    /// The proxy through which `node` is reached; `None` for a direct connection.
    pub(crate) fn select(&self, node: &Uri) -> Result<Option<Intercept>, NetworkError> {
        if node.host().is_some_and(|host| THIS_MACHINE.contains(&host)) {
            return Ok(None);
        }

        let proxy = self.valid.intercept(node);
        if proxy.is_none() && self.invalid.intercept(node).is_some() {
            // The value may have a password, so the error does not show it.
            let why = "its address must be a URL with the scheme http, https, socks5 or socks5h";
            return Err(NetworkError::Proxy(why.to_owned()));
        }
        Ok(proxy)
    }
}

fn variable(name: &str) -> String {
    let value = env::var_os(name).or_else(|| env::var_os(name.to_lowercase()));
    value.unwrap_or_default().to_string_lossy().into_owned()
}

fn is_invalid(proxy: &str) -> bool {
    Matcher::builder().all(proxy).build_strict().is_err()
}
