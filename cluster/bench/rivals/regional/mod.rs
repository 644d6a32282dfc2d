//! Stores that fail over, with a [`machine`] and a front in each of three regions.
//!
//! Every connection between regions passes the local network: those of replication, of etcd's
//! nodes, of Patroni's REST API, of the Sentinels and of the fronts. The fronts are tasks that end
//! with the runtime. They stand for application servers, so they survive the loss of a machine.

mod etcd;
mod machine;
mod member;
mod patroni;
mod routing;
mod sentinel;

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use anyhow::{Context as _, Result};
use axum::Router;
use oncekey_admin::issuer::{Issuer, KEY_SET_FILE};
use oncekey_local::{Certs, Network, Regions, binary};
use oncekey_server::tls::{self, CertificateFiles};
use oncekey_types::NodeId;
use tokio::net::TcpListener;

use self::{
    machine::{Machine, local},
    member::{Agent, Member},
    routing::Routing,
};
use super::{
    etcd::{Etcd, leader},
    front::{self, TlsListener},
    postgres::{self, Postgres},
    redis::Redis,
    settings::{Product, Timeouts},
};
use crate::mutex::lock;

/// A running store. At first, its primary is on the first machine.
pub(crate) struct Regional {
    product: Product,
    machines: Vec<Machine>,
    members: Vec<Member>,
    pub(crate) network: Arc<Network>,
    pub(crate) certs: Certs,
}

impl Regional {
    /// All stores may use one directory as their `cache`, to share the result of `initdb`.
    pub(crate) async fn start(product: Product, timeouts: Timeouts, cache: &Path) -> Result<Self> {
        let network = Arc::new(Network::start(Regions::continents()?)?);
        let machines = (1..=3).map(|node| Machine::new(&network, NodeId(node)));
        let mut machines = machines.collect::<Result<Vec<_>>>()?;

        let dir = machines[0].servers.dir();
        let certs = Certs::make(&binary::find()?, &dir.join("certs"), "rival")?;
        Issuer::open_or_create(dir)?;

        let members = match product {
            Product::Patroni(replication) => {
                let template = cache.join("postgres");
                init_once(&template)?;
                patroni::start(&mut machines, &template, replication, timeouts).await?
            }
            Product::Sentinel => sentinel::start(&mut machines, timeouts).await?,
            Product::Etcd => etcd::start(&mut machines, timeouts, 0).await?,
        };
        Ok(Self { product, machines, members, network, certs })
    }

    /// The directory with the keys of the issuer that the fronts trust.
    pub(crate) fn dir(&self) -> &Path {
        self.machines[0].servers.dir()
    }

    /// Starts a front in `region`, and returns its URL.
    pub(crate) async fn start_front(&self, region: &str) -> Result<String> {
        let router = self.router(region).await?;
        let certificate = self.certs.file("server.pem");
        let files = CertificateFiles { certificate, key: self.certs.file("server-key.pem") };
        let acceptor = Arc::new(tls::listener(&files)?).into();

        let tcp = TcpListener::bind(local(0)).await?;
        let url = format!("https://{}", tcp.local_addr()?);
        tokio::spawn(axum::serve(TlsListener::new(tcp, acceptor), router).into_future());
        Ok(url)
    }

    async fn router(&self, region: &str) -> Result<Router> {
        let mut nearest = Vec::from_iter(self.machines.iter().zip(&self.members));
        let regions = self.network.regions();
        nearest.sort_by_key(|(machine, _)| regions.round_trip(region, &machine.region));

        let mut members = Vec::new();
        let mut agents = Vec::new();
        for (machine, member) in nearest {
            let store = machine.route(region, member.store)?;
            let routed = Member { store, agent: machine.route(region, member.agent)?, ..*member };
            members.push(routed);
            agents.push(Agent::connect(self.product, routed).await?);
        }

        let tokens = front::tokens(&self.dir().join(KEY_SET_FILE).to_string_lossy()).await?;
        Ok(match self.product {
            Product::Patroni(_) => {
                front::router(Routing::<Postgres>::start(members, agents).await, tokens, None)
            }
            Product::Sentinel => {
                front::router(Routing::<Redis>::start(members, agents).await, tokens, None)
            }
            Product::Etcd => {
                front::router(Routing::<Etcd>::start(members, agents).await, tokens, None)
            }
        })
    }

    /// The region of the primary, as the second machine sees it.
    pub(crate) async fn primary(&self) -> Result<&str> {
        let position = if self.product == Product::Etcd {
            let ports = Vec::from_iter(self.members.iter().map(|member| member.store));
            // The first node may be dead or cut off, so it is asked only if no other one leads.
            match leader(&ports[1..]).await {
                Ok(position) => position + 1,
                Err(_) => leader(&ports).await?,
            }
        } else {
            let name = Agent::connect(self.product, self.members[1]).await?.primary().await?;
            let position = self.members.iter().position(|member| Some(member.name) == name);
            position.context("there is no primary")?
        };
        Ok(&self.machines[position].region)
    }

    /// Kills all processes of the first machine, and returns where its store has listened.
    pub(crate) fn kill_first(&mut self) -> SocketAddr {
        self.machines[0].kill();
        local(self.members[0].store)
    }

    /// Fails if a process has ended that was not killed.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        self.machines.iter_mut().try_for_each(|machine| machine.servers.check_running())
    }
}

fn init_once(template: &Path) -> Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = lock(&ONE_AT_A_TIME);
    if template.exists() { Ok(()) } else { postgres::init(template) }
}
