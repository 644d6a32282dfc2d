//! Parses requests. A malformed request is answered with a problem and never reaches a handler.

use std::{fmt::Display, str::FromStr, time::Duration};

use axum::{
    body::{Body, Bytes, HttpBody as _, to_bytes},
    extract::{FromRequestParts, RawPathParams},
    http::{HeaderMap, HeaderName, header, request::Parts},
};
use http_body_util::BodyExt as _;
use oncekey_api::{Code, Problem, header as names, path};
use oncekey_state_machine::command::OnBehalfOf;
use oncekey_types::{AnyDeviceId, CallerId, IdempotencyKey};
use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;
use tokio::time::{Instant, timeout_at};
use unicode_normalization::is_nfc;

use crate::{
    http::{
        reply::{Rejection, at, internal},
        timeouts::PROGRESS_BYTES,
    },
    limits::rate_limit::{BODY_UNIT_BYTES, RequestBudgets},
};

/// The reason for refusing a name that is not normalized. Unicode can write the same name in
/// several ways, and each would be another user or device.
pub(crate) const NOT_NFC: &str =
    "it is not in Unicode Normalization Form C (NFC); normalize names before you use them";

/// Whether `device` has a number, or a name in NFC.
pub(crate) fn is_normalized(device: &AnyDeviceId) -> bool {
    device.name().is_none_or(is_nfc)
}

/// The parameters in the path of a request, percent-decoded.
pub(crate) struct Params(RawPathParams);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = Rejection;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let malformed = |what| Problem::new(Code::MalformedPath, what);
        if !is_percent_encoded(head.uri.path()) {
            let detail = "a percent sign is not followed by two hexadecimal digits";
            return Err(malformed(detail).into());
        }

        let params = RawPathParams::from_request_parts(head, state).await;
        Ok(Self(params.map_err(|_| malformed("a part of the path is not UTF-8"))?))
    }
}

impl Params {
    /// Parses the path parameter `name`, which must be in its canonical form.
    pub(crate) fn get<T: FromStr<Err: Display> + Display>(&self, name: &str) -> Result<T, Problem> {
        let text = self.0.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value);
        let reason = match text.parse::<T>() {
            _ if !is_nfc(text) => NOT_NFC.to_owned(),
            // Only one spelling is accepted, so that two paths never name the same thing.
            Ok(value) if value.to_string() == text => return Ok(value),
            Ok(value) => format!("write {value}"),
            Err(error) => error.to_string(),
        };
        Err(Problem::new(Code::MalformedPath, format!("invalid {name} in the path ({reason})")))
    }
}

/// Whether every percent sign in `path` is followed by two hexadecimal digits.
fn is_percent_encoded(path: &str) -> bool {
    let hex = |digit: Option<u8>| digit.is_some_and(|digit| digit.is_ascii_hexdigit());
    let mut bytes = path.bytes();
    while let Some(byte) = bytes.next() {
        if byte == b'%' && !(hex(bytes.next()) && hex(bytes.next())) {
            return false;
        }
    }
    true
}

/// The value of a header that must not appear twice.
pub(crate) fn single_header<'a>(
    head: &'a Parts,
    name: &'static str,
) -> Result<Option<&'a str>, Problem> {
    let malformed = |what| Problem::new(Code::MalformedHeader, format!("{name} {what}"));
    let mut values = head.headers.get_all(HeaderName::from_static(name)).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(malformed("appears more than once"));
    }
    value.to_str().map(Some).map_err(|_| malformed("is not visible ASCII"))
}

/// Parses the optional headers `Oncekey-On-Behalf-Of` and `Oncekey-On-Behalf-Of-Device`.
pub(crate) fn on_behalf_of(head: &Parts) -> Result<Option<OnBehalfOf>, Problem> {
    use names::{ON_BEHALF_OF, ON_BEHALF_OF_DEVICE};
    let malformed = |name, why| Problem::new(Code::MalformedHeader, format!("{name} {why}"));

    let parse_device = |value| {
        let device = path::device_of_segment(value).filter(|_| is_percent_encoded(value));
        device.filter(is_normalized).ok_or_else(|| {
            let why = "is not the number of a device, or its name of up to 64 bytes in NFC, \
                       percent-encoded as in a path";
            malformed(ON_BEHALF_OF_DEVICE, why)
        })
    };
    let device = single_header(head, ON_BEHALF_OF_DEVICE)?.map(parse_device).transpose()?;

    let Some(value) = single_header(head, ON_BEHALF_OF)? else {
        return match device {
            Some(_) => Err(malformed(ON_BEHALF_OF, "is missing; name the user of the device")),
            None => Ok(None),
        };
    };
    let user = path::user_of_segment(value).filter(|user| is_nfc(user.as_str()));
    let user = user.and_then(|user| CallerId::new(user.as_str()).ok()).ok_or_else(|| {
        malformed(ON_BEHALF_OF, "is not the name of a user in NFC, percent-encoded as in a path")
    })?;
    Ok(Some(OnBehalfOf { user, device }))
}

/// The header `Idempotency-Key`, by which a retry is recognized.
pub(crate) fn idempotency_key(head: &Parts) -> Result<Option<IdempotencyKey>, Problem> {
    let name = names::IDEMPOTENCY_KEY;
    let malformed = |error| Problem::new(Code::MalformedHeader, format!("{name} {error}"));
    single_header(head, name)?.map(IdempotencyKey::new).transpose().map_err(malformed)
}

/// Returns the bytes of a body that is already in memory, for example because admission has
/// [read](read) it.
pub(crate) async fn buffered(body: Body) -> Result<Bytes, Problem> {
    to_bytes(body, usize::MAX).await.map_err(|_| internal())
}

/// Reads a body of at most `limit` bytes, and charges `budgets` one unit for each KiB as it
/// arrives. The client has `timeout` to send each [`PROGRESS_BYTES`] of it.
pub(crate) async fn read(
    body: &mut Body,
    limit: usize,
    timeout: Duration,
    budgets: &RequestBudgets,
) -> Result<Bytes, Problem> {
    let too_large = || Problem::new(Code::BodyTooLarge, format!("the limit is {limit} bytes"));
    if body.size_hint().lower() > u64::try_from(limit).unwrap_or(u64::MAX) {
        // `Content-Length` says that it is too large, so there is no need to wait for it.
        return Err(too_large());
    }

    let late = |_| {
        let detail = format!(
            "each {PROGRESS_BYTES} bytes of the body must arrive within {} ms",
            timeout.as_millis()
        );
        Problem::new(Code::RequestTimeout, detail)
    };
    let mut deadline = Instant::now() + timeout;

    // Most bodies arrive in one frame, which we keep in `first` without copying it. Only if a
    // second frame follows are the frames copied into `all`.
    let mut first = Bytes::new();
    let mut all = Vec::new();
    let mut length = 0;
    let mut charged = 0;
    while let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(late)? {
        let broken = |_| Problem::new(Code::MalformedJson, "the body is incomplete");
        let Ok(data) = frame.map_err(broken)?.into_data() else { continue };

        // Restart the timeout whenever the length passes a multiple of `PROGRESS_BYTES`.
        if length % PROGRESS_BYTES + data.len() >= PROGRESS_BYTES {
            deadline = Instant::now() + timeout;
        }

        length += data.len();
        if length > limit {
            return Err(too_large());
        }
        let units = length / BODY_UNIT_BYTES;
        budgets.spend(units - charged)?;
        charged = units;

        if first.is_empty() {
            first = data;
        } else {
            if all.is_empty() {
                all.extend_from_slice(&first);
            }
            all.extend_from_slice(&data);
        }
    }

    Ok(if all.is_empty() { first } else { all.into() })
}

/// Fails unless the header `Content-Type` says that the body is JSON.
pub(crate) fn check_json(headers: &HeaderMap) -> Result<(), Problem> {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }

    let detail = "content-type must be application/json";
    Err(Problem::new(Code::UnsupportedMediaType, detail))
}

/// Parses a request's body strictly: it must be one JSON object without unknown fields.
pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    // Serde's derived code would also accept a struct as an array of its fields.
    if bytes.trim_ascii_start().first() == Some(&b'[') {
        return Err(Problem::new(Code::InvalidBody, "the body must be an object"));
    }

    // Watch for unknown fields. The key types ignore them, because clients must be able to read the
    // responses of later versions. But in a request, an unknown field may be a misspelled one,
    // and ignoring it would silently drop what the caller meant to send.
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let mut unknown = None;
    let parsed = serde_ignored::deserialize(&mut json, |field| {
        // A question mark in the path stands for an `Option`.
        unknown.get_or_insert_with(|| field.to_string().replace(".?", ""));
    });

    let value = parsed.and_then(|value| json.end().map(|()| value)).map_err(|error| {
        if error.is_data() {
            invalid_body::<T>(&error, bytes)
        } else if bytes.is_empty() {
            Problem::new(Code::MalformedJson, "the body is empty; send `{}` for the defaults")
        } else {
            Problem::new(Code::MalformedJson, error.to_string())
        }
    })?;

    match unknown {
        Some(field) => Err(Problem::new(Code::InvalidBody, format!("unknown field `{field}`"))),
        None => Ok(value),
    }
}

/// Describes the `error` in a body that is valid JSON, but not a `T`.
fn invalid_body<T: DeserializeOwned>(error: &serde_json::Error, bytes: &[u8]) -> Problem {
    let detail = error.to_string();
    if detail.starts_with("missing field `time`") {
        let detail = "the write needs `time`: the Unix time in milliseconds at which you took the \
                      request, and the same in every retry";
        return Problem::with(Code::InvalidBody, detail, at("/time"));
    }
    Problem::with(Code::InvalidBody, detail, at(error_pointer::<T>(bytes)))
}

/// Finds the field at which parsing fails. Tracking the path would slow down every valid request,
/// so an invalid one is parsed a second time.
fn error_pointer<T: DeserializeOwned>(bytes: &[u8]) -> String {
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let Err(error) = serde_path_to_error::deserialize::<_, T>(&mut json) else {
        return String::new();
    };

    let step = |segment: &Segment| match segment {
        Segment::Seq { index } => format!("/{index}"),
        Segment::Map { key } => format!("/{}", key.replace('~', "~0").replace('/', "~1")),
        Segment::Enum { .. } | Segment::Unknown => String::new(),
    };
    error.path().iter().map(step).collect()
}

#[cfg(test)]
mod tests {
    use oncekey_api::keys::PublishKeys;
    use serde_json::{Value, json};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_body_may_take_long_but_must_not_drip() {
        use futures_util::{StreamExt as _, stream};

        let timeout = Duration::from_secs(30);
        for (chunk, expected) in [(1024, Ok(65_536)), (512, Err(Code::RequestTimeout))] {
            let mut body = Body::from_stream(stream::iter(0..64).then(move |_| async move {
                tokio::time::sleep(timeout / 10).await;
                std::io::Result::Ok(vec![7; chunk])
            }));
            let read = read(&mut body, 65_536, timeout, &RequestBudgets::default()).await;
            assert_eq!(read.map(|bytes| bytes.len()).map_err(|problem| problem.code), expected);
        }
    }

    #[test]
    fn what_a_client_ignores_in_a_key_is_refused_in_a_request() {
        let parse = |body: &Value| parse_json::<PublishKeys>(body.to_string().as_bytes());
        let mut body = json!({ "time": 1, "identity_key": { "kind": "ed25519", "key": "" } });
        parse(&body).unwrap();
        body["identity_key"]["later"] = 1.into();
        assert_eq!(parse(&body).unwrap_err().detail, "unknown field `identity_key.later`");
        body["identity_key"]["kind"] = "other".into();
        assert!(parse(&body).unwrap_err().detail.starts_with("unknown variant `other`"));
    }
}
