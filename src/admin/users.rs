//! Diagnoses and erases users.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::{HeaderMap, Method, Response, body::Incoming};
use oncekey_api::{
    backup::Erasure,
    diagnosis::Diagnosis,
    header, path,
    user::{ERASURE_TIME, REFUSE_UNKNOWN},
};
use oncekey_types::{IdempotencyKey, InstallationId, TimestampMs, UserId};

use crate::nodes::{Admin, AdminError};

/// What an erasure does with a name that has never had a user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnknownName {
    Refuse,
    /// Erases the name anyway, so that no later import can create a user with it.
    Erase,
}

/// Finds out whether senders, and `sender` in particular, can reach `user`, and if not, why.
/// Changes nothing. Without a quorum, the diagnosis is stale and says so, because an outage is when
/// users call support.
///
/// # Errors
///
/// If the cluster refuses the request, or no node answers in time.
pub async fn diagnose(
    admin: &Admin,
    user: &UserId,
    sender: Option<&UserId>,
) -> Result<Diagnosis, AdminError> {
    admin.get(&path::allowing_stale(&path::diagnosis(user, sender))).await
}

/// Erases `user`, and returns the record that a restore needs to repeat the erasure. A new erasure
/// has the current `time`. One without a time may be a retry, so a restored cluster may refuse it.
///
/// # Errors
///
/// An [`AdminError`] if the cluster refuses the request, or no node answers in time. After a
/// timeout, the outcome is unknown. Retrying with the same `key` completes the erasure, and never
/// erases somebody who has registered the name in the meantime.
pub async fn erase(
    admin: &Admin,
    user: &UserId,
    key: &IdempotencyKey,
    time: Option<TimestampMs>,
    unknown: UnknownName,
) -> Result<Erasure> {
    let erased = erase_at(admin, user, key, time, unknown).await;

    // If an attempt had been applied, the cluster would know the key, and name no time.
    let refused = erased.as_ref().err().and_then(|error| error.downcast_ref());
    match refused {
        Some(AdminError::Refused { problem, .. }) if problem.extensions.time.is_some() => {
            let time = problem.extensions.time;
            erase_at(admin, user, key, time, unknown).await
        }
        Some(_) | None => erased,
    }
}

async fn erase_at(
    admin: &Admin,
    user: &UserId,
    key: &IdempotencyKey,
    time: Option<TimestampMs>,
    unknown: UnknownName,
) -> Result<Erasure> {
    let mut query = Vec::from_iter(time.map(|time| format!("{ERASURE_TIME}={}", time.0)));
    query.extend((unknown == UnknownName::Refuse).then(|| REFUSE_UNKNOWN.to_owned()));
    let target = format!("{}?{}", path::user(user), query.join("&"));
    let mut headers = HeaderMap::new();
    headers.insert(header::IDEMPOTENCY_KEY, key.as_str().parse()?);

    let read = async |response: Response<Incoming>| {
        let next = response.headers().get(header::NEXT_INSTALLATION);
        let next = next.context("the response lacks the header Oncekey-Next-Installation")?;
        Ok(InstallationId(next.to_str()?.parse()?))
    };
    let next_installation =
        admin.retry_with(Method::DELETE, &target, headers, Bytes::new(), read).await?;
    Ok(Erasure { user: user.clone(), next_installation })
}
