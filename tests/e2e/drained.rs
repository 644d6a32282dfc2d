//! An attacker with the tokens of a thousand users goes for the pool of one, with the default
//! settings of servers and devices. Friends go on getting bundles, and a part of the pool stays.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use oncekey_api::bundle::OneTimePreKeyStatus;
use oncekey_client::config::PoolPlan;
use oncekey_harness::workload::{FetchOutcome, Fetcher};
use oncekey_types::{CallerId, IdempotencyKey, PreKeyKind};
use tokio::task::JoinSet;

use crate::support::Bob;

const TOKENS: usize = 1000;
/// Users that ask at the same time.
const AT_ONCE: usize = 50;
const FRIENDS: usize = 20;

/// The default of `policy.per_caller_capacity`.
const PER_CALLER: usize = 6;

/// What callers got.
#[derive(Default)]
struct Got {
    keys: BTreeSet<u32>,
    withheld: usize,
}

impl Got {
    /// Asks once as `caller`. Whatever comes has to be a bundle.
    async fn ask(&mut self, fetcher: &Fetcher, caller: &str, number: usize) -> Result<()> {
        let request: IdempotencyKey = format!("{caller}-{number}").parse()?;
        let caller: CallerId = caller.parse()?;
        self.count(fetcher.fetch(&caller, &request, number).await?)
    }

    fn count(&mut self, answer: FetchOutcome) -> Result<()> {
        let FetchOutcome::Committed(fetched) = answer else { bail!("no bundle: {answer:?}") };
        for bundle in fetched.bundles {
            let one_time = bundle.one_time_prekeys.into_iter().next().context("one kind")?;
            match (one_time.prekey, one_time.status) {
                (Some(key), _) => ensure!(self.keys.insert(key.id.0), "{key:?} came twice"),
                (None, OneTimePreKeyStatus::Withheld) => self.withheld += 1,
                (None, status) => bail!("{status:?}"),
            }
        }
        Ok(())
    }

    fn all(&self) -> usize {
        self.keys.len() + self.withheld
    }
}

/// Every one of `callers` asks once, `AT_ONCE` of them at the same time.
async fn attack(fetcher: Fetcher, callers: usize) -> Result<Got> {
    let mut got = Got::default();
    let mut asking = JoinSet::new();
    for number in 0..callers {
        if asking.len() == AT_ONCE
            && let Some(answer) = asking.join_next().await
        {
            got.count(answer??)?;
        }
        let fetcher = fetcher.clone();
        asking.spawn(async move {
            let caller: CallerId = format!("attacker-{number}").parse()?;
            let request: IdempotencyKey = format!("attack-{number}").parse()?;
            fetcher.fetch(&caller, &request, number).await
        });
    }
    while let Some(answer) = asking.join_next().await {
        got.count(answer??)?;
    }
    Ok(got)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_tokens_do_not_empty_a_pool_and_friends_get_bundles() -> Result<()> {
    let cluster = oncekey_harness::builder().shards(2).authenticated().start().await?;
    let pool = usize::try_from(PoolPlan::default().target)?;
    let victim = Bob::publish(&cluster, "victim", 1, pool).await?;
    let fetcher = victim.fetcher(&cluster.endpoints())?;

    // One user gets what one user gets.
    let mut greedy = Got::default();
    for number in 0..3 * PER_CALLER {
        greedy.ask(&fetcher, "greedy", number).await?;
    }
    ensure!(greedy.keys.len() == PER_CALLER, "one caller got {} keys", greedy.keys.len());

    let attack = tokio::spawn(attack(fetcher.clone(), TOKENS));
    let mut friends = Got::default();
    let mut rounds = 0;
    while !attack.is_finished() || rounds == 0 {
        for friend in 0..FRIENDS {
            friends.ask(&fetcher, &format!("friend-{friend}"), rounds).await?;
        }
        rounds += 1;
    }
    let attack = attack.await??;
    ensure!(attack.all() == TOKENS && friends.all() == rounds * FRIENDS, "an answer is missing");

    let issued = greedy.keys.len() + attack.keys.len() + friends.keys.len();
    let left =
        usize::try_from(victim.devices[0].status().await?.server.pool(PreKeyKind::X25519).count)?;
    ensure!(issued + left == pool, "{issued} handed out and {left} left of {pool}");
    ensure!(left > pool / 5, "only {left} are left of {pool}");
    cluster.finish().await
}
