//! Encryption and authentication between nodes.
//!
//! A certificate names a node's configured id, its [*place*](NodeId::place), which stays the same
//! when a new disk gives the node a new Raft id. The id that a peer claims in the handshake must
//! belong to the place that the [`PeerSecurity`] has authenticated, so no node can claim another's
//! id. A certificate can expire or be revoked, so the [`Proof`] is checked again while the
//! connection is open.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use oncekey_types::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::environment::network::{ReadHalf, Stream, WriteHalf};

/// A connection after [`PeerSecurity`] has secured it.
pub struct SecuredStream {
    pub stream: Box<dyn Stream>,
    /// The [place](NodeId::place) of the node at the other end, if it was authenticated.
    pub node: Option<NodeId>,
    /// Says whether that authentication is still valid.
    pub proof: Proof,
}

type Check = Box<dyn Fn() -> bool + Send + Sync>;

/// Tells whether the authentication of a connection's peer is still valid. The default always is.
#[derive(Default)]
pub struct Proof(Option<Check>);

impl Proof {
    /// Valid as long as `check` returns true.
    pub fn new(check: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(check)))
    }

    pub fn holds(&self) -> bool {
        self.0.as_ref().is_none_or(|check| check())
    }
}

/// Protects the connections between nodes and authenticates the peer. An implementation may change
/// its requirements at any time; connections whose [`Proof`] is no longer valid are closed soon.
pub trait PeerSecurity: Send + Sync + 'static {
    /// Secures a connection that this node has opened.
    fn dialled(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>>;

    /// Secures a connection that another node has opened.
    fn accepted(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>>;
}

/// Neither encrypts nor authenticates. It is the default, and only for networks in which every host
/// is trusted.
#[derive(Clone, Copy, Debug)]
pub struct Plaintext;

impl PeerSecurity for Plaintext {
    fn dialled(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        Box::pin(async move { Ok(SecuredStream { stream, node: None, proof: Proof::default() }) })
    }

    fn accepted(&self, stream: Box<dyn Stream>) -> BoxFuture<'_, io::Result<SecuredStream>> {
        self.dialled(stream)
    }
}

/// Implements [`Stream`] for anything that can be read and written, such as a TLS connection.
pub struct Layered<T>(pub T);

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for Layered<T> {
    fn into_halves(self: Box<Self>) -> (ReadHalf, WriteHalf) {
        let (read, write) = tokio::io::split(self.0);
        (Box::new(read), Box::new(write))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Layered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Layered<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
