//! Checked traffic beside a test that does something else to the cluster.

use std::{cell::Cell, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Issuer;

use crate::{
    Cluster,
    bob::Bob,
    check::Invariant,
    history::Recorder,
    support::check_history,
    workload::{Fetcher, Load, Workload},
};

const POOL: usize = 100;
const CALLERS: usize = 4;
/// Fewer than the default rate limit allows to one caller.
const FETCHES_PER_CALLER: usize = 5;
const PAUSE: Duration = Duration::from_millis(100);

/// A user who refills a pool, and callers who fetch from it.
pub struct Traffic {
    pub bob: Bob,
    fetcher: Fetcher,
    recorder: Recorder,
}

impl Traffic {
    pub async fn of(cluster: &Cluster, user: &str) -> Result<Self> {
        let (recorder, issuer) = (cluster.recorder().clone(), cluster.issuer().cloned());
        Self::at(&cluster.endpoints(), user, recorder, issuer).await
    }

    /// Registers `user` at the nodes at `endpoints`, which need tokens of `issuer`.
    pub async fn at(
        endpoints: &[String],
        user: &str,
        recorder: Recorder,
        issuer: Option<Arc<Issuer>>,
    ) -> Result<Self> {
        let bob = Bob::at(endpoints, user, 1, recorder.clone(), issuer)?;
        bob.publish_keys(POOL).await?;
        let fetcher = bob.fetcher(endpoints)?;
        Ok(Self { bob, fetcher, recorder })
    }

    /// Keeps keys flowing for as long as `work` runs, and then checks their history.
    pub async fn check_during(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let is_done = Cell::new(false);
        let work = async {
            Box::pin(work).await?;
            is_done.set(true);
            Ok(())
        };
        tokio::try_join!(Box::pin(self.flow(&is_done)), work)?;

        self.bob.settle_without_draining(&self.fetcher).await?;
        let report = check_history(&self.recorder)?;
        let unique = report.findings.iter().find(|finding| finding.invariant == Invariant::Unique);
        let keys = unique.context("the report says nothing about keys")?.checked;
        ensure!(keys > 0, "no key was handed out, so nothing was checked\n{report}");
        Ok(())
    }

    /// Each round has new callers, so that the cluster can keep its default rate limits.
    async fn flow(&self, is_done: &Cell<bool>) -> Result<()> {
        for round in 0_u32.. {
            let label = format!("{}-{round}", self.bob.user);
            let load = Load { pause: PAUSE, ..Load::new(label, CALLERS, FETCHES_PER_CALLER) };
            Workload::start(&self.fetcher, &load).finish().await?;
            if is_done.get() {
                break;
            }
            self.bob.replenish(POOL).await?;
        }
        Ok(())
    }
}
