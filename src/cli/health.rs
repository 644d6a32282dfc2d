//! `oncekey health`: asks a node whether it is healthy. Over TLS, the node must present the
//! certificate that its configuration names.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use axum::http::Method;
use clap::{Args, ValueHint};
use oncekey_admin::http::Http;
use oncekey_api::path;
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_http::file;
use oncekey_server::{Config, Overrides};

/// This is shorter than the usual timeout of a container's health check, so that the command can
/// say what is wrong before it is killed.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Check whether the local node is ready to serve, for example as a container's health check.
///
/// Reads the configuration as `oncekey serve` does, and queries the node at listen.admin. Exits
/// with 0 if the node has the keys to verify tokens, and every shard has a leader and is caught up.
/// Otherwise the last line of output says what is wrong.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey health --config /etc/oncekey/node.toml
  oncekey health --config /etc/oncekey/node.toml --live")]
pub(crate) struct Arguments {
    /// The configuration file of the node, in TOML.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,
    /// Check only that the process responds (liveness), not that it is ready.
    #[arg(long)]
    live: bool,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    let config = Config::load(arguments.config.as_deref(), &Overrides::default())?;
    let path = if arguments.live { path::LIVEZ } else { path::READYZ };

    let (scheme, connector) = match config.tls.node {
        None => ("http", Connector::new()),
        Some(files) => {
            let certificate = &files.own.certificate;
            let what = || certificate.display().to_string();
            let pem = file::read(certificate)?;
            ("https", Connector::with_tls(Tls::pinned(&pem).with_context(what)?))
        }
    };

    let url = format!("{scheme}://{}{path}", config.admin);
    // Bypass any HTTP proxy, because the node runs on this machine, whatever its address is.
    let reply = Http::with_timeout(TIMEOUT)
        .with_connector(connector.without_proxy())
        .request(Method::GET, &url)
        .await;
    reply.and_then(|reply| reply.expect_success()).context("the node is not healthy")
}
