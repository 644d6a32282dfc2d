//! Verifies tokens, which the operator's account system issues.
//!
//! A token is signed by a key of the issuer's key set, with the algorithm of that key, for the
//! configured audience. Verified tokens are cached by their hash, as long as the keys are the same.
//! There is no revocation: give tokens short lives, or remove their key.
//!
//! [`jwt`] splits a token, [`key_ring`] verifies it with the current [`key_set`], which comes from
//! a file or a [`download`], and [`claims`] reads what it says.

pub(crate) mod claims;
mod download;
pub(crate) mod jwt;
mod key_ring;
pub(crate) mod key_set;

use std::sync::Arc;

use axum::http::request::Parts;
use oncekey_api::{Code, Problem};
use oncekey_raft::environment::{Blocking, Clock, throttle::Throttle};
use oncekey_types::{AnyDeviceId, UserId, limits};
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};

pub use self::key_ring::KeysError;
pub(crate) use self::key_ring::KeysFailure;

use self::{claims::TokenIdentity, jwt::Jwt, key_ring::KeyRing};
use crate::{
    config::auth,
    http::extract::single_header,
    limits::rate_limit::{Budget, Budgets},
};

pub(crate) struct TokenVerifier {
    settings: auth::Tokens,
    keys: KeyRing,
    verified: Cache<[u8; 32], Verified>,
    budgets: Arc<Budgets<BudgetOwner>>,
    clock: Clock,
    /// Throttles the warning that a correctly signed token has claims that the settings do not
    /// allow.
    warned: Throttle,
}

/// The owner of a rate limit budget. A user's tokens and devices have separate budgets, so a stolen
/// token does not slow down the devices.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum BudgetOwner {
    User(UserId),
    Device(UserId, AnyDeviceId),
    /// The tokens that name a device. The device's signed requests have a separate budget, so that
    /// the thief of a token cannot exhaust it and keep the device from reacting.
    DeviceToken(UserId, AnyDeviceId),
    /// All tokens that name no user.
    Programs,
}

/// The caller who has shown a valid token.
#[derive(Clone)]
pub(crate) struct Bearer {
    pub(crate) identity: Arc<TokenIdentity>,
    /// The user's budget, which all of that user's tokens share.
    pub(crate) budget: Arc<Budget>,
}

#[derive(Clone)]
struct Verified {
    bearer: Bearer,
    /// The generation of the keys that verified the token. After they change, it is verified again.
    keys: u64,
}

impl TokenVerifier {
    pub(crate) async fn start(
        settings: &auth::Tokens,
        clock: Clock,
        blocking: Blocking,
        budgets: Arc<Budgets<BudgetOwner>>,
    ) -> Result<Self, KeysError> {
        Ok(Self {
            settings: settings.clone(),
            keys: KeyRing::start(settings, blocking).await?,
            verified: Cache::new(limits::TOKENS_REMEMBERED_MAX),
            budgets,
            clock,
            warned: Throttle::default(),
        })
    }

    pub(crate) fn keys_fingerprint(&self) -> Option<String> {
        let is_file = matches!(self.settings.keys, auth::KeySource::File(_));
        is_file.then_some(self.keys.current()?.fingerprint.clone())
    }

    pub(crate) fn keys_failure(&self) -> Option<KeysFailure> {
        self.keys.failure()
    }

    /// Verifies a token's signature, claims and validity period. For a cached token, only the
    /// validity period is checked again.
    pub(crate) async fn verify(&self, token: &str) -> Result<Bearer, Problem> {
        let hash: [u8; 32] = Sha256::digest(token).into();
        let cached =
            self.verified.get(&hash).filter(|cached| cached.keys == self.keys.generation());
        if let Some(Verified { bearer, .. }) = cached {
            bearer.identity.check_time(self.clock.now())?;
            return Ok(bearer);
        }

        let (claims, keys) = self.keys.verify(&Jwt::parse(token)?).await?;
        let identity = TokenIdentity::read(&claims, &self.settings).inspect_err(|problem| {
            // Only the issuer can cause this, and it usually means that a setting is wrong.
            if self.warned.is_due() {
                tracing::warn!("a token that the issuer has signed is refused: {}", problem.detail);
            }
        });
        let identity = Arc::new(identity?);

        let owner = identity.user.clone().map_or(BudgetOwner::Programs, BudgetOwner::User);
        let budget = self.budgets.of(&owner);
        let bearer = Bearer { identity, budget };
        self.verified.insert(hash, Verified { bearer: bearer.clone(), keys });

        // The time is checked after the token is cached, so that the signature of an expired token
        // is checked only once.
        bearer.identity.check_time(self.clock.now())?;
        Ok(bearer)
    }
}

/// Reads the token or the backend key in the header `Authorization`, without verifying it.
pub(crate) fn bearer_token(head: &Parts) -> Result<&str, Problem> {
    let missing = || Problem::new(Code::TokenMissing, "the header authorization is missing");
    let value = single_header(head, "authorization")?.ok_or_else(missing)?;
    match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token),
        _ => Err(Problem::new(Code::TokenInvalid, "authorization must be a bearer token")),
    }
}

/// Loads the keys for tokens once, as a node with these `settings` would, and returns the algorithm
/// of each.
pub(crate) async fn check_keys(settings: &auth::Tokens) -> Result<Vec<&'static str>, KeysError> {
    let ring = KeyRing::start(settings, Blocking::Threads).await?;
    ring.check()?;
    Ok(ring.current().map(|keys| keys.algorithms().collect()).unwrap_or_default())
}

#[cfg(test)]
mod tests;
