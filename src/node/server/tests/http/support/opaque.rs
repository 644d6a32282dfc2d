//! Requests of a backend for devices with opaque keys, which may have names.

use oncekey_api::path;
use oncekey_types::{AnyDeviceId, ByteString, UserId};
use serde_json::{Value, json};

use super::{Fixture, Request, credentials::BACKEND_KEY, libsignal::now_ms};

#[derive(Clone)]
pub(crate) struct OpaqueDevice {
    pub(crate) user: UserId,
    pub(crate) device: AnyDeviceId,
}

impl OpaqueDevice {
    pub(crate) fn new(user: &str, device: &str) -> Self {
        Self { user: user.parse().unwrap(), device: device.parse().unwrap() }
    }

    /// The one-time prekey with this `id`, which no other device has.
    pub(crate) fn prekey(&self, id: u32) -> Value {
        json!({"id": id, "key": ByteString(format!("{id} of {}", self.device).into())})
    }

    /// The device's identity key, and the one-time prekeys with the ids 1 to `prekeys`.
    pub(crate) fn keys(&self, prekeys: u32) -> Value {
        let prekeys = Vec::from_iter((1..=prekeys).map(|id| self.prekey(id)));
        json!({
            "identity_key": {"kind": "opaque", "key": self.prekey(0)["key"]},
            "pools": [{"kind": "x25519", "one_time_prekeys": prekeys}],
        })
    }

    pub(crate) fn publish(&self, prekeys: u32) -> Request {
        Request::json("POST", path::keys(&self.user, self.device), &self.keys(prekeys))
            .edit(|body| body["time"] = now_ms().into())
            .bearer(BACKEND_KEY)
    }

    pub(crate) fn count(&self) -> Request {
        Request::get(path::keys(&self.user, self.device)).bearer(BACKEND_KEY)
    }

    pub(crate) async fn keys_left(&self, node: &Fixture) -> Value {
        node.ok(self.count()).await.json()["pools"][0]["count"].take()
    }

    pub(crate) fn remove(&self) -> Request {
        let target = format!("{}?time={}", path::device(&self.user, self.device), now_ms());
        Request::new("DELETE", target).bearer(BACKEND_KEY)
    }
}

/// A backend's fetch of `user` under the idempotency key `key`.
pub(crate) fn fetch(user: &str, key: &str, body: &Value) -> Request {
    Request::fetch(path::user_bundles(&user.parse().unwrap()), key, body).bearer(BACKEND_KEY)
}
