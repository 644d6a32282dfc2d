//! Shared code of the requests for several users. Each user costs as much as a request, and has an
//! outcome of its own.

use std::collections::BTreeSet;

use oncekey_api::{Code, Problem};
use oncekey_types::{UserId, limits};
use serde::Serialize;
use tokio::sync::SemaphorePermit;
use unicode_normalization::is_nfc;

use crate::{
    app::App,
    http::{
        extract::NOT_NFC,
        reply::{at, over_limit},
    },
    limits::rate_limit::{Active, RequestBudgets, overloaded},
};

/// Checks the list `/users` of a body. `field` is the JSON pointer from an item to its user name.
pub(super) fn check_users<'a>(
    users: impl ExactSizeIterator<Item = &'a UserId>,
    field: &str,
) -> Result<(), Problem> {
    const MAX: usize = limits::USERS_PER_FETCH_MAX;
    if !(1..=MAX).contains(&users.len()) {
        let detail = format!("{} users, but 1 to {MAX} are allowed", users.len());
        return Err(over_limit("/users", MAX, detail));
    }

    let mut seen = BTreeSet::new();
    for (position, user) in users.enumerate() {
        let pointer = || format!("/users/{position}{field}");
        if !seen.insert(user) {
            return Err(over_limit(pointer(), 1, "duplicate user"));
        }
        if !is_nfc(user.as_str()) {
            return Err(Problem::with(Code::InvalidBody, NOT_NFC, at(pointer())));
        }
    }
    Ok(())
}

/// Charges a request for this many `users`, and counts each as a concurrent request until the
/// result is dropped.
pub(super) fn admit<'a>(
    app: &'a App,
    budgets: &RequestBudgets,
    users: usize,
) -> Result<(Option<Active>, SemaphorePermit<'a>), Problem> {
    // Admission has already charged and counted the request, which covers the first user.
    let others = users.saturating_sub(1);
    let active = budgets.begin_others(others, app.http.caller_active_max())?;
    budgets.spend(others)?;

    let others = u32::try_from(others).unwrap_or(u32::MAX);
    Ok((active, app.request_permits.try_acquire_many(others).map_err(|_| overloaded())?))
}

/// Encodes `{"results": […]}` in at most `max_bytes`. If a result does not fit, `shorten` replaces
/// its content by an error.
pub(super) fn encode<R: Serialize>(
    results: Vec<R>,
    max_bytes: usize,
    shorten: impl Fn(&mut R),
) -> serde_json::Result<Vec<u8>> {
    /// Space reserved for each user's problem, enough even if every character of the name is
    /// escaped.
    const PROBLEM_MAX_BYTES: usize = 4096;

    let mut json = br#"{"results":["#.to_vec();
    for (remaining, mut result) in (0..results.len()).rev().zip(results) {
        let start = json.len();
        serde_json::to_writer(&mut json, &result)?;

        // Always leave room for an error for each remaining user, so that every user gets a result.
        if json.len() + (remaining + 1) * PROBLEM_MAX_BYTES > max_bytes {
            shorten(&mut result);
            json.truncate(start);
            serde_json::to_writer(&mut json, &result)?;
        }

        if remaining > 0 {
            json.push(b',');
        }
    }
    json.extend_from_slice(b"]}");
    Ok(json)
}
