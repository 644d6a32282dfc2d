//! Admits the requests of operators.
//!
//! Operators never depend on the account system. If the node has a certificate, they present a
//! client certificate of the cluster's CA, also on loopback. No token can operate the cluster:
//! here, a token can at most diagnose or erase a user.
//!
//! These requests have no rate limit and need no permit, so that an operator can still reach a node
//! that is overloaded.

use axum::{
    body::Body,
    http::{Method, header::AUTHORIZATION, request::Parts, uri::Authority},
};
use oncekey_api::{Code, Problem, path};

use super::{admission::read_body, operations::Operation};
use crate::{
    app::App,
    auth::{Access, Action, Actor, Authenticated, Authenticator, RequiredAuth, grant},
    config::host,
    http::{extract::check_json, reply::Rejection},
    limits::{
        addresses::ClientAddress,
        connections::{Connection, InUse},
        rate_limit::RequestBudgets,
    },
    version::check_named,
};

/// Authenticates a request, checks its query, and reads a JSON body into memory. `operation` is
/// `None` if the path or the method is unknown.
///
/// The returned guard protects the operator's connection from eviction.
pub(super) async fn admit(
    app: &App,
    operation: Option<&Operation>,
    head: &mut Parts,
    body: &mut Body,
) -> Result<Option<InUse>, Rejection> {
    let mut in_use = None;
    if operation.is_none_or(|operation| operation.access != Access::OpenOnAdmin) {
        let access = operation.map_or(Access::Operator, |operation| operation.access);
        authorize(app, access, head).await?;
        let client = head.extensions.get::<ClientAddress>();
        in_use = client.and_then(|client| client.connection.as_ref()).map(Connection::begin);
    }

    if let Some(operation) = operation {
        operation.query.check(&head.uri)?;
        if operation.request.is_some() {
            let operator = Authenticated::default();
            let unlimited = RequestBudgets::default();
            *body = read_body(app, operation, head, body, &operator, &unlimited).await?.into();
        }
    }
    Ok(in_use)
}

/// Checks that the caller is an operator, who may do everything. A diagnosis or an erasure is also
/// allowed with a token or a backend key that may do it, so `oncekey user` works with each.
async fn authorize(app: &App, access: Access, head: &mut Parts) -> Result<(), Rejection> {
    let operator = if app.required.operators {
        Authenticator::operator(head, &app.certificates)
    } else {
        Ok(Actor::local())
    };
    if let Ok(actor) = &operator {
        head.extensions.insert(actor.clone());
    }
    let operator = operator.map(drop);

    // Only operations on a user have an action, for which their handler needs a permission.
    let Some(action) = Action::of(access, head).await? else { return Ok(operator?) };

    check_named(&app.node, action.device())?;

    let takes_token = matches!(access, Access::Support | Access::Erase);
    match operator {
        Ok(()) => grant(head, action)?,
        Err(_) if takes_token && head.headers.contains_key(AUTHORIZATION) => {
            app.authenticator.authenticate(head, action).await?;
        }
        Err(refusal) => return Err(refusal.into()),
    }
    Ok(app.check_restored()?)
}

/// Refuses cross-site requests (CSRF). A hostile page could otherwise operate the cluster through
/// an operator's browser, which would attach the operator's certificate.
///
/// If operators need no certificate, `Host` must also be a loopback name. That defeats DNS
/// rebinding, where the hostile page's own name resolves to this machine.
pub(super) fn check_site(head: &Parts, required: RequiredAuth) -> Result<(), Problem> {
    let header_value =
        |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let foreign = |detail: String| Err(Problem::new(Code::CrossSiteRequest, detail));

    let host = header_value("host").unwrap_or_default();
    let name = host.parse::<Authority>();
    if !required.operators && !name.is_ok_and(|name| host::is_loopback(name.host())) {
        return foreign(format!("{host:?} is not a loopback name; use localhost or 127.0.0.1"));
    }

    let same_origin = |origin: &str| origin.split_once("://").is_some_and(|(_, site)| site == host);
    if header_value("origin").is_some_and(|origin| !same_origin(origin)) {
        return foreign("the request comes from a page of another site".to_owned());
    }

    // Other sites may link to the status page, because the page itself contains no data.
    let is_ours = |site| ["same-origin", "none"].contains(&site);
    if head.uri.path() != path::STATUS_PAGE
        && header_value("sec-fetch-site").is_some_and(|site| !is_ours(site))
    {
        return foreign("a page of another site made the browser send this request".to_owned());
    }

    // An HTML form can post to another site without a CORS preflight, but not with JSON or
    // `application/octet-stream`. So we refuse every other content type.
    let is_harmless =
        [None, Some("application/octet-stream")].contains(&header_value("content-type"));
    if head.method == Method::POST && !is_harmless {
        check_json(&head.headers)?;
    }
    Ok(())
}
