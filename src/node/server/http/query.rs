//! Parses the query of a request. An unknown parameter is refused, because its sender may have
//! meant another operation.

use std::{fmt::Display, str::FromStr};

use axum::http::Uri;
use oncekey_api::{
    Code, Problem,
    keys::{LIST_IDS, LIST_REUSABLE_KEYS},
    path::{self, ALLOW_STALE},
    user::{ERASURE_TIME, REFUSE_UNKNOWN},
};
use oncekey_state_machine::query::Listing;
use oncekey_types::{TimestampMs, UserId};
use unicode_normalization::is_nfc;

use crate::http::extract::NOT_NFC;

/// The query parameters that an operation takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryParams {
    None,
    /// `time`, of a removal.
    Time,
    /// `user` and `device`.
    Device,
    /// `allow=stale`.
    Stale,
    /// `list` and `allow=stale`.
    Count,
    /// `sender`, a user, and `allow=stale`.
    Diagnosis,
    /// `erasure_time` and `unknown=refuse`.
    Erasure,
    /// `state=digest`.
    State,
    /// Any query is accepted, because probes and metrics collectors may add their own parameters.
    Any,
}

impl QueryParams {
    /// Checks that the query of `uri` has only these parameters. `Device` and `State` are checked
    /// later, by the code that reads them.
    pub(crate) fn check(self, uri: &Uri) -> Result<(), Problem> {
        match self {
            Self::None if parameters(uri).next().is_some() => {
                Err(malformed("this path takes no query parameters"))
            }
            Self::Stale if besides_consistency(uri).next().is_some() => {
                Err(malformed(format!("the only supported query is {ALLOW_STALE}")))
            }
            Self::Time => removal_time(uri).map(drop),
            Self::Diagnosis => sender(uri).map(drop),
            Self::Count => listing(uri).map(drop),
            Self::Erasure => ErasureQuery::of(uri).map(drop),
            Self::None | Self::Stale | Self::Device | Self::State | Self::Any => Ok(()),
        }
    }
}

/// Which replies a caller accepts while there is no quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    Linearizable,
    /// A single replica may answer, and the reply then says how old it is.
    AllowStale,
}

impl Consistency {
    pub(crate) fn of(uri: &Uri) -> Self {
        if parameters(uri).any(|parameter| parameter == ALLOW_STALE) {
            Self::AllowStale
        } else {
            Self::Linearizable
        }
    }
}

/// What a count should list, by its parameter `list`.
pub(crate) fn listing(uri: &Uri) -> Result<Listing, Problem> {
    let unknown = || {
        malformed(format!(
            "expected at most {ALLOW_STALE}, and list= with {LIST_IDS}, {LIST_REUSABLE_KEYS} or both"
        ))
    };

    // Libraries send a list with commas, which they may percent-encode, or repeat the parameter.
    let mut listing = Listing::NOTHING;
    for parameter in besides_consistency(uri) {
        let items = parameter.strip_prefix("list=").ok_or_else(unknown)?;
        for item in items.replace("%2C", ",").replace("%2c", ",").split(',') {
            match item {
                LIST_IDS => listing.ids = true,
                LIST_REUSABLE_KEYS => listing.reusable_keys = true,
                _ => return Err(unknown()),
            }
        }
    }
    Ok(listing)
}

/// The user whom the parameter `sender` names.
pub(crate) fn sender(uri: &Uri) -> Result<Option<UserId>, Problem> {
    let mut parameters = besides_consistency(uri);
    let Some(parameter) = parameters.next() else { return Ok(None) };

    let encoded = parameter.strip_prefix("sender=").filter(|_| parameters.next().is_none());
    let sender = encoded.and_then(path::user_of_segment).ok_or_else(|| {
        malformed(format!(
            "expected at most {ALLOW_STALE}, and sender= with a percent-encoded user"
        ))
    })?;

    if !is_nfc(sender.as_str()) {
        return Err(malformed(format!("invalid sender ({NOT_NFC})")));
    }
    Ok(Some(sender))
}

/// The time of a removal, which its query has as `time=…`.
pub(crate) fn removal_time(uri: &Uri) -> Result<TimestampMs, Problem> {
    let time = uri.query().and_then(|query| query.strip_prefix("time=")).and_then(canonical);
    time.map(TimestampMs).ok_or_else(|| {
        malformed(
            "a removal needs ?time=…, the Unix time in milliseconds at which you took the request, \
             and nothing else",
        )
    })
}

/// The query of an erasure. Its time has another name than that of a removal, so that a removal
/// whose URL has lost its device erases nobody.
#[derive(Default)]
pub(crate) struct ErasureQuery {
    pub(crate) time: Option<TimestampMs>,
    pub(crate) refuses_unknown: bool,
}

impl ErasureQuery {
    pub(crate) fn of(uri: &Uri) -> Result<Self, Problem> {
        let unknown = || {
            malformed(format!(
                "this path erases a user, and takes only {REFUSE_UNKNOWN} and {ERASURE_TIME}=…, a \
                 Unix time in milliseconds; to remove a device, add /devices/ and its id"
            ))
        };

        let mut query = Self::default();
        for parameter in parameters(uri) {
            match parameter.split_once('=') {
                _ if parameter == REFUSE_UNKNOWN => query.refuses_unknown = true,
                Some((ERASURE_TIME, time)) if query.time.is_none() => {
                    query.time = Some(TimestampMs(canonical(time).ok_or_else(unknown)?));
                }
                Some(_) | None => return Err(unknown()),
            }
        }
        Ok(query)
    }
}

/// The parameters of the query, each as `name=value`.
fn parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().filter(|query| !query.is_empty()).into_iter().flat_map(|query| query.split('&'))
}

fn besides_consistency(uri: &Uri) -> impl Iterator<Item = &str> {
    parameters(uri).filter(|parameter| *parameter != ALLOW_STALE)
}

/// Parses `text` only if it is in canonical form. For example, `007` is refused.
fn canonical<T: FromStr + Display>(text: &str) -> Option<T> {
    text.parse().ok().filter(|value: &T| value.to_string() == text)
}

fn malformed(detail: impl Into<String>) -> Problem {
    Problem::new(Code::MalformedQuery, detail)
}
