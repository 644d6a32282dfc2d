//! Starts and stops a node: Raft, the listeners for clients and for operators, and the background
//! tasks.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use futures_util::future::BoxFuture;
use oncekey_raft::{
    Fault, Node, NodeConfig,
    environment::{Network, throttle::Throttle},
};
use tokio::{
    sync::{Notify, watch},
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

#[cfg(feature = "otlp")]
use crate::telemetry::trace::Exporter;

use crate::{
    alarms,
    app::App,
    auth::{Authenticator, KeysError, RequiredAuth},
    background::{failures, reload, tlog},
    config::{Auth, Config, shared},
    http::{client, listener::HttpListener, timeouts::Timeouts},
    limits::addresses::Addresses,
    routes::{operations::OPERATIONS, router},
    telemetry::{
        counters::{Metrics, SpanCounts},
        trace::Tracing,
    },
    tls::{Certificates, LoadError, is_reachable},
};

const ADMIN_CONNECTIONS_MAX: usize = 32;
/// How long a node may take to transfer its leaderships and close its files. By default, Kubernetes
/// kills a pod thirty seconds after asking it to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("cannot start tracing: {0}")]
    Trace(String),
    /// A certificate cannot be used.
    #[error("{0}")]
    Certificate(#[from] LoadError),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error(
        "this machine has no CA certificates, which connections to the witnesses of tlog.policy_file need"
    )]
    NoAuthorities,
    #[error(transparent)]
    Node(#[from] oncekey_raft::StartError),
}

impl StartError {
    /// Whether the error comes from the disk or the data on it, in which case a restart will fail
    /// too.
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::Node(error) if error.is_fault())
    }

    /// Whether the configuration is invalid, or names the certificate or the data folder of another
    /// node. A restart will fail too.
    pub fn is_misconfiguration(&self) -> bool {
        match self {
            Self::Certificate(error) => error.is_foreign,
            other => matches!(other, Self::Node(oncekey_raft::StartError::Config(_))),
        }
    }
}

/// Why a node did not shut down cleanly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A local fault: the disk is full or lost a write, or a record is damaged.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The shutdown has timed out. Threads may still be blocked on the disk, so the process must
    /// exit without joining them.
    #[error(
        "the disk did not finish its writes within {} s of the shutdown; check it before you start the node again. \
         Nothing that was acknowledged is lost",
        SHUTDOWN_TIMEOUT.as_secs()
    )]
    DiskHangs,
}

/// A node that serves clients and operators. [`run_until`](Self::run_until) shuts it down
/// gracefully.
pub struct Server {
    app: Arc<App>,
    public: Running,
    admin: Running,
    reload: Arc<Notify>,
    _background: JoinSet<()>,
}

/// A listener with its task.
struct Running {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Server {
    /// Starts a node and its listeners.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound, if certificates or a file of token keys cannot be
    /// loaded, if the trace exporter cannot start, or if the Raft node cannot start. An unreachable
    /// token issuer is not an error: the node starts, and is not ready until it has the keys.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        // The box keeps the node's tasks from being compiled again in each crate that starts a
        // server.
        Box::pin(Self::start_unboxed(config))
    }

    async fn start_unboxed(mut config: Config) -> Result<Self, StartError> {
        let tracing = tracing(&mut config)?;
        let NodeConfig { node: id, cluster, me, .. } = &config.node;
        let certificates =
            Certificates::load(&config.tls, *id, cluster, config.public, &me.public)?;
        config.node.shared_settings.extend(shared::of_certificates(&certificates));
        if let Some(peer_security) = certificates.peer_security() {
            config.node.environment.peer_security = peer_security;
        }

        // Bind first, so that an address that is in use is reported before the node touches its
        // disk.
        let network = &*config.node.environment.network;
        let public = bind(network, config.public).await?;
        let admin = bind(network, config.admin).await?;
        let node = Node::start(config.node.clone()).await?;

        // Build the state that the handlers share.
        let addresses = Arc::new(Addresses::new(config.addresses.clone()));
        let required = RequiredAuth {
            clients: config.auth != Auth::Open,
            operators: config.tls.node.is_some() || is_reachable(config.admin),
        };
        let authenticator = Authenticator::start(&config, &node).await?;
        let limits = [&addresses.limits(), authenticator.limits()].concat();
        let metrics = Metrics::new(OPERATIONS.iter().map(|operation| operation.name), limits);
        let app = App::new(&config, node, authenticator, required, certificates, tracing, metrics);
        let app = Arc::new(app);

        let reload = Arc::new(Notify::new());
        let mut background = JoinSet::new();
        background.spawn(reload::watch(
            Arc::clone(&app),
            config.file.clone(),
            config.tls.poll_interval,
            Arc::clone(&reload),
        ));
        background.spawn(alarms::watch(Arc::clone(&app)));
        background.spawn(failures::watch(Arc::clone(&app)));
        match config.tlog.as_ref().map(|tlog| &tlog.witnesses) {
            Some(Some(_)) => {
                let network = Arc::clone(&app.node.environment().network);
                let client = client::new(network, None)?.ok_or(StartError::NoAuthorities)?;
                let app = Arc::clone(&app);
                background.spawn(async move { tlog::publish(&app, &client).await });
            }
            Some(None) => {
                tracing::warn!("tlog.policy_file is not set: the transparency log stays empty");
            }
            None => {}
        }

        // Everything is in place, so begin to accept connections.
        let public_router =
            router::public(Arc::clone(&app), Arc::clone(&addresses), &config.allowed_origins);
        let for_clients = HttpListener {
            tls: app.certificates.for_clients(config.public),
            addresses: Some(addresses),
            ..listener(&config, &app, public_router)
        };
        let for_operators = HttpListener {
            tls: app.certificates.for_operators(),
            connections_max: ADMIN_CONNECTIONS_MAX,
            ..listener(&config, &app, router::admin(Arc::clone(&app)))
        };
        let server = Self {
            public: Running::start(public, for_clients),
            admin: Running::start(admin, for_operators),
            app,
            reload,
            _background: background,
        };

        let public = server.public_addr();
        let admin = server.admin_addr();
        let peer = server.peer_addr();
        tracing::info!(%public, %admin, %peer, "serving");
        Ok(server)
    }

    /// The Raft node behind this server.
    pub fn node(&self) -> &Node {
        &self.app.node
    }

    /// The bound address of the listener for clients.
    pub fn public_addr(&self) -> SocketAddr {
        self.public.address
    }

    /// The bound address of the listener for operators.
    pub fn admin_addr(&self) -> SocketAddr {
        self.admin.address
    }

    /// The bound address of the listener for other nodes.
    pub fn peer_addr(&self) -> SocketAddr {
        self.app.node.peer_addr()
    }

    /// Returns a handle with which to make the node reload its certificates and backend keys at
    /// once.
    pub fn reload(&self) -> Arc<Notify> {
        Arc::clone(&self.reload)
    }

    /// Returns a future that makes health checks fail, and gives load balancers time to notice. The
    /// node goes on serving, but closes each connection after its next response.
    pub fn announce_shutdown(&self) -> impl Future<Output = ()> + use<> {
        let app = Arc::clone(&self.app);
        async move {
            let wait = app.http.drain_timeout / 2;
            tracing::info!(?wait, "health checks fail now, so that load balancers remove the node");
            app.begin_shutdown();
            sleep(wait).await;
        }
    }

    /// Serves until `shutdown` resolves, and then shuts down gracefully: the node reports that it
    /// is not ready, stops accepting clients, finishes the requests in flight within a deadline,
    /// and stops Raft.
    ///
    /// # Errors
    ///
    /// - [`RunError::Fault`] if a local fault stops the node while it serves. It returns at once,
    ///   and the outcome of requests in flight is unknown.
    /// - [`RunError::DiskHangs`] if Raft has not stopped after 15 seconds.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        tokio::select! {
            () = shutdown => {}
            fault = self.app.node.faulted() => {
                self.public.task.abort();
                self.admin.task.abort();
                return Err(fault.into());
            }
        }

        tracing::info!("shutting down");
        self.app.begin_shutdown();
        // Event streams end here and not in `announce_shutdown`. A device reconnects as soon as its
        // stream ends. If that happened before the load balancer had noticed the shutdown, the
        // device could be sent back to this node.
        self.app.end_streams();
        self.public.stop().await;

        if timeout(SHUTDOWN_TIMEOUT, self.app.node.shutdown()).await.is_err() {
            self.admin.task.abort();
            // Dropping the node would close its log, and wait for the disk again.
            std::mem::forget(self.app);
            return Err(RunError::DiskHangs);
        }
        self.admin.stop().await;
        tracing::info!("shut down");
        Ok(())
    }
}

impl Running {
    fn start((listener, address): Bound, http: HttpListener) -> Self {
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(Arc::new(http).serve(listener, stopped));
        Self { address, stop, task }
    }

    async fn stop(self) {
        self.stop.send_replace(true);
        // The task ends within the drain timeout, and nothing aborts it on this path.
        let _ = self.task.await;
    }
}

/// Returns the settings that both listeners share. The caller adds TLS and the limits per address.
fn listener(config: &Config, app: &App, router: Router) -> HttpListener {
    let http = config.http;
    HttpListener {
        router,
        closed: Arc::clone(&app.metrics.closed),
        connections_max: http.connections_max,
        timeouts: Timeouts { io: http.io_timeout, idle: http.idle_timeout },
        // `Server::announce_shutdown` uses the other half of the timeout.
        drain_timeout: http.drain_timeout / 2,
        tls: None,
        addresses: None,
        warned: Throttle::default(),
    }
}

/// Starts to send spans, if a collector is configured.
fn tracing(config: &mut Config) -> Result<Tracing, StartError> {
    let counts = Arc::new(SpanCounts::default());
    #[cfg(feature = "otlp")]
    if let Some(endpoint) = &config.trace.endpoint {
        let exporter =
            Exporter::start(endpoint, &config.node.cluster, config.node.node, Arc::clone(&counts))
                .map_err(StartError::Trace)?;
        config.node.environment.spans = Some(Arc::new(exporter));
    }
    Ok(Tracing::new(&config.trace, config.node.environment.spans.clone(), counts))
}

type Bound = (Box<dyn oncekey_raft::environment::Listener>, SocketAddr);

async fn bind(network: &dyn Network, address: SocketAddr) -> Result<Bound, StartError> {
    let failed = |source| StartError::Listen { address, source };
    let listener = network.bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}
