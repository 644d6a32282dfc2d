//! Diagnoses and erases users.

use anyhow::Result;
use bytes::Bytes;
use hyper::{HeaderMap, Method};
use oncekey_api::{diagnosis::Diagnosis, header, path, user::REFUSE_UNKNOWN};
use oncekey_types::{IdempotencyKey, UserId};

use crate::nodes::{Admin, AdminError};

/// What an erasure does with a name that has never had a user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnknownName {
    Refuse,
    /// No import can bring a user under it afterwards.
    Erase,
}

/// Why senders, and the `sender` in particular, do or do not reach `user`. It changes nothing.
pub async fn diagnose(
    admin: &Admin,
    user: &UserId,
    sender: Option<&UserId>,
) -> Result<Diagnosis, AdminError> {
    admin.get(&path::diagnosis(user, sender)).await
}

/// Erases `user`. After [`AdminError::Timeout`] the outcome is unknown. A call with the same `key` then completes the
/// erasure, and spares the name's next owner.
pub async fn erase(
    admin: &Admin,
    user: &UserId,
    key: &IdempotencyKey,
    unknown: UnknownName,
) -> Result<()> {
    let target = match unknown {
        UnknownName::Refuse => format!("{}?{REFUSE_UNKNOWN}", path::user(user)),
        UnknownName::Erase => path::user(user),
    };
    let mut headers = HeaderMap::new();
    headers.insert(header::IDEMPOTENCY_KEY, key.as_str().parse()?);
    Ok(admin.retry_with(Method::DELETE, &target, headers, Bytes::new(), async |_| Ok(())).await?)
}
