//! The servers of a design, on a network with distances.

use std::time::Duration;

use anyhow::Result;
use oncekey_client::http::HttpConfig;
use oncekey_local::{
    Cluster, Network, Regions,
    continents::{self, LEADING},
    wait::{self, Seen},
};

use super::{eventual::Replica, experiment::Design};

/// Time for anything that the benchmark waits for and does not measure.
pub(super) const LIMIT: Duration = Duration::from_secs(120);

pub(super) enum Servers {
    Oncekey(Box<Cluster>),
    Eventual(Network, Vec<Replica>),
}

impl Servers {
    pub(super) async fn start(design: Design, regions: &Regions) -> Result<Self> {
        if !design.is_oncekey() {
            let network = Network::start(regions.clone())?;
            let replicas = Replica::start_all(&network)?;
            return Ok(Self::Eventual(network, replicas));
        }
        // The rivals withhold no keys either.
        let builder = continents::builder()?.set("policy.per_caller_capacity", 0);
        if design == Design::SingleRegion {
            let builder = builder.regions(regions.clone().with_nodes_in(&[LEADING])?);
            return Ok(Self::Oncekey(Box::new(builder.start().await?)));
        }
        let cluster = builder.start().await?;
        continents::place_leaders(&cluster).await?;
        Ok(Self::Oncekey(Box::new(cluster)))
    }

    pub(super) fn network(&self) -> Result<&Network> {
        match self {
            Self::Oncekey(cluster) => cluster.network(),
            Self::Eventual(network, _) => Ok(network),
        }
    }

    /// How `caller` in `region` reaches all servers, the nearest first.
    pub(super) fn config(&self, region: &str, caller: &str) -> Result<HttpConfig> {
        let endpoints = match self {
            Self::Oncekey(cluster) => cluster.endpoints_from(region)?,
            Self::Eventual(network, replicas) => {
                let mut replicas: Vec<_> = replicas.iter().collect();
                replicas
                    .sort_by_key(|replica| network.regions().round_trip(region, &replica.region));
                let routes = replicas
                    .iter()
                    .map(|replica| network.route(region, &replica.region, replica.address));
                routes.map(|route| Ok(route?.to_string())).collect::<Result<_>>()?
            }
        };
        let endpoints = endpoints.iter().map(|endpoint| endpoint.parse());
        Ok(HttpConfig::new(endpoints.collect::<Result<_, _>>()?, caller.parse()?)?)
    }

    /// Waits until all servers are up to date.
    pub(super) async fn settle(&self) -> Result<()> {
        match self {
            Self::Oncekey(cluster) => continents::settle(cluster).await,
            Self::Eventual(_, replicas) => {
                wait::until(LIMIT, "the replicas to agree", async || {
                    let agree = replicas.windows(2).all(|pair| pair[0].keys() == pair[1].keys());
                    Ok(Seen::when(agree, || "they have different keys".to_owned()))
                })
                .await
            }
        }
    }

    /// Kills the servers in `region`.
    pub(super) fn lose(&mut self, region: &str) -> Result<()> {
        match self {
            Self::Oncekey(cluster) => {
                for node in cluster.nodes() {
                    if cluster.network()?.regions().of(node) == region {
                        cluster.kill(node)?;
                    }
                }
            }
            Self::Eventual(_, replicas) => replicas.retain(|replica| replica.region != region),
        }
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<()> {
        match self {
            Self::Oncekey(cluster) => cluster.finish().await,
            Self::Eventual(..) => Ok(()),
        }
    }
}
