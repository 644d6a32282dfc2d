//! Publishes the key transparency log. The log is stored in the first shard, and the node that
//! leads that shard is the publisher.
//!
//! Each shard keeps a queue of device lists that are not in the log yet. For each batch, the
//! publisher:
//!
//! 1. reads the front of the queues, and appends those lists to the log;
//! 2. removes the lists from the queues;
//! 3. signs the new head of the log, and has the witnesses cosign it (c2sp.org/tlog-witness);
//! 4. stores the cosigned checkpoint.
//!
//! Every write is committed before the next step begins, so a new leader continues where the last
//! one stopped. The state machine's `apply::tlog` gives the reasons for this order.

use std::{collections::VecDeque, time::Duration};

use axum::http::{Request, StatusCode};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use oncekey_raft::Threshold;
use oncekey_state_machine::{
    command::{Command, ListVersion, TlogList, TlogStep},
    outcome::{Outcome, Refusal, TlogHead, TlogQueued},
    query::{Query, QueryResult, TlogQuery},
};
use oncekey_tlog::{Note, Party, Policy, origin};
use oncekey_types::{Epoch, ShardId, UserId, limits::TLOG_BATCH_MAX, plural};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};

use crate::{
    app::{App, TlogBacklog},
    config::Tlog,
    http::{client::HttpsClient, reply::add_epoch},
};

/// The age at which an unchanged checkpoint is cosigned again, so that an idle cluster soon notices
/// a witness that is down.
const COSIGN_AFTER: Duration = Duration::from_secs(150);
/// Maximum age of new cosignatures by this node's clock. Clients accept 24 hours.
const COSIGNATURE_AGE_MAX: Duration = Duration::from_secs(6 * 60 * 60);
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the publisher waits for the remaining witnesses after a quorum has cosigned.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of one [`Round`]. When it expires, the node abandons the round and checks again
/// whether it still leads the first shard.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of batches in one round. A round must end at some point, because shards whose
/// queues were empty at its start have to wait for the next one.
static BATCHES_MAX: Threshold = Threshold::new("tlog batches", 16).lowered_to(1);
/// How stale a replica may be for the publisher to trust that its queue is empty.
const REPLICA_AGE_MAX: Duration = Duration::from_secs(5);
/// Minimum time between two equal warnings.
const WARN_EVERY: Duration = Duration::from_secs(10 * 60);
const RESPONSE_MAX_BYTES: usize = 8192;

/// Runs a publishing round at each interval while this node is the publisher, and records any
/// backlog for the alarms. It runs until the future is dropped.
pub(crate) async fn publish(app: &App, client: &HttpsClient) {
    let Some(settings) = &app.tlog else { return };
    let Some(witnesses) = &settings.witnesses else { return };

    let mut ticks = interval(settings.every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let publisher = Publisher { app, settings, witnesses, client };
    let mut warned: Option<(Instant, String)> = None;

    loop {
        ticks.tick().await;
        if !app.node.leads_tlog() || app.check_restored().is_err() {
            app.tlog_backlog.lock().take();
            app.missing_witnesses.lock().clear();
            continue;
        }

        // Record a backlog before the round begins, so that a round that hangs raises the alarm
        // too.
        let backlog = TlogBacklog { since: Instant::now(), error: None };
        let since = app.tlog_backlog.lock().get_or_insert(backlog).since;

        let mut round = Round::default();
        let ended = timeout(TIMEOUT, publisher.run(&mut round)).await;
        let ended = ended.unwrap_or_else(|_| Err("timed out".to_owned()));
        if ended.is_ok() && !round.waiting.is_empty() {
            ticks.reset_immediately();
        }

        let error = ended.err().or(round.failure);
        let is_behind = error.is_some() || !round.waiting.is_empty();
        *app.tlog_backlog.lock() = is_behind.then(|| TlogBacklog { since, error: error.clone() });

        // Log a recovery, or the error unless we have logged the same one recently.
        let Some(error) = error else {
            if warned.take().is_some() {
                tracing::info!("the transparency log is published again");
            }
            continue;
        };
        if warned.as_ref().is_none_or(|(at, last)| at.elapsed() >= WARN_EVERY || *last != error) {
            tracing::warn!(%error, "cannot publish the transparency log");
            warned = Some((Instant::now(), error));
        }
    }
}

/// One pass over the queues of all shards.
#[derive(Default)]
struct Round {
    /// The shards that may have more lists for the log.
    waiting: VecDeque<ShardId>,
    /// The error of the first shard that failed. The round goes on without such shards.
    failure: Option<String>,
}

impl Round {
    /// Returns the value of `result`, or records that `shard` has failed and returns `None`.
    fn unless_failed<T>(&mut self, shard: ShardId, result: Result<T, String>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.failure
                    .get_or_insert(format!("the device lists of shard {shard} wait: {error}"));
                None
            }
        }
    }
}

struct Publisher<'a> {
    app: &'a App,
    settings: &'a Tlog,
    witnesses: &'a Policy,
    client: &'a HttpsClient,
}

impl Publisher<'_> {
    /// Runs one round. It first publishes any entries that an earlier round or leader has appended
    /// but not published, and then works through the queues.
    async fn run(&self, round: &mut Round) -> Result<(), String> {
        self.publish().await?;

        let check = async |shard| (!self.is_idle(shard).await).then_some(shard);
        let busy = join_all(self.app.node.shards().map(check)).await;
        round.waiting = busy.into_iter().flatten().collect();

        for _ in 0..BATCHES_MAX.get() {
            if round.waiting.is_empty() {
                break;
            }
            self.take_batch(round).await?;
            self.publish().await?;
        }
        Ok(())
    }

    /// Whether the queue of `shard` is empty, according to a replica that is recent enough. Unlike
    /// a linearizable read, this causes no Raft messages, so the shards of an idle cluster stay
    /// idle.
    async fn is_idle(&self, shard: ShardId) -> bool {
        let query = Query::Tlog(shard, TlogQuery::Queue { limit: 1 });
        let read = self.app.node.query_any_replica(&query, self.app.nearby_deadline()).await;
        let Ok(Some(read)) = read else { return false };
        read.as_of.is_some_and(|as_of| as_of.plus(REPLICA_AGE_MAX) >= self.app.now())
            && matches!(read.answer, QueryResult::TlogQueue(queued) if queued.numbers.is_empty())
    }

    /// Moves one batch of device lists from the queues to the log. Each waiting shard may fill an
    /// equal part of the batch.
    async fn take_batch(&self, round: &mut Round) -> Result<(), String> {
        let TlogHead { epoch, step, .. } = self.head(u64::MAX).await?;
        let shards = Vec::from_iter(round.waiting.drain(..round.waiting.len().min(TLOG_BATCH_MAX)));
        let limit = TLOG_BATCH_MAX / shards.len().max(1);
        let read = async |shard| (shard, self.queued(shard, epoch, limit).await);

        let mut lists = Vec::new();
        let mut taken = Vec::new();
        for (shard, queued) in join_all(shards.into_iter().map(read)).await {
            let queued = round.unless_failed(shard, queued);
            let Some(queued) = queued.filter(|queued| !queued.numbers.is_empty()) else { continue };
            lists.extend(queued.lists);
            taken.push((shard, queued.numbers.end, queued.has_more));
        }

        // Append before dequeuing, so that no list is lost if this node fails in between.
        if !lists.is_empty() {
            self.sequence(step, lists).await?;
        }

        let dequeue = async |(shard, end, has_more)| {
            (shard, self.commit(shard, TlogStep::Dequeue { end }).await, has_more)
        };
        for (shard, dequeued, has_more) in join_all(taken.into_iter().map(dequeue)).await {
            if round.unless_failed(shard, dequeued).is_some() && has_more {
                round.waiting.push_back(shard);
            }
        }
        Ok(())
    }

    /// Reads the front of a shard's queue linearizably.
    async fn queued(
        &self,
        shard: ShardId,
        epoch: Epoch,
        limit: usize,
    ) -> Result<TlogQueued, String> {
        match self.read(&Query::Tlog(shard, TlogQuery::Queue { limit })).await? {
            QueryResult::TlogQueue(queued) if queued.epoch == epoch => Ok(queued),
            // The epochs differ, so a restore has reached one of the two shards but not the other.
            // Only a shard that was never written to can be restored, so appending to the log now
            // could make it impossible to restore the first shard.
            QueryResult::TlogQueue(queued) => Err(format!(
                "it is in epoch {}, and the log in epoch {epoch}; finish the restore",
                queued.epoch
            )),
            _ => Err("its answer is not a queue".to_owned()),
        }
    }

    /// Appends device lists to the log, under labels that hide their users.
    async fn sequence(&self, step: u64, lists: Vec<(UserId, ListVersion)>) -> Result<(), String> {
        let key = self.settings.secret.vrf();
        let vrf_key = *key.public().as_bytes();
        let hide = move || {
            lists.into_iter().map(|(user, list)| TlogList::new(&key, &user, list)).collect()
        };

        let lists = self.app.node.environment().blocking.compute(hide).await;
        let lists = lists.map_err(|error| error.to_string())?;
        self.commit(ShardId::FIRST, TlogStep::Sequence { vrf_key, step, lists }).await
    }

    async fn read(&self, query: &Query) -> Result<QueryResult, String> {
        let read = self.app.node.query(query, self.app.write_deadline()).await;
        Ok(read.map_err(|error| error.to_string())?.answer)
    }

    /// Reads the head of the log, with a consistency proof from the log size `old`.
    async fn head(&self, old: u64) -> Result<TlogHead, String> {
        match self.read(&Query::tlog(TlogQuery::Head { old })).await? {
            QueryResult::TlogHead(head) => Ok(head),
            other => Err(format!("unexpected answer: {other:?}")),
        }
    }

    /// Commits a step of the publication in `shard`.
    async fn commit(&self, shard: ShardId, step: TlogStep) -> Result<(), String> {
        if !self.app.node.leads_tlog() {
            return Err("this node does not lead shard 0 any more".to_owned());
        }

        let deadline = self.app.write_deadline();
        match self.app.node.write_to_shard(shard, Command::Tlog(step), deadline).await {
            Ok(Outcome::Refused(refusal)) => Err(refusal.to_string()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Signs the head of the log, has a quorum of witnesses cosign it, and stores the result as the
    /// checkpoint. Does nothing if the stored checkpoint is current and was cosigned recently.
    async fn publish(&self) -> Result<(), String> {
        let read = self.read(&Query::tlog(TlogQuery::Checkpoint)).await?;
        let QueryResult::TlogCheckpoint(epoch, published) = read else {
            return Err(format!("unexpected answer: {read:?}"));
        };
        let signer = self.settings.secret.signer(&origin(&self.settings.name, epoch));
        let signer = signer.ok_or("the name is invalid")?;
        let now = self.app.now().to_seconds();
        let is_cosigned = |note: &Note| self.witnesses.check_quorum(note, now, COSIGNATURE_AGE_MAX);

        // Read the head, with a consistency proof from the last checkpoint that was published.
        let published = published.and_then(|checkpoint| checkpoint.parse::<Note>().ok());
        let published = published.filter(|note| note.verify(signer.public()).is_ok());
        let old = published.as_ref().map_or(0, |note| note.checkpoint.size);
        let head = self.head(old).await?;
        let vrf_key = *self.settings.secret.vrf().public().as_bytes();
        if head.vrf_key.is_some_and(|fixed| fixed != vrf_key) {
            return Err(Refusal::TlogSecretMismatch.to_string());
        }

        let is_recent = |note: Note| self.witnesses.check_quorum(&note, now, COSIGN_AFTER).is_ok();
        let is_current = old == head.size && published.is_some_and(is_recent);
        // An empty log is not published. The cluster may be new and about to be restored from a
        // backup. Storing a checkpoint is a write, and a cluster that has been written to refuses a
        // restore.
        if is_current || head.size == 0 || head.epoch != epoch {
            return Ok(());
        }

        // Sign the head, and ask all witnesses at once.
        let mut note = signer.sign(head.size, head.root);
        let signed = &note.clone();
        let next = &head;
        let witnesses = self.witnesses.witnesses();
        let mut asked: FuturesUnordered<_> = witnesses
            .iter()
            .map(|witness| async move { (witness, self.cosign(witness, signed, next, old).await) })
            .collect();

        // Collect the cosignatures. Once a quorum has cosigned, the other witnesses get only a
        // short time more.
        let mut wait_until = Instant::now() + 2 * WITNESS_TIMEOUT;
        let mut failed = Vec::new();
        let mut missing: Vec<_> =
            witnesses.iter().map(|witness| witness.key.name().to_owned()).collect();
        while let Ok(Some((witness, response))) = timeout_at(wait_until, asked.next()).await {
            match response {
                Ok(lines) => {
                    let is_valid = note.add_cosignature(&lines, &witness.key);
                    if !is_valid {
                        let name = witness.key.name();
                        failed.push(format!(
                            "{name}: it signs with another key than in tlog.policy_file"
                        ));
                        continue;
                    }

                    missing.retain(|name| name != witness.key.name());
                    if is_cosigned(&note).is_ok() {
                        wait_until = wait_until.min(Instant::now() + OTHERS_TIMEOUT);
                    }
                }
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

        *self.app.missing_witnesses.lock() = missing;
        let step = TlogStep::Publish { size: head.size, checkpoint: note.to_string() };
        self.commit(ShardId::FIRST, step).await
    }

    /// Asks `witness` to cosign `note`, and returns its signature lines. `old` is the log size that
    /// the witness has probably seen last; if it reports another size, the request is repeated with
    /// that one.
    async fn cosign(
        &self,
        witness: &Party,
        note: &Note,
        head: &TlogHead,
        mut old: u64,
    ) -> Result<String, String> {
        let url = witness.url.as_deref().unwrap_or_default();
        let url = format!("{}/add-checkpoint", url.trim_end_matches('/'));
        let mut head = head.clone();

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

            // The response may end up in our log, so shorten it and strip control characters.
            let first_line = response.lines().next().unwrap_or_default();
            let first_line: String =
                first_line.chars().filter(|character| !character.is_control()).take(400).collect();
            match status {
                StatusCode::OK => return Ok(response),
                // The body is the log size that the witness has last seen.
                StatusCode::CONFLICT => match first_line.parse() {
                    Ok(size) if size <= head.size => {
                        old = size;
                        head = self.head(old).await?;
                    }
                    _ => {
                        return Err(format!(
                            "it has seen a longer log, with {}",
                            plural(first_line, "entry")
                        ));
                    }
                },
                StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                    return Err(format!(
                        "it does not know the key of this log: unless this cluster is a drill, give it the output of \
                         `oncekey config tlog FILE --url URL --epoch {}` ({first_line})",
                        head.epoch
                    ));
                }
                status => return Err(format!("it responded with {status}: {first_line}")),
            }
        }
        Err("it reported another log size at each attempt".to_owned())
    }

    async fn post(&self, url: &str, body: String) -> Result<(StatusCode, String), String> {
        let mut request =
            Request::post(url).body(body.into()).map_err(|error| error.to_string())?;
        // After a restore, these headers carry the operator's signature on the new epoch. Each
        // epoch has its own log, and Oncekey's witness needs that signature to switch to the new
        // log.
        add_epoch(self.app.node.epoch(), request.headers_mut());

        let response = self.client.send(request, WITNESS_TIMEOUT, RESPONSE_MAX_BYTES).await;
        let response = response.map_err(|error| format!("{url} cannot be reached: {error}"))?;
        Ok((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
    }
}
