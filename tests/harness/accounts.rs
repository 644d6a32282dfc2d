//! The credentials of clients, in those runs of simulation and chaos whose nodes require them.

use std::{
    future::ready,
    sync::Arc,
    time::{Duration, SystemTime},
};

use oncekey_admin::issuer::{Claims, Issuer};
use oncekey_client::http::HttpConfig;

use crate::Cluster;

const ERASE_SCOPE: &str = "oncekey:erase";
/// Tokens are valid from 1970 on for this long, so they depend on no clock.
const LIFETIME: Duration = Duration::from_secs(200 * 365 * 24 * 60 * 60);

/// Whose token or key a request has.
#[derive(Clone, Copy, Debug)]
pub enum Bearer<'a> {
    User(&'a str),
    Backend,
    /// A program that may erase any user.
    Eraser,
}

/// The account system and the backend key that the nodes trust.
#[derive(Clone)]
pub struct Accounts {
    pub issuer: Arc<Issuer>,
    pub backend_key: String,
}

impl Accounts {
    /// Returns `None` if the nodes of `cluster` are open.
    pub fn of(cluster: &Cluster) -> Option<Self> {
        let issuer = Arc::clone(cluster.issuer()?);
        Some(Self { issuer, backend_key: cluster.backend_key()?.to_owned() })
    }

    fn token(&self, bearer: Bearer<'_>) -> String {
        let (subject, scope) = match bearer {
            Bearer::User(user) => (user, ""),
            Bearer::Backend => return self.backend_key.clone(),
            Bearer::Eraser => ("eraser", ERASE_SCOPE),
        };
        self.issuer.token(&Claims {
            scope: scope.to_owned(),
            issued: SystemTime::UNIX_EPOCH,
            lifetime: LIFETIME,
            ..Claims::new(subject)
        })
    }
}

/// Adds the token or key of `bearer` to `config`, if there are `accounts`.
pub fn authorize(
    config: HttpConfig,
    accounts: Option<&Accounts>,
    bearer: Bearer<'_>,
) -> HttpConfig {
    let Some(accounts) = accounts else { return config };
    let token = accounts.token(bearer).parse().map(Arc::new);
    config.with_tokens(move || ready(token.clone()))
}
