//! Reads the claims of a token whose signature is verified. Issuers format the same claim in
//! different ways, so several formats are accepted.
//!
//! An error names the claim and the setting that it violates. That detail does not help a forger,
//! because only tokens that the issuer has signed get this far. An error never contains a value
//! from the token, so it is safe to log.

use std::time::Duration;

use oncekey_api::{Code, Problem};
use oncekey_types::{AnyDeviceId, TimestampMs, UnixSeconds, UserId};
use serde_json::{Map, Value};
use unicode_normalization::is_nfc;

use super::jwt::invalid;
use crate::{config::auth::Tokens, http::extract::NOT_NFC};

const RESET_SCOPE: &str = "oncekey:reset-account-key";

/// What a valid token says about its bearer. Its times are checked at each use; see
/// [`check_time`](Self::check_time).
pub(crate) struct TokenIdentity {
    /// `None` if the token names no user, which is allowed only with the support or erase scope.
    pub(crate) user: Option<UserId>,
    /// `None` if the device claim is missing or is not a device id. An issuer may use a claim of
    /// that name for something else.
    pub(crate) device: Option<AnyDeviceId>,
    /// Whether the bearer may read the diagnosis of any user.
    pub(crate) may_diagnose: bool,
    /// Whether the bearer may erase any user, and remove any device.
    pub(crate) may_erase: bool,
    /// Whether a device of the user may replace the account key.
    pub(crate) may_reset_account_key: bool,
    valid_from: UnixSeconds,
    /// When this node begins to refuse the token.
    pub(crate) valid_until: UnixSeconds,
}

impl TokenIdentity {
    /// Checks that `claims` are from the issuer and for the audience of `settings`, and reads them.
    pub(crate) fn read(claims: &Map<String, Value>, settings: &Tokens) -> Result<Self, Problem> {
        let names = &settings.claims;
        if claims.get("iss").and_then(Value::as_str) != Some(&settings.issuer) {
            return Err(invalid(format!(
                "the claim iss is not {:?} (auth.issuer)",
                settings.issuer
            )));
        }
        check_audience(claims, settings)?;

        let scopes = names.scopes.iter().filter_map(|name| find(claims, name));
        let has = |wanted: &str| scopes.clone().any(|claim| has_scope(claim, wanted));
        let may_diagnose = has(&settings.support_scope);
        let may_erase = has(&settings.erase_scope);

        let user = match find(claims, &names.user) {
            Some(claim) => Some(user(claim, &names.user)?),
            None if may_diagnose || may_erase => None,
            None => return Err(no_user(settings)),
        };

        let expires = time(claims, "exp")?.ok_or_else(|| invalid("the claim exp is missing"))?;
        let skew_s = settings.skew.as_secs();
        Ok(Self {
            user,
            device: find(claims, &names.device).and_then(text).and_then(|id| id.parse().ok()),
            may_diagnose,
            may_erase,
            may_reset_account_key: has(RESET_SCOPE),
            valid_from: UnixSeconds(time(claims, "nbf")?.unwrap_or(0).saturating_sub(skew_s)),
            valid_until: UnixSeconds(expires.saturating_add(skew_s)),
        })
    }

    /// Whether the token is only for diagnoses or erasures. Such a token does not act as a user,
    /// even though issuers put a subject in every token.
    pub(crate) fn is_restricted(&self) -> bool {
        self.may_diagnose || self.may_erase
    }

    pub(crate) fn is_of(&self, user: &UserId) -> bool {
        self.user.as_ref() == Some(user)
    }

    pub(crate) fn check_time(&self, now: TimestampMs) -> Result<(), Problem> {
        let now = now.to_seconds();
        if now < self.valid_from {
            return Err(Problem::new(Code::TokenExpired, "it is not valid yet (claim nbf)"));
        }
        if now >= self.valid_until {
            return Err(Problem::new(Code::TokenExpired, "it has expired (claim exp)"));
        }
        Ok(())
    }
}

/// The problem of a token that names no user.
pub(crate) fn no_user(settings: &Tokens) -> Problem {
    invalid(format!("the claim {} is missing (auth.user_claim)", settings.claims.user))
}

/// The problem of a token that lacks `scope`.
pub(crate) fn no_scope(scope: &str, settings: &Tokens) -> Problem {
    let claims = settings.claims.scopes.join(" or ");
    let detail = format!("it needs the scope {scope} in the claim {claims} (auth.scope_claim)");
    Problem::new(Code::ScopeMissing, detail)
}

/// Finds the claim `name`. A dot may be part of a name, as in `https://example.org/device`, or lead
/// into an object, as in `realm_access.roles`. A claim that is null counts as missing.
fn find<'a>(claims: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let nested = |(dot, _)| find(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..]);
    let whole = claims.get(name).filter(|claim| !claim.is_null());
    whole.or_else(|| name.match_indices('.').find_map(nested))
}

fn check_audience(claims: &Map<String, Value>, settings: &Tokens) -> Result<(), Problem> {
    let name = &settings.claims.audience;
    let missing = || invalid(format!("the claim {name} is missing (auth.audience_claim)"));
    let claim = find(claims, name).ok_or_else(missing)?;
    let named = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    if settings.audiences.iter().any(|ours| named.iter().any(|audience| audience == ours)) {
        return Ok(());
    }

    let ours: Vec<_> = settings.audiences.iter().map(|ours| format!("{ours:?}")).collect();
    Err(invalid(format!("the claim {name} does not have {} (auth.audience)", ours.join(" or "))))
}

/// Scopes are separated by spaces (RFC 8693, section 4.2), or are the items of an array. An item is
/// never split, because the name of a role or a group may have spaces.
fn has_scope(claim: &Value, wanted: &str) -> bool {
    match claim {
        Value::String(scopes) => scopes.split(' ').any(|scope| scope == wanted),
        Value::Array(scopes) => scopes.iter().any(|scope| scope == wanted),
        _ => false,
    }
}

/// Reads a string or a whole number as text. It also unwraps an array with one item, which is how
/// issuers often send the attributes of a user.
fn text(claim: &Value) -> Option<String> {
    match claim {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => number.as_u64().map(|number| number.to_string()),
        Value::Array(items) if items.len() == 1 => items.first().and_then(text),
        _ => None,
    }
}

fn user(claim: &Value, name: &str) -> Result<UserId, Problem> {
    let malformed = |why: &str| {
        invalid(format!("the claim {name} is not a valid user name (auth.user_claim): {why}"))
    };

    let text = text(claim).ok_or_else(|| malformed("it is neither a string nor a whole number"))?;
    if !is_nfc(&text) {
        return Err(malformed(NOT_NFC));
    }
    UserId::new(text).map_err(|error| malformed(&format!("it {error}")))
}

/// Reads the seconds since 1970 in the claim `name`, without their fraction (RFC 7519, section 2).
fn time(claims: &Map<String, Value>, name: &str) -> Result<Option<u64>, Problem> {
    let Some(claim) = find(claims, name) else { return Ok(None) };
    let seconds = claim.as_f64().or_else(|| claim.as_str()?.parse().ok());
    let time = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let malformed = || invalid(format!("the claim {name} is not a number of seconds since 1970"));
    Ok(Some(time.ok_or_else(malformed)?.as_secs()))
}
