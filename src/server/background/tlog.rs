//! Publishes the transparency logs of the shards that this node leads: takes new device lists, has the head of the
//! log cosigned by witnesses (c2sp.org/tlog-witness), and stores it with their signatures.
//!
//! Every step is committed before the next one begins, so a new leader goes on where the last one stopped.

use std::{collections::BTreeMap, time::Duration};

use axum::http::{Request, StatusCode};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use http_body_util::{BodyExt as _, Limited};
use oncekey_state_machine::{
    command::{TlogList, TlogStep},
    outcome::{Outcome, Refusal, TlogHead, TlogQueued},
    query::{Query, QueryResult, TlogQuery},
};
use oncekey_tlog::{FRESH_FOR, Note, Party, Policy, origin};
use oncekey_types::ShardId;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};

use crate::{app::App, config::Tlog, http::client::HttpsClient};

/// Age of the cosignatures of a quorum after which the head is cosigned again, so that proofs stay fresh.
const COSIGN_AFTER: Duration = Duration::from_secs(FRESH_FOR.as_secs() / 2);
/// Maximum age of new cosignatures by this node's clock. Clients accept 24 hours.
const COSIGNATURE_AGE_MAX: Duration = Duration::from_secs(6 * 60 * 60);
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the other witnesses after a quorum has cosigned.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for one publication. After it, the node may not lead the shard any more.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Batches of one shard in a row. The other shards wait for it meanwhile.
const BATCHES_MAX: usize = 16;
/// Minimum time between two equal warnings about a shard.
const WARN_EVERY: Duration = Duration::from_secs(10 * 60);
const RESPONSE_MAX_BYTES: usize = 8192;

/// Publishes until it is dropped.
pub(crate) async fn publish(app: &App, client: &HttpsClient) {
    let Some(settings) = &app.tlog else { return };
    let Some(witnesses) = &settings.witnesses else { return };
    let mut ticks = interval(settings.every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned: BTreeMap<ShardId, (Instant, String)> = BTreeMap::new();
    loop {
        ticks.tick().await;
        if app.check_restored().is_err() {
            continue;
        }
        let led = app.node.led_shards().into_iter().map(|shard| async move {
            let publisher = Publisher { app, settings, witnesses, client, shard };
            let published = timeout(TIMEOUT, publisher.publish_next()).await;
            (shard, published.unwrap_or_else(|_| Err("timed out".to_owned())))
        });
        for (shard, published) in join_all(led).await {
            let mut complete = app.metrics.tlog_complete.lock();
            match published {
                Ok(()) => {
                    complete.insert(shard, app.now().to_seconds());
                    if warned.remove(&shard).is_some() {
                        tracing::info!(%shard, "the transparency log is published again");
                    }
                }
                Err(error)
                    if warned
                        .get(&shard)
                        .is_none_or(|(at, last)| at.elapsed() >= WARN_EVERY || *last != error) =>
                {
                    tracing::warn!(%shard, %error, "cannot publish the transparency log");
                    warned.insert(shard, (Instant::now(), error));
                    complete.entry(shard).or_default();
                }
                Err(_) => {}
            }
        }
    }
}

/// Publishes the log of one shard.
struct Publisher<'a> {
    app: &'a App,
    settings: &'a Tlog,
    witnesses: &'a Policy,
    client: &'a HttpsClient,
    shard: ShardId,
}

impl Publisher<'_> {
    async fn ask(&self, query: TlogQuery) -> Result<QueryResult, String> {
        let query = Query::Tlog(self.shard, query);
        let read = self.app.node.query(&query, self.app.write_deadline()).await;
        Ok(read.map_err(|error| error.to_string())?.answer)
    }

    /// Reads the head of the log, with the proof that it extends the log of `old` entries.
    async fn head(&self, old: u64) -> Result<TlogHead, String> {
        match self.ask(TlogQuery::Head { old }).await? {
            QueryResult::TlogHead(head) => Ok(head),
            other => Err(format!("unexpected answer: {other:?}")),
        }
    }

    /// Commits a step of the publication.
    async fn take(&self, step: TlogStep) -> Result<(), String> {
        match self.app.node.advance_tlog(self.shard, step).await {
            // Another leader goes on with it.
            None | Some(Outcome::Refused(Refusal::TlogMoved)) => {
                Err("this node does not lead the shard any more".to_owned())
            }
            Some(Outcome::Refused(refusal)) => Err(refusal.to_string()),
            Some(_) => Ok(()),
        }
    }

    /// Finishes the batch of the previous leader, then publishes the next users in the queue.
    async fn publish_next(&self) -> Result<(), String> {
        self.publish().await?;
        for _ in 0..BATCHES_MAX {
            if !self.sequence().await? {
                break;
            }
            self.publish().await?;
        }
        Ok(())
    }

    /// Appends the next device lists of the queue to the log, under labels that hide their users. Returns false if the
    /// queue is empty.
    async fn sequence(&self) -> Result<bool, String> {
        let queued = self.ask(TlogQuery::Queue).await?;
        let QueryResult::TlogQueue(TlogQueued { first, lists }) = queued else { return Ok(false) };
        if lists.is_empty() {
            return Ok(false);
        }
        let key = self.settings.secret.vrf();
        let vrf_key = *key.public().as_bytes();
        let hide = move || {
            lists.into_iter().map(|(user, list)| TlogList::new(&key, &user, list)).collect()
        };
        let lists = self.app.node.environment().blocking.compute(hide).await;
        let lists = lists.map_err(|error| error.to_string())?;
        self.take(TlogStep::Sequence { vrf_key, first, lists }).await?;
        Ok(true)
    }

    /// Has the head cosigned, if it is new or the signatures are old, and stores it.
    async fn publish(&self) -> Result<(), String> {
        let epoch = self.app.node.epoch().epoch.unwrap_or_default();
        let signer = self.settings.secret.signer(&origin(&self.settings.name, epoch, self.shard));
        let signer = signer.ok_or("the name is invalid")?;
        let now = self.app.now().to_seconds();
        let is_cosigned = |note: &Note| self.witnesses.check_quorum(note, now, COSIGNATURE_AGE_MAX);
        let published = match self.ask(TlogQuery::Checkpoint).await? {
            QueryResult::TlogCheckpoint(Some(checkpoint)) => checkpoint.parse::<Note>().ok(),
            _ => None,
        };
        let published = published.filter(|note| note.verify(signer.public()).is_ok());
        let old = published.as_ref().map_or(0, |note| note.checkpoint.size);
        let head = self.head(old).await?;
        let vrf_key = *self.settings.secret.vrf().public().as_bytes();
        if head.vrf_key.is_some_and(|fixed| fixed != vrf_key) {
            return Err(Refusal::TlogOtherSecret.to_string());
        }
        let is_recent = |note: Note| self.witnesses.check_quorum(&note, now, COSIGN_AFTER).is_ok();
        let is_current = old == head.size && published.is_some_and(is_recent);
        // An empty log is not published: after the write, the cluster could not be restored from a backup.
        if is_current || head.size == 0 {
            return Ok(());
        }
        let mut note = signer.sign(head.size, head.root);
        let (signed, next) = (&note.clone(), &head);
        let witnesses = self.witnesses.witnesses();
        let mut asked: FuturesUnordered<_> = witnesses
            .iter()
            .map(|witness| async move { (witness, self.cosign(witness, signed, next, old).await) })
            .collect();
        let mut wait_until = Instant::now() + 2 * WITNESS_TIMEOUT;
        let mut failed = Vec::new();
        while let Ok(Some((witness, response))) = timeout_at(wait_until, asked.next()).await {
            match response {
                Ok(lines) if note.add_cosignature(&lines, &witness.key) => {
                    if is_cosigned(&note).is_ok() {
                        wait_until = wait_until.min(Instant::now() + OTHERS_TIMEOUT);
                    }
                }
                Ok(_) => failed.push(format!(
                    "{}: it signs with another key than in tlog.policy_file",
                    witness.key.name()
                )),
                Err(error) => failed.push(format!("{}: {error}", witness.key.name())),
            }
        }
        if is_cosigned(&note).is_err() {
            if failed.is_empty() && asked.is_empty() {
                failed.push("their clocks differ from those of the nodes; check both".to_owned());
            }
            return Err(format!(
                "too few witnesses cosign it: {}. New users and device lists wait; after a day, clients warn their users",
                failed.join("; ")
            ));
        }
        self.take(TlogStep::Publish { size: head.size, checkpoint: note.to_string() }).await
    }

    /// Asks a witness that has probably seen the log with `old` entries. Returns lines with signatures.
    async fn cosign(
        &self,
        witness: &Party,
        note: &Note,
        head: &TlogHead,
        old: u64,
    ) -> Result<String, String> {
        let url = witness.url.as_deref().unwrap_or_default();
        let url = format!("{}/add-checkpoint", url.trim_end_matches('/'));
        let (mut old, mut head) = (old, head.clone());
        for _ in 0..2 {
            if (head.size, head.root) != (note.checkpoint.size, note.checkpoint.root) {
                return Err("another leader has extended the log".to_owned());
            }
            let mut request = format!("old {old}\n");
            for hash in head.proof.chunks(32) {
                request += &STANDARD.encode(hash);
                request.push('\n');
            }
            request += &format!("\n{note}");
            let (status, response) = self.post(&url, request).await?;
            // Sanitized, because it may appear in a log message.
            let said = response.lines().next().unwrap_or_default();
            let said: String = said.chars().filter(|it| !it.is_control()).take(100).collect();
            match status {
                StatusCode::OK => return Ok(response),
                // It says which size it has seen.
                StatusCode::CONFLICT => match said.parse() {
                    Ok(size) if size <= head.size => {
                        old = size;
                        head = self.head(old).await?;
                    }
                    _ => return Err(format!("it has seen a longer log, with {said} entries")),
                },
                StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                    let why = "it does not know the key of this log: give it the output of `oncekey config tlog`";
                    return Err(format!("{why} ({said})"));
                }
                status => return Err(format!("it responded with {status}: {said}")),
            }
        }
        Err("it reported another log size at each attempt".to_owned())
    }

    async fn post(&self, url: &str, body: String) -> Result<(StatusCode, String), String> {
        let request = Request::post(url).body(body.into()).map_err(|error| error.to_string())?;
        let exchange = async {
            let response = self
                .client
                .request(request)
                .await
                .map_err(|_| format!("{url} cannot be reached"))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_MAX_BYTES).collect().await;
            let body = body.map_err(|_| "its response is incomplete or too long")?.to_bytes();
            Ok((status, String::from_utf8_lossy(&body).into_owned()))
        };
        let answer = timeout(WITNESS_TIMEOUT, exchange).await;
        answer.unwrap_or_else(|_| Err("it did not respond in time".to_owned()))
    }
}
