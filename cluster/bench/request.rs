//! A request that is ready to be sent to any node.

use std::{
    io::{self, Write as _},
    sync::Arc,
    time::SystemTime,
};

use hyper::Method;
use oncekey_api::{
    header,
    signature::{self, Components, LIFETIME_MAX_S, Parameters},
};
use oncekey_types::{TimestampMs, UnixSeconds};
use oncekey_x3dh::keys::AuthenticationKeyPair;

pub(crate) struct Request {
    pub(crate) method: Method,
    /// The path with its query.
    pub(crate) path: String,
    /// Whole lines, each with its end.
    pub(crate) headers: String,
    pub(crate) body: Vec<u8>,
    pub(crate) signer: Option<Signer>,
}

/// What is known of a request's signature beforehand. The rest depends on the node and the time.
pub(crate) struct Signer {
    pub(crate) key: Arc<AuthenticationKeyPair>,
    pub(crate) key_id: String,
    pub(crate) content_digest: String,
}

impl Request {
    pub(crate) fn new(method: Method, path: String, body: Vec<u8>) -> Self {
        Self { method, path, headers: String::new(), body, signer: None }
    }

    /// Adds a header line, which must have its end.
    pub(crate) fn with_header(mut self, line: &str) -> Self {
        self.headers += line;
        self
    }

    /// Appends the request for the node at `authority` to `bytes`.
    pub(crate) fn write(&self, authority: &str, bytes: &mut Vec<u8>) -> io::Result<()> {
        let Self { method, path, headers, body, signer } = self;
        write!(bytes, "{method} {path} HTTP/1.1\r\nhost: {authority}\r\n{headers}")?;

        if let Some(Signer { key, key_id, content_digest }) = signer {
            let created = now().to_seconds();
            let expires = UnixSeconds(created.0 + LIFETIME_MAX_S);
            let parameters = Parameters { created, expires, key_id }.to_string();

            let method = method.as_str();
            let (path, query) = match path.split_once('?') {
                Some((path, query)) => (path, Some(query)),
                None => (path.as_str(), None),
            };
            let components = Components { method, authority, path, query, content_digest };
            let signed = key.sign(components.base(&parameters).as_bytes());

            write!(bytes, "{}: {content_digest}\r\n", header::CONTENT_DIGEST)?;
            write!(bytes, "{}: {}={parameters}\r\n", header::SIGNATURE_INPUT, signature::LABEL)?;
            write!(
                bytes,
                "{}: {}\r\n",
                header::SIGNATURE,
                signature::signature(signed.as_bytes())
            )?;
        }

        if body.is_empty() {
            return bytes.write_all(b"\r\n");
        }
        write!(bytes, "content-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len())?;
        bytes.write_all(body)
    }
}

pub(crate) fn now() -> TimestampMs {
    TimestampMs(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
