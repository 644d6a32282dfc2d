//! What Kubernetes does for the network: names of pods, a service, and forwarded ports.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::Result;
use oncekey_client::http::Tls;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

/// The addresses of the running pods.
pub(crate) struct Addresses {
    /// The file in which pods look up names.
    hosts: PathBuf,
    pods: Mutex<BTreeMap<u64, Ipv4Addr>>,
}

impl Addresses {
    pub(crate) fn new(hosts: PathBuf) -> Self {
        Self { hosts, pods: Mutex::default() }
    }

    pub(crate) fn hosts(&self) -> &Path {
        &self.hosts
    }

    fn pods(&self) -> BTreeMap<u64, Ipv4Addr> {
        self.pods.lock().map(|pods| pods.clone()).unwrap_or_default()
    }

    pub(crate) fn of(&self, pod: u64) -> Option<Ipv4Addr> {
        self.pods().get(&pod).copied()
    }

    pub(crate) fn add(&self, pod: u64, address: Ipv4Addr) -> Result<()> {
        self.change(|pods| pods.insert(pod, address))
    }

    pub(crate) fn remove(&self, pod: u64) -> Result<()> {
        self.change(|pods| pods.remove(&pod))
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Ipv4Addr>) -> T) -> Result<()> {
        let mut hosts = String::new();
        if let Ok(mut pods) = self.pods.lock() {
            change(&mut pods);
            for (pod, address) in &*pods {
                writeln!(hosts, "{address} node-{pod}.oncekey-peers")?;
            }
        }
        let draft = self.hosts.with_extension("new");
        fs::write(&draft, hosts)?;
        Ok(fs::rename(draft, &self.hosts)?)
    }
}

/// Forwards a port of this machine to the port for operators of `pod`, as `kubectl port-forward`
/// does. Returns the URL.
pub(crate) async fn forward_port(addresses: &Arc<Addresses>, pod: u64) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let addresses = Arc::clone(addresses);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let Some(address) = addresses.of(pod) else { continue };
            tokio::spawn(async move {
                let mut node = TcpStream::connect((address, 9080)).await?;
                copy_bidirectional(&mut client, &mut node).await
            });
        }
    });
    Ok(url)
}

/// Forwards connections of clients to the pods in turn, ready or not. Unlike a service of
/// Kubernetes, it also speaks TLS for the clients. Returns its URL.
pub(crate) async fn serve_clients(addresses: &Arc<Addresses>, tls: Tls) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let (addresses, next) = (Arc::clone(addresses), AtomicUsize::new(0));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let pods: Vec<_> = addresses.pods().into_values().collect();
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(address) = pods.get(number % pods.len().max(1)) else { continue };
            let (address, tls) = (SocketAddr::from((*address, 8080)), tls.clone());
            tokio::spawn(async move {
                let node = TcpStream::connect(address).await?;
                let mut node = tls.connect("127.0.0.1", node).await?;
                copy_bidirectional(&mut client, &mut node).await
            });
        }
    });
    Ok(url)
}
