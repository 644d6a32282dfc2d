//! A connection that sends prepared HTTP/1.1 requests.
//!
//! The clients of a benchmark often share the machine with the nodes. With the client library, they would take a
//! third of its CPU time.

use std::io;

use hyper::{Uri, header::CONTENT_LENGTH};
use oncekey_api::header;
use oncekey_client::http::{Connector, NodeConnection};
use oncekey_types::limits::REPLY_MAX_BYTES;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tower_service::Service as _;

/// Fits the response to a fetch.
const TYPICAL_RESPONSE_BYTES: usize = 4096;
const HEADERS_MAX: usize = 32;

pub(super) struct Connection {
    stream: Box<dyn NodeConnection>,
    received: Vec<u8>,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Response<'a> {
    pub(super) status: u16,
    /// The public address of the shard's leader.
    pub(super) leader: Option<String>,
    pub(super) body: &'a [u8],
}

impl Connection {
    pub(super) async fn open(mut connector: Connector, endpoint: Uri) -> io::Result<Self> {
        Ok(Self::new(connector.call(endpoint).await.map_err(io::Error::other)?.into_inner()))
    }

    fn new(stream: Box<dyn NodeConnection>) -> Self {
        Self { stream, received: Vec::with_capacity(TYPICAL_RESPONSE_BYTES) }
    }

    /// Sends `request` and reads the response, which must have a `Content-Length`. Drop the connection after an
    /// error.
    pub(super) async fn send(&mut self, request: &[u8]) -> io::Result<Response<'_>> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        self.received.clear();
        let (status, leader, body) = loop {
            self.read().await?;
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut head = httparse::Response::new(&mut headers);
            let parsed = head.parse(&self.received).map_err(io::Error::other)?;
            let httparse::Status::Complete(start) = parsed else { continue };
            let value = |name: &str| {
                let header = head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?;
                str::from_utf8(header.value).ok()
            };
            let length = value(CONTENT_LENGTH.as_str()).and_then(|length| length.parse().ok());
            let length =
                length.ok_or_else(|| io::Error::other("the response has no Content-Length"))?;
            let leader = value(header::LEADER).map(str::to_owned);
            break (head.code.unwrap_or_default(), leader, start..start.saturating_add(length));
        };
        while self.received.len() < body.end {
            self.read().await?;
        }
        Ok(Response { status, leader, body: &self.received[body] })
    }

    async fn read(&mut self) -> io::Result<()> {
        if self.received.len() > REPLY_MAX_BYTES {
            return Err(io::Error::other("the response is too large"));
        }
        match self.stream.read_buf(&mut self.received).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_read_in_pieces_and_a_truncated_one_is_an_error() {
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nOncekey-Leader: a:1\r\n\r\nhello";
        let (ours, mut theirs) = tokio::io::duplex(3);
        tokio::spawn(async move {
            for length in [response.len(), response.len(), response.len() - 1] {
                theirs.read_u8().await.unwrap();
                theirs.write_all(&response[..length]).await.unwrap();
            }
        });
        let mut connection = Connection::new(Box::new(ours));
        for _ in 0..2 {
            let wanted = Response { status: 200, leader: Some("a:1".into()), body: b"hello" };
            assert_eq!(connection.send(b"?").await.unwrap(), wanted);
        }
        let error = connection.send(b"?").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
