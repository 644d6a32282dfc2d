//! A backend that makes the four calls with the files that the production page gives it.

use std::{
    cell::Cell,
    convert::Infallible,
    fs,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use hyper::Method;
use oncekey_admin::http::{Http, Reply};
use oncekey_client::{http::Tls, internal::Connector};
use oncekey_types::ByteString;
use serde_json::{Value, json};

use super::site::{Machine::Operator, Site};

pub(super) struct Backend {
    http: Http,
    /// The public URLs of the nodes, which get the requests in turn.
    nodes: Vec<String>,
    requests: Cell<usize>,
    first_admin: String,
}

/// What a cluster has said that it did for a user.
pub(super) enum Acknowledged {
    HandedOutKey(String),
    RemovedDevice(String),
}

impl Backend {
    /// A backend that calls the nodes with these `numbers`.
    pub(super) fn new(site: &Site, numbers: &[usize]) -> Result<Self> {
        let tls = Tls::from_pem(&fs::read(site.file(Operator, "ca.pem"))?)?;
        let key = fs::read_to_string(site.file(Operator, "backend.key"))?;
        let http = Http::default().with_connector(Connector::with_tls(tls));
        let url = |number: usize, port: u16| {
            site.localize(Operator, &format!("https://node-{number}.example.org:{port}"))
        };
        Ok(Self {
            http: http.authorized(Some(format!("Bearer {}", key.trim()).parse()?)),
            nodes: numbers.iter().map(|number| url(*number, 8080)).collect(),
            requests: Cell::new(0),
            first_admin: url(numbers[0], 9080),
        })
    }

    /// Registers one user after another. It fetches the key of every other one, and removes the
    /// devices of the rest.
    pub(super) async fn write_for_ever(&self, acknowledged: &mut Vec<Acknowledged>) -> Infallible {
        let mut number = 0u32;
        loop {
            number += 1;
            let user = format!("user-{number}");
            if self.publish(&user).await.is_err() {
                continue;
            }

            if number.is_multiple_of(2) {
                if let Ok(true) = self.gets_prekey(&user).await {
                    acknowledged.push(Acknowledged::HandedOutKey(user));
                }
            } else if self.remove(&user).await.is_ok() {
                acknowledged.push(Acknowledged::RemovedDevice(user));
            }
        }
    }

    /// Checks that the cluster knows of all that another one has `acknowledged`.
    pub(super) async fn check(&self, acknowledged: &[Acknowledged]) -> Result<()> {
        ensure!(acknowledged.len() >= 10, "only {} writes were acknowledged", acknowledged.len());
        for write in acknowledged {
            match write {
                Acknowledged::HandedOutKey(user) => {
                    self.count(user).await?.expect_success()?;
                    self.publish(user).await?;
                    ensure!(!self.gets_prekey(user).await?, "the key of {user} came twice");
                }
                Acknowledged::RemovedDevice(user) => {
                    ensure!(self.count(user).await?.status == 404, "{user} has the device again");
                }
            }
        }
        Ok(())
    }

    /// Publishes one one-time prekey, which is always the same.
    pub(super) async fn publish(&self, user: &str) -> Result<()> {
        let key = |kind: &str| ByteString(format!("{kind} key of {user}").into()).to_text();
        let keys = json!({
            "time": now_ms()?,
            "identity_key": {"kind": "opaque", "key": key("identity")},
            "pools": [{"kind": "x25519", "one_time_prekeys": [{"key": key("one-time")}]}],
        });
        let url = self.url(user, "/devices/1/keys");
        self.http.json(Method::POST, &url, &[], &keys).await?.expect_success()
    }

    async fn count(&self, user: &str) -> Result<Reply> {
        self.http.request(Method::GET, &self.url(user, "/devices/1/keys")).await
    }

    async fn gets_prekey(&self, user: &str) -> Result<bool> {
        let headers = [("Idempotency-Key", &*format!("{:032x}", rand::random::<u128>()))];
        let url = self.url(user, "/bundles");
        let reply: Value =
            self.http.json(Method::POST, &url, &headers, &json!({})).await?.parse()?;
        Ok(reply["bundles"][0]["one_time_prekeys"][0]["status"] == "issued")
    }

    async fn remove(&self, user: &str) -> Result<()> {
        let url = self.url(user, &format!("/devices/1?time={}", now_ms()? + 1));
        self.http.request(Method::DELETE, &url).await?.expect_success()
    }

    pub(super) async fn erase(&self, user: &str) -> Result<()> {
        let url = self.url(user, &format!("?erasure_time={}", now_ms()?));
        self.http.request(Method::DELETE, &url).await?.expect_success()
    }

    /// The metrics of the first node.
    pub(super) async fn metrics(&self) -> Result<String> {
        let url = format!("{}/metrics", self.first_admin);
        Ok(self.http.request(Method::GET, &url).await?.text())
    }

    fn url(&self, user: &str, below: &str) -> String {
        let turn = self.requests.replace(self.requests.get() + 1);
        format!("{}/v1/users/{user}{below}", self.nodes[turn % self.nodes.len()])
    }
}

fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
