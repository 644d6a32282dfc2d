//! Publishes and counts keys.

use oncekey_api::{Problem, convert, keys};
use oncekey_http::{Call, Method};
use oncekey_state_machine::{
    command::{
        AuthenticationKey, Credentials, PoolUpload, PublishKeys, PublishMode, SignedPublish, Token,
    },
    outcome::{DeviceSummary, Outcome, Refusal},
    query::{Listing, Query, QueryResult},
};
use oncekey_trust::protocol::wire;
use oncekey_types::{
    OneTimePreKeyId, PreKeyKind, TimestampMs,
    key::{KemPreKey, OneTimePreKey, SignedPreKey},
};
use oncekey_x3dh::{
    Address,
    keys::{AuthenticationPublic, IdentityPublic},
};

use super::{Body, FakeServer, Inner, Owner, json, linked, owner, parse};

pub(crate) fn is_count(call: &Call) -> bool {
    call.method == Method::Get && call.path.contains("/keys")
}

pub(crate) fn is_publish(call: &Call) -> bool {
    call.method == Method::Post && call.path.ends_with("/keys")
}

pub(crate) fn is_registration(call: &Call) -> bool {
    is_publish(call) && parse::<keys::PublishKeys>(call).authentication_key.is_some()
}

pub(crate) fn is_refill(call: &Call) -> bool {
    is_publish(call) && parse::<keys::PublishKeys>(call).signed_prekey.is_none()
}

pub(crate) fn is_rotation(call: &Call) -> bool {
    is_publish(call) && !is_registration(call) && !is_refill(call)
}

impl FakeServer {
    /// Ids in the X25519 pool of a device.
    pub(crate) fn pool(&self, user: &str, device: u32) -> Vec<u32> {
        let summary = self.0.lock().summary(&owner(user, device), true).unwrap();
        let pool = summary.pools.into_iter().find(|pool| pool.kind == PreKeyKind::X25519);
        let ranges = pool.and_then(|pool| pool.ids).unwrap_or_default();
        ranges.into_iter().flat_map(|(first, last)| first.0..=last.0).collect()
    }

    /// Simulates another copy of the device that has kept running, and now rotates the signed
    /// prekey.
    pub(crate) fn rotate_as_copy(&self, user: &str, device: u32) {
        let mut inner = self.0.lock();
        let owner = owner(user, device);
        let Ok(summary) = inner.summary(&owner, false) else { return };

        let (user, device) = owner;
        let by = Credentials::OPERATOR;
        let signed =
            SignedPublish { by, authentication: None, device_list: None, unless_removed: false };
        let rotation = PublishKeys {
            time: TimestampMs(inner.now().max(summary.last_write).0 + 100),
            identity_key: summary.identity_key,
            signed_prekey: Some(SignedPreKey::sample(summary.signed_prekey.unwrap().0 + 1)),
            pools: Vec::new(),
            signed: Some(signed),
            ..PublishKeys::sample(user, device, [])
        };
        inner.commit(rotation.into()).unwrap();
    }
}

impl Inner {
    pub(super) fn publish_keys(&mut self, (user, device): Owner, call: &Call) -> Body {
        let mut body: keys::PublishKeys = parse(call);
        self.check_write_time(body.time)?;

        let signed = SignedPublish {
            by: Credentials { token: Token::Operator, ..self.credentials(call) },
            authentication: authentication(&Address::new(&user, device), &body),
            device_list: body.device_list.map(linked),
            unless_removed: body.unless_removed,
        };
        let last_resort = body.pools.iter_mut().find_map(|pool| pool.last_resort.take());
        let publish = PublishKeys {
            user,
            device: device.into(),
            time: body.time,
            epoch: body.epoch,
            mode: PublishMode::Register,
            identity_key: body.identity_key.unwrap(),
            registration_id: None,
            signed_prekey: body.signed_prekey.map(|given| signed_prekey(given, last_resort)),
            pools: body.pools.into_iter().map(upload).collect(),
            signed: Some(signed),
        };

        match self.commit(publish.into())? {
            Outcome::Published(done) => Ok(json(&convert::published(&done, self.low_watermark))),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn count(&self, owner: &Owner, query: &str) -> Body {
        let summary = self.summary(owner, query.contains(keys::LIST_IDS))?;
        Ok(json(&convert::key_counts(summary, None, self.low_watermark, self.now())))
    }

    pub(super) fn summary(&self, owner: &Owner, with_ids: bool) -> Result<DeviceSummary, Problem> {
        let (user, device) = owner.clone();
        let now = self.now().to_seconds();
        let list = Listing { ids: with_ids, reusable_keys: false };
        match self.ask(&Query::Summary { user, device: device.into(), now, list }) {
            QueryResult::Summary(Some(summary)) => Ok(summary),
            _ => Err(Refusal::UnknownDevice { device: device.into() }.into()),
        }
    }
}

/// The authentication key in `body`, which the identity key must have signed.
fn authentication(owner: &Address, body: &keys::PublishKeys) -> Option<AuthenticationKey> {
    let key = body.authentication_key.clone()?;
    let signature = body.authentication_signature.clone().unwrap();

    let identity =
        IdentityPublic::from_ed25519(&body.identity_key.as_ref().unwrap().key.0).unwrap();
    let public = AuthenticationPublic::from_bytes(&key.0).unwrap();
    identity
        .verify_authentication_key(owner, &public, &wire::signature(&signature).unwrap())
        .unwrap();
    Some(AuthenticationKey { key, signature })
}

/// The signed prekey as it is stored, together with the last-resort KEM prekey.
fn signed_prekey(given: keys::SignedPreKey, last_resort: Option<keys::PreKey>) -> SignedPreKey {
    let keys::SignedPreKey { id, key, signature, created, expires } = given;
    let kem = last_resort.map(|kem| KemPreKey { key: kem.key, signature: kem.signature });
    SignedPreKey { id, key, created, expires, signature, kem }
}

fn upload(
    keys::PoolKeys { kind, one_time_prekeys, replace, rationed, .. }: keys::PoolKeys,
) -> PoolUpload {
    let with_id = |keys::PreKey { id, key, signature }| OneTimePreKey {
        id: OneTimePreKeyId(id.unwrap()),
        key,
        signature,
    };
    let one_time_prekeys = one_time_prekeys.into_iter().map(with_id).collect();
    PoolUpload { kind, replace, rationed, one_time_prekeys, ..PoolUpload::default() }
}
