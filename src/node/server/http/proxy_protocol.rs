//! Parses the PROXY protocol header, in which a TCP load balancer sends the client's address ahead
//! of the data: <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::{io, net::SocketAddr};

use proxy_header::{Error, ParseConfig, ProxyHeader};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The longest header that we accept. In version 2, a proxy may add fields of its own, such as a
/// part of the client's certificate.
const HEADER_MAX_BYTES: usize = 4096;
/// The length of the shortest header, `PROXY UNKNOWN\r\n`.
const HEADER_MIN_BYTES: usize = 15;
/// The fixed part of version 2. Its last two bytes are the length of the rest.
const V2_FIXED_BYTES: usize = 16;

/// Reads a header of version 1 or 2, and not a byte more. Returns the client's address, or `None`
/// if the proxy opened the connection itself, as for a health check. Fails with `InvalidData` if
/// the bytes are not a valid header.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let config = ParseConfig { include_tlvs: false, allow_v1: true, allow_v2: true };
    let mut bytes = Vec::new();
    loop {
        match ProxyHeader::parse(&bytes, config) {
            Ok((header, _)) => return Ok(header.proxied_address().map(|address| address.source)),
            Err(Error::BufferTooShort) => {}
            Err(_) => return Err(io::ErrorKind::InvalidData.into()),
        }

        // Read only bytes that must still belong to the header. Whatever follows it has to stay in
        // the stream, for TLS or HTTP.
        let known = bytes.len();
        let wanted = min_length(&bytes);
        if wanted > HEADER_MAX_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        bytes.resize(wanted, 0);
        stream.read_exact(&mut bytes[known..]).await?;
    }
}

/// The minimum total length of a header of which `bytes` is an incomplete prefix.
fn min_length(bytes: &[u8]) -> usize {
    let more = match (bytes, bytes.len()) {
        ([], _) => HEADER_MIN_BYTES,
        // Only version 2 starts with `\r`. Its fixed part ends with the length of the rest.
        ([b'\r', .., high, low], V2_FIXED_BYTES) => u16::from_be_bytes([*high, *low]).into(),
        _ => 1,
    };
    bytes.len() + more.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2_LOCAL: u8 = 0x20;
    const V2_PROXY: u8 = 0x21;
    const V3_PROXY: u8 = 0x31;
    const TCP4: u8 = 0x11;
    const TCP6: u8 = 0x21;

    fn v2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
        [b"\r\n\r\n\0\r\nQUIT\n", &[command, family][..], &length, rest].concat()
    }

    #[tokio::test]
    async fn a_header_names_the_client_and_leaves_what_follows_it_unread() {
        let ipv4 = [192, 0, 2, 7, 10, 0, 0, 1, 0, 9, 1, 187];
        let with_field = [&ipv4[..], &[0xea, 0, 3, 1, 2, 3]].concat();
        let ipv6 = [&[0; 15][..], &[7], &[1; 16], &[0, 9, 1, 187]].concat();
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 9 443\r\n".to_vec(), Some("192.0.2.7:9")),
            (b"PROXY TCP6 2001:db8::7 ::1 9 443\r\n".to_vec(), Some("[2001:db8::7]:9")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(V2_PROXY, TCP4, &ipv4), Some("192.0.2.7:9")),
            (v2(V2_PROXY, TCP4, &with_field), Some("192.0.2.7:9")),
            (v2(V2_PROXY, TCP6, &ipv6), Some("[::7]:9")),
            (v2(V2_LOCAL, 0, &[]), None),
            (v2(V2_LOCAL, TCP4, &ipv4), None),
        ] {
            let mut stream = &[&header[..], b"\r\nrest"].concat()[..];
            let found = read(&mut stream).await.unwrap();
            assert_eq!(
                (found, stream),
                (client.map(|address| address.parse().unwrap()), &b"\r\nrest"[..])
            );
            for length in 0..header.len() {
                let error = read(&mut &header[..length]).await.unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
            }
        }
    }

    #[tokio::test]
    async fn invalid_or_oversized_headers_are_refused() {
        for bytes in [
            b"POST /v1/bundles HTTP/1.1\r\n".to_vec(),
            [&[0x16, 3, 1][..], &[0; 99]].concat(),
            b"PROXY TCP4 somebody 10.0.0.1 9 443\r\n".to_vec(),
            [&b"PROXY UNKNOWN"[..], &[b' '; 200]].concat(),
            v2(V3_PROXY, TCP4, &[0; 12]),
            v2(V2_PROXY, TCP4, &[0; HEADER_MAX_BYTES]),
        ] {
            let error = read(&mut &bytes[..]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bytes:?}");
        }
    }
}
