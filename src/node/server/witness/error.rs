//! The startup errors of a witness.

use std::{io, net::SocketAddr};

use crate::tls::LoadError;

/// Why a witness does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("this machine has no CA certificates, which connections to the nodes need: set --ca")]
    NoAuthorities,
    /// The file with the CA certificates cannot be used.
    #[error(transparent)]
    Authorities(#[from] LoadError),
    #[error("the log {0} has no URL: run `oncekey config tlog` with --url")]
    NoUrl(String),
    /// The files of a log cannot be read, or are damaged.
    #[error("{0}")]
    Files(String),
}
