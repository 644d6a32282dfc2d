//! Decides which tokens and signatures each action needs, and verifies them.
//!
//! A user authenticates with a token from the account system. A device authenticates by signing the
//! request with its registered authentication key, or with a token if `auth.devices` allows that.
//! The identity key never signs a request. Each `authorize_*` method checks the credentials for one
//! kind of action, and adds the permission to the request.
//!
//! A client without a token cannot find out who is registered: an unknown device and a wrong key
//! get the same response after the same time.

use std::{sync::Arc, time::Duration};

use axum::http::{Method, header::AUTHORIZATION, request::Parts};
use futures_util::future::{BoxFuture, FutureExt as _};
use oncekey_api::{Code, Problem, header, path, signature::without_default_port};
use oncekey_raft::Node;
use oncekey_state_machine::{
    ClusterVersion,
    command::{Credentials, Signer, Token},
    outcome::Refusal,
};
use oncekey_types::{AnyDeviceId, ByteString, NodeId, UserId, limits::CALLERS_REMEMBERED_MAX};
use tokio::time::Instant;

use super::{
    permission::{
        AccountPermission, Action, Actor, Authenticated, DevicePermission, DiagnosePermission,
        ErasePermission, KeysPermission, PublishProof, RemovePermission, ReportPermission,
        caller_of,
    },
    registration::StoredRegistration,
    screening::{Screened, Screening, delay_refusal},
    signature::{Expected, SignedRequest, wrong_key},
    tokens::{
        Bearer, BudgetOwner, KeysError, TokenVerifier, bearer_token,
        claims::{TokenIdentity, no_scope, no_user},
    },
};
use crate::{
    config::{
        Config, Http,
        auth::{self, DeviceAuth},
        host,
    },
    http::reply::{no_time, unknown_device},
    keys::check::authentication_key,
    limits::{
        addresses::ClientAddress,
        rate_limit::{Budgets, RateLimit, RequestBudgets},
    },
    version::check_named,
};

/// Marks a request whose device is authenticated by a linearizable read only.
#[derive(Clone, Copy)]
pub(super) struct Linearizable;

pub(crate) struct Verifier {
    pub(super) tokens: TokenVerifier,
    /// The budgets of all users and devices.
    budgets: Arc<Budgets<BudgetOwner>>,
    screening: Screening,
    pub(super) limits: [Arc<RateLimit>; 4],
    node: Node,
    me: NodeId,
    pub(super) settings: Box<auth::Tokens>,
    http: Http,
    /// Whether the user's devices get no time to object to a reset of the account key.
    resets_at_once: bool,
}

impl Verifier {
    pub(super) async fn start(
        settings: Box<auth::Tokens>,
        node: Node,
        config: &Config,
    ) -> Result<Self, KeysError> {
        let http = config.http;
        let callers = RateLimit::new("caller", "the caller has", http.caller_units);
        let budgets = Arc::new(Budgets::new(Arc::clone(&callers), CALLERS_REMEMBERED_MAX));
        let (screening, [replays, address_replays, unknown_signatures]) =
            Screening::new(node.clone(), &http, Arc::clone(&budgets));
        let clock = node.environment().clock.clone();
        let blocking = node.environment().blocking.clone();

        Ok(Self {
            tokens: TokenVerifier::start(&settings, clock, blocking, Arc::clone(&budgets)).await?,
            budgets,
            screening,
            limits: [callers, replays, address_replays, unknown_signatures],
            me: node.status().node,
            node,
            settings,
            http,
            resets_at_once: config.node.policy.account_key_reset_wait_ms == 0,
        })
    }

    /// Has [`Screening`] charge a budget for checking a signed request, and then authenticates it.
    /// If the request is a replay, it also returns the budgets that pay for the rest of the
    /// request.
    ///
    /// Unless the request has a valid token, a refusal is delayed; see [`delay_refusal`].
    pub(super) async fn screen_and_authenticate(
        &self,
        head: &mut Parts,
        action: Action,
        client: &ClientAddress,
    ) -> Result<(Authenticated, Option<RequestBudgets>), Problem> {
        self.node.time().ok_or_else(no_time)?;

        // A malformed or expired signature is refused without reading the device's registration, so
        // no budget needs to be charged.
        let Ok(signed) = self.parse_signature(head) else {
            return Ok((self.authenticate(head, action).await?, None));
        };
        head.extensions.insert(signed.clone());
        let bearer = self.bearer(head).await.ok().and_then(|bearer| bearer.identity.user.clone());

        let began = Instant::now();
        let checked = async {
            let replay = self.screening.pay(&signed, bearer.as_ref(), client).await?;
            head.extensions.insert(Screened { signature: signed.id, is_replay: replay.is_some() });
            Ok((self.authenticate(head, action).await?, replay))
        };
        let checked = checked.await;

        // Remember every accepted signature, so that its replays are recognized. Screening has done
        // that only if the replica knew the key, which is not the case for a first registration.
        let signer = path::device_of_key_id(&signed.key_id);
        let signer = signer.map(|(user, device)| BudgetOwner::Device(user, device));
        match (&checked, bearer.map(BudgetOwner::User)) {
            (Ok(_), user) => {
                if let Some(owner) = user.or(signer) {
                    self.screening.remember(&signed, &owner, client);
                }
            }
            // The caller has a valid token and may know who is registered, so no delay is needed.
            (Err(_), Some(_)) => {}
            (Err(_), None) => delay_refusal(began).await,
        }
        checked
    }

    /// Checks the credentials that `action` needs, and adds the permission to the request's
    /// extensions.
    pub(super) fn authenticate<'a>(
        &'a self,
        head: &'a mut Parts,
        action: Action,
    ) -> BoxFuture<'a, Result<Authenticated, Problem>> {
        // Tokens and signatures expire.
        if self.node.time().is_none() {
            return std::future::ready(Err(no_time())).boxed();
        }

        // Each action boxes its own future, so that a fetch does not allocate as much as the
        // largest action needs.
        match action {
            Action::Read => self.authorize_read(head).boxed(),
            Action::PutDeviceList(user) => self.authorize_device_list(head, user).boxed(),
            Action::Keys(user, device) => self.authorize_keys(head, user, device).boxed(),
            Action::UseDevice(user, device) if self.relies_on_token(head) => {
                self.authorize_by_token(head, user, device).boxed()
            }
            Action::UseDevice(user, device) => {
                self.authorize_by_signature(head, user, device).boxed()
            }
            Action::Remove(user, device) => self.authorize_removal(head, user, device).boxed(),
            Action::Diagnose(user) => self.authorize_diagnosis(head, user).boxed(),
            Action::Erase(user) => self.authorize_erasure(head, user).boxed(),
            Action::Report => self.authorize_report(head).boxed(),
        }
    }

    /// Authenticates a fetch or a read of a user. Any user's token is enough.
    async fn authorize_read(&self, head: &mut Parts) -> Result<Authenticated, Problem> {
        let Bearer { identity, budget } = self.bearer(head).await?;

        // Refuse these headers rather than ignore them. Otherwise a service that fetches for many
        // users with one token would not notice that they all count as one caller, whose
        // idempotency keys can collide.
        let names = [header::ON_BEHALF_OF, header::ON_BEHALF_OF_DEVICE];
        if names.into_iter().any(|name| head.headers.contains_key(name)) {
            let detail = "only a backend acts on behalf of a user; send a backend key";
            return Err(Problem::new(Code::ScopeMissing, detail));
        }

        let user = identity.user.as_ref().ok_or_else(|| no_user(&self.settings))?;
        head.extensions.insert(caller_of(user)?);
        if let Some(device) = identity.device {
            head.extensions.insert(super::TokenDevice(device));
        }

        let now = self.node.environment().clock.now().to_seconds();
        let token_left = Some(Duration::from_secs(identity.valid_until.0.saturating_sub(now.0)));
        Ok(Authenticated { token_left, ..Authenticated::charged_to(budget) })
    }

    /// Authenticates the upload of a device list, which needs the user's token. If a registered
    /// device has also signed the request, the credentials name it, because the state machine
    /// accepts some lists only with such a signature.
    async fn authorize_device_list(
        &self,
        head: &mut Parts,
        user: UserId,
    ) -> Result<Authenticated, Problem> {
        let Bearer { mut budget, identity } = self.bearer_of(head, &user).await?;

        let mut signer = None;
        let mut digest = None;
        if head.headers.contains_key(header::SIGNATURE_INPUT) {
            let signed = self.parse_signature(head)?;
            let (owner, device) = path::device_of_key_id(&signed.key_id).ok_or_else(wrong_key)?;

            // A device that is about to register has no stored key yet. Its request is accepted on
            // the token alone.
            if owner == user
                && let Some(stored) = self.registration_of(&signed, &user, device).await?
            {
                if !signed.is_signed_by(&stored) {
                    return Err(wrong_key());
                }
                signer = stored.signer(device);
                budget = self.budgets.of(&BudgetOwner::Device(user.clone(), device));
            }
            digest = Some(signed.digest);
        }

        let by = Credentials { signer, token: token_of(&identity) };
        head.extensions.insert(AccountPermission { user, by });
        Ok(Authenticated { digest, ..Authenticated::charged_to(budget) })
    }

    /// Authenticates a device that publishes or counts its keys. It need not be registered yet.
    async fn authorize_keys(
        &self,
        head: &mut Parts,
        user: UserId,
        device: AnyDeviceId,
    ) -> Result<Authenticated, Problem> {
        let mut permission = KeysPermission::unsigned(user.clone(), device);
        permission.is_by_device = head.headers.contains_key(header::SIGNATURE_INPUT);

        let authenticated = if !permission.is_by_device {
            Authenticated::charged_to(self.device_bearer(head, &user, device).await?.budget)
        } else if head.method == Method::POST {
            let (proof, authenticated) = self.authorize_signed_publish(head, &user, device).await?;
            permission.signed = Some(proof);
            authenticated
        } else {
            self.authorize_by_signature(head, user, device).await?
        };

        head.extensions.insert(permission);
        Ok(authenticated)
    }

    /// Finds out which key has signed a publish: the `new_key` in its body, or the device's current
    /// key. The state machine decides whether that key may publish.
    pub(super) async fn publisher(
        &self,
        user: &UserId,
        device: AnyDeviceId,
        proof: PublishProof,
        new_key: Option<&ByteString>,
    ) -> Result<Credentials, Problem> {
        let (token, signed) = match proof {
            PublishProof::Token(token, signed) => (token, signed),
            PublishProof::Registered(signer) => {
                return Ok(Credentials { signer: Some(signer), token: Token::Missing });
            }
        };

        if let Some(key) = new_key
            && signed.verify(&authentication_key(key)?)
        {
            return Ok(Credentials { signer: Some(Signer { device, key: key.clone() }), token });
        }

        let stored = match self.registration_of(&signed, user, device).await? {
            Some(stored) if signed.is_signed_by(&stored) => stored,
            None if new_key.is_none() => return Err(unknown_device(device)),
            Some(_) | None => return Err(wrong_key()),
        };
        Ok(Credentials { signer: stored.signer(device), token })
    }

    /// Authenticates a registered device by its token. Fails if the device has an authentication
    /// key, because it must then sign.
    async fn authorize_by_token(
        &self,
        head: &mut Parts,
        user: UserId,
        device: AnyDeviceId,
    ) -> Result<Authenticated, Problem> {
        let Bearer { identity, budget } = self.device_bearer(head, &user, device).await?;

        // Charge the read now, so that it is paid for even if we refuse the request. Screening does
        // the same for signed requests.
        budget.spend(1)?;
        let mut stored = None;
        if head.extensions.get::<Linearizable>().is_none() {
            stored = StoredRegistration::read_nearest(&self.node, &user, device).await;
        }
        if !stored.as_ref().is_some_and(StoredRegistration::uses_tokens) {
            stored = self.read_registration(&user, device).await?;
        }

        let stored = stored.ok_or_else(|| unknown_device(device))?;
        if !stored.uses_tokens() {
            return Err(Refusal::AccountSigns.into());
        }

        let registered = Some(stored);
        let token_expires = Some(identity.valid_until);
        head.extensions.insert(DevicePermission { user, device, registered, token_expires });
        Ok(Authenticated::charged_to(budget))
    }

    /// Authenticates a registered device by its signature.
    async fn authorize_by_signature(
        &self,
        head: &mut Parts,
        user: UserId,
        device: AnyDeviceId,
    ) -> Result<Authenticated, Problem> {
        let signed = self.parse_signature_of(head, &user, device)?;

        let stored = self.verify_device(head, &signed, &user, device).await?;

        let authenticated = self.by_device(&user, device, signed);
        let token_expires = self.bearer(head).await.ok().map(|bearer| bearer.identity.valid_until);
        let registered = Some(stored);
        head.extensions.insert(DevicePermission { user, device, registered, token_expires });
        Ok(authenticated)
    }

    /// Authenticates a signed publish as far as its headers allow. If the request has the user's
    /// token, [`publisher`](Self::publisher) verifies the signature later, because the body
    /// determines which key must have signed. Without a token, the request must be signed by a
    /// device that is already registered.
    async fn authorize_signed_publish(
        &self,
        head: &Parts,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<(PublishProof, Authenticated), Problem> {
        let signed = self.parse_signature_of(head, user, device)?;

        let no_token = match self.bearer_of(head, user).await {
            Ok(Bearer { mut budget, identity }) => {
                // If the device's current key has signed, the device pays instead of the user. This
                // grants nothing, so the nearest replica is good enough.
                if self.screening.signer(&signed).await.is_some() {
                    budget = self.budgets.of(&BudgetOwner::Device(user.clone(), device));
                }
                let digest = Some(signed.digest.clone());
                let authenticated = Authenticated { digest, ..Authenticated::charged_to(budget) };
                return Ok((PublishProof::Token(token_of(&identity), signed), authenticated));
            }
            Err(no_token) => no_token,
        };

        match self.verify_device(head, &signed, user, device).await {
            Ok(stored) => {
                let signer = stored.signer(device).ok_or_else(wrong_key)?;
                Ok((PublishProof::Registered(signer), self.by_device(user, device, signed)))
            }
            Err(problem) if problem.code.is_retryable() => Err(problem),
            // The refusal must not show whether the device is registered.
            Err(_) => Err(no_token),
        }
    }

    /// Authenticates the removal of `device`. The request needs a token with the erase scope, or
    /// the token or signature of any device of the user. The state machine decides whether the
    /// requesting device may remove `device`.
    async fn authorize_removal(
        &self,
        head: &mut Parts,
        user: UserId,
        device: AnyDeviceId,
    ) -> Result<Authenticated, Problem> {
        let is_token_only = !head.headers.contains_key(header::SIGNATURE_INPUT)
            && head.headers.contains_key(AUTHORIZATION);
        if is_token_only {
            let bearer = self.any_bearer(head).await?;
            let sender = bearer.identity.device.unwrap_or(device);
            let (token, bearer) = if bearer.identity.may_erase {
                head.extensions.insert(Actor::of_token(&bearer.identity, &user));
                (Token::Operator, bearer)
            } else if bearer.identity.may_reset_account_key && self.resets_at_once {
                (Token::AccountKeyReset, self.bearer_of(head, &user).await?)
            } else if self.settings.devices == DeviceAuth::UserToken {
                (Token::User, self.bearer_of(head, &user).await?)
            } else {
                check_named(&self.node, [sender])?;
                (Token::Device(sender), self.device_bearer(head, &user, sender).await?)
            };

            let by = Credentials { signer: None, token };
            head.extensions.insert(RemovePermission { user, device, by });
            return Ok(Authenticated::charged_to(bearer.budget));
        }

        let signed = self.parse_signature(head)?;
        let (owner, signer) = path::device_of_key_id(&signed.key_id).ok_or_else(wrong_key)?;
        if owner != user {
            return Err(wrong_key());
        }
        // Under the first cluster version, a key that was removed could still leave a tombstone.
        let stored = if self.node.active_version() == ClusterVersion::FIRST {
            self.verify_signer(head, &signed, &user, signer).await?
        } else {
            self.verify_device(head, &signed, &user, signer).await?
        };

        let bearer = self.bearer_of(head, &user).await;
        let token = bearer.map_or(Token::Missing, |bearer| token_of(&bearer.identity));
        let by = Credentials { signer: stored.signer(signer), token };
        let authenticated = self.by_device(&user, signer, signed);
        head.extensions.insert(RemovePermission { user, device, by });
        Ok(authenticated)
    }

    /// Authenticates a report, which any registered device may sign. Where devices use tokens, a
    /// user's token is enough.
    async fn authorize_report(&self, head: &mut Parts) -> Result<Authenticated, Problem> {
        if self.relies_on_token(head) {
            let Bearer { identity, budget } = self.bearer(head).await?;
            let user = identity.user.as_ref().ok_or_else(|| no_user(&self.settings))?;
            head.extensions.insert(ReportPermission::Client(path::user(user)));
            return Ok(Authenticated::charged_to(budget));
        }

        let signed = self.parse_signature(head)?;
        let (user, device) = path::device_of_key_id(&signed.key_id).ok_or_else(wrong_key)?;
        self.verify_signer(head, &signed, &user, device).await?;
        head.extensions.insert(ReportPermission::Client(path::key_id(&user, device)));
        Ok(self.by_device(&user, device, signed))
    }

    /// Authenticates an erasure. A user's own token is not enough, because a thief could destroy
    /// the account with it.
    async fn authorize_erasure(
        &self,
        head: &mut Parts,
        user: UserId,
    ) -> Result<Authenticated, Problem> {
        let bearer = self.any_bearer(head).await?;
        if !bearer.identity.may_erase {
            return Err(no_scope(&self.settings.erase_scope, &self.settings));
        }

        head.extensions.insert(Actor::of_token(&bearer.identity, &user));
        head.extensions.insert(ErasePermission { user, token: Token::Operator });
        Ok(Authenticated::charged_to(bearer.budget))
    }

    /// Authenticates a diagnosis. A user's own token is not enough, because a diagnosis shows who
    /// has fetched the user's keys.
    async fn authorize_diagnosis(
        &self,
        head: &mut Parts,
        user: UserId,
    ) -> Result<Authenticated, Problem> {
        let bearer = self.any_bearer(head).await?;
        if !bearer.identity.may_diagnose {
            return Err(no_scope(&self.settings.support_scope, &self.settings));
        }

        head.extensions.insert(Actor::of_token(&bearer.identity, &user));
        head.extensions.insert(DiagnosePermission(user));
        Ok(Authenticated::charged_to(bearer.budget))
    }

    /// Verifies the user's token, and checks that `auth.devices` lets it act for `device`.
    async fn device_bearer(
        &self,
        head: &Parts,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<Bearer, Problem> {
        let bearer = self.bearer_of(head, user).await?;

        let detail = match self.settings.devices {
            // In this mode a token may act for any device id, so the user's budget is charged. With
            // a budget per device, a caller could multiply its rate limit by changing the id.
            DeviceAuth::UserToken => return Ok(bearer),
            DeviceAuth::Token if bearer.identity.device == Some(device) => {
                let budget = self.budgets.of(&BudgetOwner::DeviceToken(user.clone(), device));
                return Ok(Bearer { budget, ..bearer });
            }
            DeviceAuth::Token => format!(
                "the token must name device {device} in the claim {} (auth.device_claim)",
                self.settings.claims.device
            ),
            DeviceAuth::Signature => {
                "a user's token is not enough for a device, because auth.devices is \
                \"signature\"; sign the request, send a backend key, or change that setting"
                    .to_owned()
            }
        };
        Err(Problem::new(Code::ScopeMissing, detail))
    }

    /// Whether a request has a token in place of a signature, and this cluster allows that for
    /// devices.
    fn relies_on_token(&self, head: &Parts) -> bool {
        self.settings.devices != DeviceAuth::Signature
            && head.headers.contains_key(AUTHORIZATION)
            && !head.headers.contains_key(header::SIGNATURE_INPUT)
    }

    /// Verifies the token in the header `Authorization`, and refuses one that is only for diagnoses
    /// or erasures, because such a token does not act as a user.
    async fn bearer(&self, head: &Parts) -> Result<Bearer, Problem> {
        let bearer = self.any_bearer(head).await?;
        if !bearer.identity.is_restricted() {
            return Ok(bearer);
        }

        let detail = format!(
            "a token with the scope {} or {} allows nothing else; send a token without them",
            self.settings.support_scope, self.settings.erase_scope
        );
        Err(Problem::new(Code::ScopeMissing, detail))
    }

    /// Verifies the token in the header `Authorization`. The caller must check its scope.
    async fn any_bearer(&self, head: &Parts) -> Result<Bearer, Problem> {
        self.tokens.verify(bearer_token(head)?).await
    }

    /// Like [`bearer`](Self::bearer), but also checks that the token belongs to `user`.
    async fn bearer_of(&self, head: &Parts, user: &UserId) -> Result<Bearer, Problem> {
        let bearer = self.bearer(head).await?;
        if !bearer.identity.is_of(user) {
            let detail =
                format!("its claim {} is not the user in the path", self.settings.claims.user);
            return Err(Problem::new(Code::UserMismatch, detail));
        }
        Ok(bearer)
    }

    /// Parses the signature of the request, and checks its form, time and host. The caller must
    /// still verify it with a key.
    fn parse_signature(&self, head: &Parts) -> Result<SignedRequest, Problem> {
        if let Some(screened) = head.extensions.get::<SignedRequest>() {
            return Ok(screened.clone());
        }

        let expected = Expected {
            now: self.node.environment().clock.now(),
            check_host: &|host| self.check_host(host),
        };
        SignedRequest::read(head, expected)
    }

    /// Like [`parse_signature`](Self::parse_signature), but also checks that the signature claims
    /// to come from `device`.
    fn parse_signature_of(
        &self,
        head: &Parts,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<SignedRequest, Problem> {
        let signed = self.parse_signature(head)?;
        if path::device_of_key_id(&signed.key_id) != Some((user.clone(), device)) {
            return Err(wrong_key());
        }
        Ok(signed)
    }

    /// Checks that `host` is a name of this cluster, so that a request that was signed for another
    /// service cannot be replayed here.
    fn check_host(&self, host: &str) -> Result<(), String> {
        let configured = &self.settings.allowed_hosts;
        let mine = self.node.member(self.me).map(|member| member.public);
        let bare = without_default_port(host);
        if configured.iter().any(|name| without_default_port(name).eq_ignore_ascii_case(bare))
            || mine.as_ref().is_some_and(|mine| host::leads_to(host, mine))
        {
            return Ok(());
        }

        // The public address of any other member is a name of the cluster, too.
        let members = self.node.status().members;
        let members = members.into_values().map(|status| status.member.public);
        let mut names: Vec<_> = members.chain(mine).collect();
        if names.iter().any(|name| host::leads_to(host, name)) {
            return Ok(());
        }

        names.sort_unstable();
        names.dedup();
        let names = [&names[..], configured].concat().join(", ");
        Err(format!(
            "the request was sent to {host:?}, which is not a name of this cluster ({names}); if \
             clients use another name, such as a proxy's, add it to auth.allowed_hosts"
        ))
    }

    /// Like [`verify_signer`](Self::verify_signer), but saves the round trip if the nearest replica
    /// has the key. It reads linearizably before it refuses, because that replica may lack a new
    /// key.
    async fn verify_device(
        &self,
        head: &Parts,
        signed: &SignedRequest,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<StoredRegistration, Problem> {
        if head.extensions.get::<Linearizable>().is_none()
            && let Some(stored) = self.screening.signer(signed).await
        {
            return Ok(stored);
        }
        self.verify_signer(head, signed, user, device).await
    }

    /// Returns the registration of the `device` that claims to have `signed`. It is from the
    /// nearest replica if that verifies the signature, and otherwise from a linearizable read.
    async fn registration_of(
        &self,
        signed: &SignedRequest,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<Option<StoredRegistration>, Problem> {
        match self.screening.signer(signed).await {
            None => self.read_registration(user, device).await,
            nearest => Ok(nearest),
        }
    }

    /// Verifies that `device` has signed the request, against a linearizable read, and returns its
    /// registration.
    async fn verify_signer(
        &self,
        head: &Parts,
        signed: &SignedRequest,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<StoredRegistration, Problem> {
        let has_token = self.bearer(head).await.is_ok();
        match self.read_registration(user, device).await? {
            Some(stored) if signed.is_signed_by(&stored) => Ok(stored),
            Some(_) => Err(wrong_key()),
            None if has_token => Err(unknown_device(device)),
            None => {
                // A caller without a token must not learn who is registered. Verify against a dummy
                // key, so that an unknown device takes as long as a wrong key.
                std::hint::black_box(signed.verify(&self.screening.dummy_key));
                Err(wrong_key())
            }
        }
    }

    /// Reads the registration of a device linearizably.
    async fn read_registration(
        &self,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<Option<StoredRegistration>, Problem> {
        let deadline = Instant::now() + self.http.write_timeout + self.node.latency_allowance();
        StoredRegistration::read(&self.node, user, device, deadline).await
    }

    /// Returns the result for a request that `device` has signed: the device's budget pays, and the
    /// body must match the signed digest.
    fn by_device(
        &self,
        user: &UserId,
        device: AnyDeviceId,
        signed: SignedRequest,
    ) -> Authenticated {
        let budget = self.budgets.of(&BudgetOwner::Device(user.clone(), device));
        Authenticated { digest: Some(signed.digest), ..Authenticated::charged_to(budget) }
    }
}

/// Returns the rights that a user's token has over that user's own account.
fn token_of(identity: &TokenIdentity) -> Token {
    if identity.may_reset_account_key { Token::AccountKeyReset } else { Token::User }
}
