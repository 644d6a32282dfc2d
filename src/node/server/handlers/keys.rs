//! Publishes and counts the keys of a device.

use std::sync::Arc;

use axum::{
    Extension,
    body::Bytes,
    extract::{Request, State},
    http::request::Parts,
};
use oncekey_api::{Code, Problem, convert, keys};
use oncekey_state_machine::{
    command::{Command, PublishKeys, PublishMode},
    outcome::{Outcome, Refusal},
    query::{Query, QueryResult},
};
use oncekey_types::key::IdentityKey;

use crate::{
    app::{App, Read},
    auth::{KeysPermission, StoredRegistration},
    http::{
        extract::{buffered, parse_json},
        query::{Consistency, listing},
        reply::{Rejection, Routed, at, internal, unknown_device},
    },
    keys::publish::{self, Author, Work},
    limits::rate_limit::{BODY_UNIT_BYTES, RequestBudgets},
};

/// The most verification work that one request may cause, in Ed25519 signatures. That is enough for
/// 120 KeyPackages of the slowest cipher suites.
///
/// The work is charged to the caller's rate limit budget, which can go into debt only up to a cap.
/// Work beyond that cap would be free, so the rate limit alone does not bound it.
const COST_MAX: usize = 12_000;

type Shared = State<Arc<App>>;

/// Checks the keys that a device publishes, and commits them as one command.
pub(crate) async fn publish(
    State(app): Shared,
    Extension(permission): Extension<KeysPermission>,
    Extension(budgets): Extension<RequestBudgets>,
    request: Request,
) -> Result<Routed<keys::Published>, Rejection> {
    let (head, body) = request.into_parts();
    let json = buffered(body).await?;
    let body = parse(&app, &json).await?;

    let user = permission.user.clone();
    let device = permission.device;
    let signed_by = app.authenticator.publisher(permission, &head, &body).await?;
    app.check_write_time(body.time, signed_by.as_ref())?;

    let author = Author { user, device, signed_by };
    let publish = Publish { app: &app, budgets: &budgets, author, json };
    let Routed(route, outcome) = publish.run(body).await.map_err(explain)?;
    let Outcome::Published(published) = outcome else { return Err(internal().into()) };

    if !published.superseded.is_empty() {
        app.metrics.superseded_publishes.increment();
    }
    Ok(Routed(route, convert::published(&published, app.low_watermark)))
}

async fn parse(app: &App, json: &Bytes) -> Result<keys::PublishKeys, Problem> {
    let json = json.clone();
    app.json.run(json.len(), move || parse_json(&json)).await
}

/// An authenticated publish.
struct Publish<'a> {
    app: &'a App,
    budgets: &'a RequestBudgets,
    author: Author,
    json: Bytes,
}

impl Publish<'_> {
    /// Checks and commits the parsed `body`.
    async fn run(&self, mut body: keys::PublishKeys) -> Result<Routed<Outcome>, Problem> {
        let Some(identity_key) = body.identity_key.take() else { return self.refill(body).await };
        let mode = match body.replace_identity_key {
            true => PublishMode::ReplaceIdentity,
            false => PublishMode::Register,
        };
        commit(self.app, self.check(mode, identity_key, body).await?).await
    }

    /// Checks a `body` without an identity key against the stored one, and commits it.
    ///
    /// The command names that key, and the state machine refuses any but the current one. So the
    /// nearest replica is good enough, until a refusal might be due to its being stale.
    async fn refill(&self, mut body: keys::PublishKeys) -> Result<Routed<Outcome>, Problem> {
        let Self { app, author: Author { user, device, .. }, .. } = self;
        let nearest = StoredRegistration::read_nearest(&app.node, user, *device).await;

        let mut refused = None;
        if let Some(nearest) = nearest {
            let problem = match self.check_refill(&nearest, body).await {
                Ok(command) => match commit(app, command).await {
                    Err(problem) if problem.code == Code::IdentityKeyChanged => problem,
                    result => return result,
                },
                Err(problem) if problem.code.is_retryable() => return Err(problem),
                Err(problem) => problem,
            };
            refused = Some((nearest.installation, problem));
            body = parse(app, &self.json).await?;
        }

        let stored =
            StoredRegistration::read(&app.node, user, *device, app.write_deadline()).await?;
        let stored = stored.ok_or_else(|| unknown_device(*device))?;
        match refused {
            Some((installation, problem)) if installation == stored.installation => Err(problem),
            _ => commit(app, self.check_refill(&stored, body).await?).await,
        }
    }

    async fn check_refill(
        &self,
        stored: &StoredRegistration,
        body: keys::PublishKeys,
    ) -> Result<PublishKeys, Problem> {
        // The state machine refuses this too, but the keys must not be checked first.
        if self.author.signed_by.is_none() && !stored.uses_tokens() {
            return Err(Refusal::AccountSigns.into());
        }
        self.check(PublishMode::Update, stored.identity.clone(), body).await
    }

    /// Charges and checks the keys in `body`, and returns their command.
    async fn check(
        &self,
        mode: PublishMode,
        identity_key: IdentityKey,
        body: keys::PublishKeys,
    ) -> Result<PublishKeys, Problem> {
        let work = Work::of(&body);
        if work.cost > COST_MAX {
            let detail =
                "these KeyPackages take too long to verify; send at most 100 in each request";
            return Err(Problem::with(Code::LimitExceeded, detail, at("/pools")));
        }
        self.budgets.overdraw(work.cost)?;

        // `verify` decides by the number of bytes whether to use a worker thread. A small body can
        // have slow signatures, so we convert their cost to bytes and pass the larger number.
        let bytes = self.json.len().max(work.cost * BODY_UNIT_BYTES);
        let now = self.app.now().to_seconds();
        let author = self.author.clone();
        let check = move || publish::command(author, mode, identity_key, body, now);
        self.app.verify(bytes, work.signatures, check).await
    }
}

/// Commits a publish.
///
/// While a disk is full, the quota refuses every command that might register a device. But a
/// registered device must still be able to rotate its signed and last-resort prekeys, which takes
/// hardly any space. So if a publish without one-time prekeys is refused for that reason, we try it
/// again in the mode `Update`, which cannot register a device.
async fn commit(app: &App, publish: PublishKeys) -> Result<Routed<Outcome>, Problem> {
    if publish.pools.iter().any(|pool| !pool.one_time_prekeys.is_empty()) {
        return app.commit(Command::PublishKeys(publish.into())).await;
    }

    let update = PublishKeys { mode: PublishMode::Update, ..publish.clone() };
    let disk_full = match app.commit(Command::PublishKeys(publish.into())).await {
        Err(problem) if problem.code == Code::InsufficientStorage => problem,
        result => return result,
    };

    match app.commit(Command::PublishKeys(update.into())).await {
        Err(problem) if is_refusal(problem.code) => Err(disk_full),
        result => result,
    }
}

/// Whether `code` refuses the request, as opposed to reporting a passing failure or an unknown
/// outcome. A full disk counts as a refusal, although the client may retry later.
fn is_refusal(code: Code) -> bool {
    !code.is_retryable() || code == Code::InsufficientStorage
}

/// Adds the advice that only a publish can follow.
fn explain(mut problem: Problem) -> Problem {
    if problem.code == Code::UnknownDevice && problem.extensions.last_write.is_none() {
        problem.detail = "the device is not registered; to register it, publish its identity_key \
                          together with a signed prekey, a KeyPackage or any opaque prekey"
            .to_owned();
    }
    problem
}

/// Returns how many one-time prekeys a device has left.
pub(crate) async fn count(
    State(app): Shared,
    Extension(KeysPermission { user, device, is_by_device, .. }): Extension<KeysPermission>,
    mut head: Parts,
) -> Result<Routed<keys::KeyCounts>, Rejection> {
    // The time says which KeyPackages have expired.
    let now = app.time()?;
    let consistency = Consistency::of(&head.uri);
    let deadline = match consistency {
        Consistency::Linearizable => app.write_deadline(),
        Consistency::AllowStale => app.fetch_deadline(),
    };

    let list = listing(&head.uri)?;
    let query = Query::Summary { user, device, now: now.to_seconds(), list };
    let finds = |answer: &QueryResult| matches!(answer, QueryResult::Summary(Some(_)));
    let Read { route, answer, as_of } =
        app.read_or_stale(&query, consistency, deadline, finds).await?;

    let QueryResult::Summary(summary) = answer else { return Err(internal().into()) };
    let current = summary.as_ref().filter(|_| as_of.is_none()).map(|summary| summary.installation);
    app.authenticator.confirm_device(&mut head, current).await?;
    let mut summary = summary.ok_or_else(|| unknown_device(device))?;

    // If the device signs, a token or a backend key shows neither the ids of its keys nor a pending
    // reset of the account key.
    if summary.signs && !is_by_device {
        summary.account_key_reset = None;
        summary.pools.iter_mut().for_each(|pool| pool.ids = None);
    }
    Ok(Routed(route, convert::key_counts(summary, as_of, app.low_watermark, now)))
}
