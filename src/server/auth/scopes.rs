//! Authorizes the actions that need a scoped token: support diagnostics and user erasure.

use axum::http::{header::AUTHORIZATION, request::Parts};
use oncekey_api::{Code, Problem, header};
use oncekey_state_machine::command::Token;
use oncekey_types::{DeviceId, UserId};

use super::{
    permission::{Authenticated, DevicePermission, DiagnosePermission, ErasePermission},
    tokens::{Bearer, claims::no_scope},
    verifier::Verifier,
};

impl Verifier {
    pub(super) fn check_unrestricted(&self, bearer: &Bearer) -> Result<(), Problem> {
        if !bearer.identity.is_restricted() {
            return Ok(());
        }
        let detail = format!(
            "a token with the scope {} or {} allows nothing else; send a token without them",
            self.settings.support_scope, self.settings.erase_scope
        );
        Err(Problem::new(Code::ScopeMissing, detail))
    }

    /// Authenticates an erasure. A user's own token is not enough, because a thief could destroy the account with it.
    pub(super) async fn authorize_erasure(
        &self,
        head: &mut Parts,
        user: UserId,
    ) -> Result<Authenticated, Problem> {
        let bearer = self.any_bearer(head).await?;
        if !bearer.identity.may_erase {
            return Err(no_scope(&self.settings.erase_scope, &self.settings));
        }
        head.extensions.insert(ErasePermission { user, token: Token::Operator });
        Ok(Authenticated::charged_to(bearer.budget))
    }

    /// Authenticates a diagnosis. A user's own token is not enough, because it would show who has fetched the keys.
    pub(super) async fn authorize_diagnosis(
        &self,
        head: &mut Parts,
        user: UserId,
    ) -> Result<Authenticated, Problem> {
        let bearer = self.any_bearer(head).await?;
        if !bearer.identity.may_diagnose {
            return Err(no_scope(&self.settings.support_scope, &self.settings));
        }
        head.extensions.insert(DiagnosePermission(user));
        Ok(Authenticated::charged_to(bearer.budget))
    }

    /// Authenticates a read of the status of a device: by support, or by the device itself.
    pub(super) async fn authorize_device_read(
        &self,
        head: &mut Parts,
        user: UserId,
        device: DeviceId,
    ) -> Result<Authenticated, Problem> {
        let is_signed = head.headers.contains_key(header::SIGNATURE_INPUT);
        let is_token_only = !is_signed && head.headers.contains_key(AUTHORIZATION);
        // An invalid token is not an error here: the request then has to pass as the device's own.
        let bearer = if is_token_only { self.any_bearer(head).await.ok() } else { None };
        let support_token = bearer.filter(|bearer| bearer.identity.may_diagnose);
        if let Some(bearer) = support_token {
            let permission =
                DevicePermission { user, device, registered: None, token_expires: None };
            head.extensions.insert(permission);
            return Ok(Authenticated::charged_to(bearer.budget));
        }
        self.signing_device(head, user, device).await
    }
}
