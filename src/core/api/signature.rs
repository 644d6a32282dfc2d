//! How a device signs a request: an HTTP message signature (RFC 9421) with its authentication key.
//!
//! A signature always covers the same components, in the same order: the method, the authority, the
//! path, the query and the digest of the body (RFC 9530).
//!
//! ```text
//! Content-Digest: sha-256=:…:
//! Signature-Input: oncekey=("@method" "@authority" "@path" "@query" "content-digest")
//!     ;created=1790000000;expires=1790000060;keyid="bob/1";alg="ed25519";tag="oncekey"
//! Signature: oncekey=:…:
//! ```

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use oncekey_types::UnixSeconds;
use sha2::{Digest as _, Sha256};

/// The components that a signature covers, in their order.
pub const COMPONENTS: [&str; 5] = ["@method", "@authority", "@path", "@query", "content-digest"];
/// The label under which a client of this crate sends its signature. A server accepts any label.
pub const LABEL: &str = "oncekey";
/// What the signature is for: the parameter `tag`.
pub const TAG: &str = "oncekey";
/// The algorithm: the parameter `alg`.
pub const ALGORITHM: &str = "ed25519";
/// The longest time from `created` to `expires`, in seconds.
pub const LIFETIME_MAX_S: u64 = 60;
/// The value of `Accept-Signature` in the reply to a request that lacks a signature.
pub const ACCEPT: &str = concat!(
    r#"oncekey=("@method" "@authority" "@path" "@query" "content-digest")"#,
    r#";created;expires;keyid;alg="ed25519";tag="oncekey""#
);

/// The parts of a request that are signed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Components<'a> {
    /// The method, in upper case.
    pub method: &'a str,
    /// Host and port, [`without_default_port`].
    pub authority: &'a str,
    /// The path as it is sent, with the encoding of [`path`](crate::path).
    pub path: &'a str,
    /// The query as it is sent, without the question mark; none when there is none.
    pub query: Option<&'a str>,
    /// The field `Content-Digest`; see [`content_digest`].
    pub content_digest: &'a str,
}

/// Who signs, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Parameters<'a> {
    pub created: UnixSeconds,
    /// When the signature expires; at most [`LIFETIME_MAX_S`] after `created`.
    pub expires: UnixSeconds,
    /// The device; see [`path::key_id`](crate::path::key_id).
    pub key_id: &'a str,
}

impl Components<'_> {
    /// Returns the signature base, which is the text that is signed (RFC 9421, section 2.5).
    /// `parameters` is the value of `Signature-Input` after the label and its `=`, as
    /// [`Parameters`] displays it.
    pub fn base(&self, parameters: &str) -> String {
        let Self { method, authority, path, query, content_digest } = self;
        let query = query.unwrap_or_default();
        // The authority of a URI is case-insensitive.
        let authority = authority.to_ascii_lowercase();
        format!(
            "\"@method\": {method}\n\"@authority\": {authority}\n\"@path\": {path}\n\
             \"@query\": ?{query}\n\"content-digest\": {content_digest}\n\
             \"@signature-params\": {parameters}"
        )
    }
}

impl fmt::Display for Parameters<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { created, expires, key_id } = self;
        let components = COMPONENTS.map(|name| format!("\"{name}\"")).join(" ");
        write!(
            f,
            "({components});created={};expires={};keyid=\"{key_id}\";alg=\"{ALGORITHM}\";tag=\"{TAG}\"",
            created.0, expires.0
        )
    }
}

/// The suffixes of an authority with the default port of `https` or `http`.
pub const DEFAULT_PORTS: [&str; 2] = [":443", ":80"];

/// Removes a default port from `authority`, as a signature requires (RFC 9421, section 2.2.3). It
/// removes both 443 and 80, because a node behind a proxy does not know which scheme the client has
/// used.
pub fn without_default_port(authority: &str) -> &str {
    DEFAULT_PORTS.iter().find_map(|port| authority.strip_suffix(port)).unwrap_or(authority)
}

/// The field `Content-Digest` of `body`.
pub fn content_digest(body: &[u8]) -> String {
    content_digest_with(&Sha256::digest(body))
}

/// The field `Content-Digest` of a body with this SHA-256 `hash`.
pub fn content_digest_with(hash: &[u8]) -> String {
    format!("sha-256=:{}:", STANDARD.encode(hash))
}

/// The field `Signature` with these bytes.
pub fn signature(bytes: &[u8; 64]) -> String {
    format!("{LABEL}=:{}:", STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_base_is_the_one_of_the_standard() {
        let parameters = Parameters {
            created: UnixSeconds(1_618_884_473),
            expires: UnixSeconds(1_618_884_533),
            key_id: "bob/1",
        };
        let components = Components {
            method: "POST",
            authority: "Example.com",
            path: "/foo",
            query: Some("param=Value&Pet=dog"),
            content_digest: &content_digest(b"{\"hello\": \"world\"}"),
        };
        // The request of RFC 9421, appendix B.2; its digest there is sha-512.
        assert_eq!(
            components.base(&parameters.to_string()),
            "\"@method\": POST\n\
             \"@authority\": example.com\n\
             \"@path\": /foo\n\
             \"@query\": ?param=Value&Pet=dog\n\
             \"content-digest\": sha-256=:X48E9qOokqqrvdts8nOJRJN3OWDUoyWxBf7kbu9DBPE=:\n\
             \"@signature-params\": (\"@method\" \"@authority\" \"@path\" \"@query\" \
             \"content-digest\");created=1618884473;expires=1618884533;keyid=\"bob/1\"\
             ;alg=\"ed25519\";tag=\"oncekey\""
        );
    }

    #[test]
    fn what_is_asked_for_is_what_is_sent() {
        let at = UnixSeconds(1);
        let sent = Parameters { created: at, expires: at, key_id: "x" }.to_string();
        let asked = sent.replace("=1", "").replace("=\"x\"", "");
        assert_eq!(ACCEPT, format!("{LABEL}={asked}"));
    }
}
