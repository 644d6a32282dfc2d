//! `oncekey dev`: a cluster on this machine that keeps its data and ports.

use std::{
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueHint};
use oncekey_admin::{backend_key, issuer::KEY_FILE};
use oncekey_api::{header, path};
use oncekey_cli::{logging, output};
use oncekey_client::{
    KeyStoreError, StoreKey,
    handshake::{Client, NewDevice, SqliteKeyStore},
    http::{HttpConfig, HttpTransport},
};
use oncekey_local::{Cluster, Engine, Network, continents};
use oncekey_server::config::LogFormat;
use oncekey_types::{NodeId, UserId, plural};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
};

use crate::exit::Usage;

const BASE_PORT: u16 = 8700;
/// The user of the sample device. The name is unusual, so that names like `alice` stay free for the
/// developer's own devices.
const SAMPLE_USER: &str = "oncekey-sample";
/// One-time prekeys that the sample device keeps on the servers.
const POOL: usize = 100;
/// Encrypts the sample device's key store, which has no real secrets.
const STORE_KEY: &[u8; 32] = b"the dev cluster keeps no secrets";
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Run a cluster on this machine, for development.
///
/// Starts the nodes as child processes, registers a sample device for the user `oncekey-sample`,
/// prints the nodes' addresses and some commands to try, and runs until you press Ctrl-C. The data
/// stays in --dir, so the next `oncekey dev` continues where this one stopped. A node that exits is
/// not restarted. The witness reads from node 1, so the transparency log does not advance while
/// that node is down.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  oncekey dev
  oncekey dev --open
  oncekey dev --listen 0.0.0.0:8080
  oncekey dev --dir /tmp/world --regions
  oncekey dev --dir /tmp/five --nodes 5 --base-port 9700")]
pub(crate) struct Arguments {
    /// Directory for configurations, logs and data.
    #[arg(long, value_name = "DIR", default_value = "./oncekey-data", value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// Number of nodes, from 1 to 9. Default in a new directory: 3.
    #[arg(long, value_name = "N")]
    nodes: Option<u16>,
    /// Simulate the regions us, eu and asia, with realistic latency between them as in
    /// `oncekey demo`, and split the cluster into three shards. A client counts as being in the
    /// region of the node that it connects to. The directory remembers this choice.
    #[arg(long)]
    regions: bool,
    /// Turn off authentication: no tokens or signatures are required, so anyone who can connect has
    /// full access.
    #[arg(long)]
    open: bool,
    /// Also serve clients at this address, without TLS, for example in a container. Otherwise only
    /// this machine reaches the cluster.
    #[arg(long, value_name = "IP:PORT", env = "ONCEKEY_DEV_LISTEN")]
    listen: Option<SocketAddr>,
    /// Storage engine: fjall or sled. Default in a new directory: fjall.
    #[arg(long, value_name = "ENGINE")]
    engine: Option<Engine>,
    /// Node N listens on PORT + N for clients, PORT + 10 + N for operators and PORT + 20 + N for
    /// other nodes. Default in a new directory: 8700.
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// Web origin that may call the nodes from a browser (CORS). The default is Vite's development
    /// server, which the example chat uses.
    #[arg(long, value_name = "URL", default_value = "http://localhost:5173")]
    origin: String,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<()> {
    logging::start("warn", LogFormat::Text)?;
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    let mut terminated = signal(SignalKind::terminate())?;

    let listener = listen(arguments).await?;
    let mut cluster = prepare(arguments)?;
    output::line(format_args!(
        "starting {} with {} in {}",
        plural(cluster.nodes().len(), "node"),
        cluster.engine(),
        cluster.dir().display()
    ));

    let served = async {
        cluster.start_all().await?;
        if arguments.regions {
            continents::set_regions(&cluster).await?;
        }
        let user = publish(&cluster).await?;

        let mut endpoints = cluster.endpoints();
        if let Some(listener) = listener {
            endpoints = vec![local_url(listener.local_addr()?)];
            let nodes = cluster.nodes().into_iter().map(|node| cluster.public_address(node));
            tokio::spawn(forward(listener, nodes.collect()));
        }

        print_usage(&cluster, &endpoints, &user);
        watch(&mut cluster).await
    };
    tokio::select! {
        served = served => served?,
        interrupted = &mut interrupted => interrupted?,
        _ = terminated.recv() => {}
    }

    // Report nodes that have exited since the last check, or `stop_all` would count them as
    // failures.
    report_exits(&mut cluster);
    output::line("stopping");
    let stopped = cluster.stop_all().await;
    output::line(format_args!(
        "the data is in {}; `oncekey dev` continues with it",
        cluster.dir().display()
    ));
    stopped
}

/// Binds the address of `--listen`, and warns of what it exposes.
async fn listen(arguments: &Arguments) -> Result<Option<TcpListener>> {
    let Some(address) = arguments.listen else { return Ok(None) };

    // The nodes inherit this variable. They listen on loopback, so they would accept it without
    // knowing that `--listen` exposes them to other machines.
    if !arguments.open && env::var("ONCEKEY_AUTH_MODE").is_ok_and(|mode| mode == "open") {
        bail!(Usage("ONCEKEY_AUTH_MODE turns authentication off; confirm that with --open".into()));
    }

    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;

    output::warn(format_args!("warning: {address} has no TLS; use it for development only"));
    if arguments.open {
        output::warn(format_args!(
            "warning: authentication is off: anyone who reaches {address} can replace or erase \
             the keys of every user"
        ));
    }
    Ok(Some(listener))
}

/// Proxies each connection to the first of the `nodes` that accepts it. Thanks to this proxy, the
/// nodes stay on loopback, and the server needs no setting that would let it serve other machines
/// without TLS.
async fn forward(listener: TcpListener, nodes: Vec<SocketAddr>) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            // The process may be out of file descriptors until some connections end.
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        };

        let nodes = nodes.clone();
        tokio::spawn(async move {
            let mut node = TcpStream::connect(&nodes[..]).await?;
            client.set_nodelay(true)?;
            node.set_nodelay(true)?;
            copy_bidirectional(&mut client, &mut node).await
        });
    }
}

fn local_url(mut address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        address.set_ip([127, 0, 0, 1].into());
    }
    format!("http://{address}")
}

fn prepare(arguments: &Arguments) -> Result<Cluster> {
    if arguments.regions && arguments.nodes.is_some_and(|nodes| nodes < 3) {
        bail!(Usage("--regions needs a node in each of three regions; raise --nodes".to_owned()));
    }

    let builder = if arguments.regions { continents::builder()? } else { Cluster::builder() };
    let mut builder = builder.program(env::current_exe()?).dir(&arguments.dir);
    // Publish the log every second, so that new users are in it before somebody tries to write to
    // them.
    builder = builder.witnessed(None).set("tlog.publish_interval_ms", 1_000);
    builder = builder.set("http.allowed_origins", vec![arguments.origin.as_str()]);

    if let Some(nodes) = arguments.nodes {
        builder = builder.nodes(nodes);
    }
    if let Some(engine) = arguments.engine {
        builder = builder.engine(engine);
    }
    builder = match arguments.base_port {
        Some(port) => builder.base_port(port),
        None => builder.default_base_port(BASE_PORT),
    };
    if !arguments.open {
        builder = builder.authenticated().backend_may_diagnose();
    }

    builder.prepare()
}

/// Publishes the sample device, or fills its pool again.
async fn publish(cluster: &Cluster) -> Result<UserId> {
    let user: UserId = SAMPLE_USER.parse()?;
    let endpoints =
        cluster.endpoints().iter().map(|endpoint| endpoint.parse()).collect::<Result<_, _>>()?;
    let config = HttpConfig::new(endpoints, format!("{user}/1").parse()?)?;
    let nodes = HttpTransport::new(cluster.as_user(config, user.as_str()));

    let device = open_or_create(&cluster.dir().join(SAMPLE_USER), &nodes, &user)?;
    device.publish(POOL).await.context("the sample device cannot be published")?;
    device.maintain().await.context("the keys of the sample device cannot be maintained")?;
    Ok(user)
}

fn open_or_create(dir: &Path, nodes: &HttpTransport, user: &UserId) -> Result<Client> {
    let secret = StoreKey::from_bytes(STORE_KEY).into();
    match Client::open(SqliteKeyStore::open(dir, &secret)?, nodes.clone()) {
        Err(KeyStoreError::NoDevice) => {
            let new = NewDevice::new(user.clone(), 1).with_new_account();
            Ok(Client::create(SqliteKeyStore::open(dir, &secret)?, nodes.clone(), new)?)
        }
        opened => Ok(opened?),
    }
}

/// Prints the addresses of the nodes, and some commands to try.
fn print_usage(cluster: &Cluster, endpoints: &[String], user: &UserId) {
    output::line("");
    let regions = cluster.network().ok().map(Network::regions);
    for node in cluster.nodes() {
        output::line(format_args!(
            "  node {node}   clients {}   operators {}   process {}{}",
            cluster.endpoint(node),
            cluster.admin(node),
            cluster.process_id(node).unwrap_or_default(),
            regions.map(|regions| format!("   region {}", regions.of(node))).unwrap_or_default()
        ));
    }
    if let Some(regions) = regions {
        output::line(format_args!("  round trips between the nodes: {regions}"));
    }

    let first = cluster.nodes().first().copied().unwrap_or(NodeId(1));
    // If this variable is set, it overrides the nodes' configuration, and the generated key would
    // not work.
    if let Some(key) = cluster.backend_key()
        && env::var_os("ONCEKEY_AUTH_BACKEND_KEYS").is_none()
    {
        output::line(format_args!(
            "\nYour backend sends this key as its bearer token. It is also in {}.\n\n  \
             export ONCEKEY_BACKEND_KEY={key}",
            cluster.dir().join(backend_key::FILE).display()
        ));
    }

    let mut bearer = "";
    if cluster.issuer().is_some() {
        bearer = " -H \"authorization: Bearer $ONCEKEY_TOKEN\"";
        output::line(format_args!(
            "\nCreate a user's token. In production, your account system issues the \
             tokens.\n\n  export ONCEKEY_TOKEN=$(oncekey token mint --key {} --user alice)",
            quoted(&cluster.dir().join(KEY_FILE))
        ));
    }

    output::line(format_args!(
        "\n\
         Fetch a bundle of {user}. A retry gets the same key from any node.\n\
         Change the idempotency key to get the next one.\n\n  \
         curl -X POST {}{}{bearer} -H '{}: a-key-for-the-first-try' -H 'content-type: application/json' -d '{{}}'\n\n\
         Show the state of the cluster, here or in a browser:\n\n  \
         oncekey cluster --admin {} status\n  \
         {}{}\n\n\
         A witness cosigns the transparency log. Create a device that checks it:\n\n  \
         oncekey device new --user alice --endpoints {} --tlog-policy {}\n\n\
         Ctrl-C stops all nodes.",
        endpoints[0],
        path::user_bundles(user),
        header::IDEMPOTENCY_KEY,
        cluster.admin(first),
        cluster.admin(first),
        path::STATUS_PAGE,
        endpoints.join(","),
        quoted(&cluster.tlog_policy_file().unwrap_or_default()),
    ));
}

/// Formats a path for a command that the user pastes into a shell.
fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    shlex::try_quote(&path).unwrap_or(path.clone()).into_owned()
}

/// Reports each node that exits. Runs until the future is dropped.
async fn watch(cluster: &mut Cluster) -> Result<()> {
    loop {
        report_exits(cluster);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn report_exits(cluster: &mut Cluster) {
    // Each call reports at most one process, so we check once for each node and once for the
    // witness.
    for _ in 0..=cluster.nodes().len() {
        if let Err(error) = cluster.check_running() {
            output::warn(format_args!("error: {error:#}"));
        }
    }
}
