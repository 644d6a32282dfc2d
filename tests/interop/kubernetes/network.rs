//! What Kubernetes and `ExternalDNS` do for the network: the names of pods, and a load balancer for
//! clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    sync::Arc,
};

use anyhow::Result;
use oncekey_client::http::Tls;
use parking_lot::Mutex;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use super::{
    chart::{Release, string, strings},
    container::Container,
};

const EXTERNAL_NAME: &str = "external-dns.kubernetes.io/hostname";

/// How a running pod is reached.
struct Endpoint {
    region: String,
    /// The names that only its own Kubernetes cluster resolves.
    local_names: Vec<String>,
    global_names: Vec<String>,
    serves_clients: bool,
}

pub(super) struct Network {
    dir: PathBuf,
    endpoints: Mutex<BTreeMap<Ipv4Addr, Endpoint>>,
}

impl Network {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, endpoints: Mutex::default() }
    }

    /// The file in which the pods of `region` look up names.
    pub(super) fn hosts(&self, region: &str) -> PathBuf {
        self.dir.join(format!("{region}.hosts"))
    }

    /// Gives a pod the names that follow from the services of its release.
    pub(super) fn add(
        &self,
        address: Ipv4Addr,
        region: &str,
        release: &Release,
        container: &Container,
    ) -> Result<()> {
        let mut endpoint = Endpoint {
            region: region.to_owned(),
            local_names: Vec::new(),
            global_names: Vec::new(),
            serves_clients: false,
        };
        for service in release.all("Service") {
            let has_label = |(key, value): &(&str, &str)| {
                container.labels.get(*key).is_some_and(|label| label == value)
            };
            if !strings(&service["spec"]["selector"])?.iter().all(has_label) {
                continue;
            }
            let name = string(&service["metadata"]["name"])?;
            let external = service["metadata"]["annotations"][EXTERNAL_NAME].as_str();
            if service["spec"]["clusterIP"] == "None" {
                let pod = &container.pod;
                endpoint.local_names.push(format!("{pod}.{name}"));
                endpoint.global_names.extend(external.map(|domain| format!("{pod}.{domain}")));
            } else {
                endpoint.global_names.extend(external.map(str::to_owned));
            }
            endpoint.serves_clients |= name == "oncekey";
        }
        self.endpoints.lock().insert(address, endpoint);
        self.write_hosts()
    }

    pub(super) fn remove(&self, address: Ipv4Addr) -> Result<()> {
        self.endpoints.lock().remove(&address);
        self.write_hosts()
    }

    /// The address that all regions get for `name`.
    pub(super) fn resolve(&self, name: &str) -> Option<Ipv4Addr> {
        let endpoints = self.endpoints.lock();
        let has_name = |endpoint: &Endpoint| endpoint.global_names.iter().any(|own| own == name);
        endpoints.iter().find(|(_, endpoint)| has_name(endpoint)).map(|(address, _)| *address)
    }

    fn write_hosts(&self) -> Result<()> {
        let endpoints = self.endpoints.lock();
        let regions: BTreeSet<_> = endpoints.values().map(|endpoint| &endpoint.region).collect();
        for region in regions {
            let mut hosts = String::new();
            for (address, endpoint) in &*endpoints {
                let local = endpoint.local_names.iter().filter(|_| endpoint.region == *region);
                for name in local.chain(&endpoint.global_names) {
                    writeln!(hosts, "{address} {name}")?;
                }
            }
            let draft = self.dir.join("hosts.new");
            fs::write(&draft, hosts)?;
            fs::rename(draft, self.hosts(region))?;
        }
        Ok(())
    }

    /// Forwards connections of clients to the nodes of all regions in turn, ready or not. Unlike a
    /// real load balancer, it also speaks TLS for the clients. Returns its `host:port`.
    pub(super) async fn serve_clients(self: Arc<Self>, tls: Tls) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let authority = listener.local_addr()?.to_string();
        tokio::spawn(async move {
            for number in 0.. {
                let Ok((mut client, _)) = listener.accept().await else { return };
                let Some(address) = self.nodes().into_iter().cycle().nth(number) else { continue };
                let tls = tls.clone();
                tokio::spawn(async move {
                    let node = TcpStream::connect((address, 8080)).await?;
                    let mut node = tls.connect("127.0.0.1", node).await?;
                    copy_bidirectional(&mut client, &mut node).await
                });
            }
        });
        Ok(authority)
    }

    fn nodes(&self) -> Vec<Ipv4Addr> {
        let endpoints = self.endpoints.lock();
        let nodes = endpoints.iter().filter(|(_, endpoint)| endpoint.serves_clients);
        nodes.map(|(address, _)| *address).collect()
    }
}
