//! Compares host names.

use axum::http::uri::Authority;
pub(crate) use oncekey_http::is_loopback;

/// Whether `host`, the `Host` header of a request, names the node whose public address is `public`
/// (`host:port` or a URL).
///
/// If the node is on a loopback address, any loopback name with any port matches, because clients
/// may reach it through a forwarded port or a proxy on the same machine.
pub(crate) fn leads_to(host: &str, public: &str) -> bool {
    let public = public.split_once("://").map_or(public, |(_, authority)| authority);
    let Ok(host) = host.parse::<Authority>() else { return false };
    let Ok(public) = public.parse::<Authority>() else { return false };

    if is_loopback(public.host()) {
        return is_loopback(host.host());
    }

    // Clients omit the default ports of HTTP and HTTPS.
    let port =
        |authority: &Authority| authority.port_u16().filter(|port| ![80, 443].contains(port));
    host.host().eq_ignore_ascii_case(public.host()) && port(&host) == port(&public)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_matches_its_own_address_only() {
        for (host, public) in [
            ("a.example:8080", "a.example:8080"),
            ("A.Example:8080", "https://a.example:8080"),
            ("a.example", "https://a.example:443"),
            ("a.example:443", "a.example:443"),
            ("localhost:13780", "127.0.0.1:8080"),
            ("[::1]:1", "localhost:8080"),
            ("127.0.0.1", "[::1]:8080"),
        ] {
            assert!(leads_to(host, public), "{host} {public}");
        }
        for (host, public) in [
            ("a.example:8081", "a.example:8080"),
            ("a.example", "a.example:8080"),
            ("b.example:8080", "a.example:8080"),
            ("a.example.evil:8080", "a.example:8080"),
            ("localhost.evil:8080", "127.0.0.1:8080"),
            ("127.0.0.1.evil", "127.0.0.1:8080"),
            ("localhost:8080", "a.example:8080"),
            ("", "a.example:8080"),
        ] {
            assert!(!leads_to(host, public), "{host} {public}");
        }
    }
}
