//! The three endpoints as one device sees them. They note its requests, pass them on, and change
//! the responses.

use std::{
    collections::BTreeSet,
    io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use hyper::{
    Method, StatusCode,
    header::{AUTHORIZATION, CONTENT_LENGTH, DATE, HeaderValue},
};
use oncekey_api::{
    Code, Problem, header,
    keys::{PreKey, PublishKeys},
    path,
};
use oncekey_client::http::{self, HttpTransport, Token};
use oncekey_testnet::{BUFFER_BYTES, Verdict, dial, serve_in_memory};
use oncekey_types::key::DeviceList;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::DuplexStream;

use super::{
    cluster::{ENDPOINTS, Servers},
    conditions::{Conditions, Lie, LieKind, Loss, Outage},
    network::{Body, Request, Response, open, read_body, send, whole},
};
use crate::clock::SECOND;

#[derive(Clone)]
pub(crate) struct Link {
    servers: Arc<Servers>,
    user: &'static str,
    conditions: Arc<Mutex<Conditions>>,
    traffic: Arc<Mutex<Traffic>>,
    /// What [`LieKind::FalseOwnAccount`] shows in place of the list on the attacker's node.
    pub(crate) false_own_list: Arc<Mutex<Option<DeviceList>>>,
}

/// What has passed over a link.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) requests: usize,
    /// The target and the body of each request that identifies its sender.
    pub(crate) identified: BTreeSet<String>,
    /// The users whose access key the servers have refused.
    pub(crate) refused_keys: BTreeSet<String>,
    /// The lie, if the device was told it.
    pub(crate) lie: Option<Lie>,
}

impl Link {
    pub(crate) fn new(servers: &Arc<Servers>, user: &'static str) -> Self {
        Self {
            servers: Arc::clone(servers),
            user,
            conditions: Arc::default(),
            traffic: Arc::default(),
            false_own_list: Arc::default(),
        }
    }

    pub(crate) fn transport(&self) -> HttpTransport {
        let endpoints = ENDPOINTS.map(|node| format!("http://{node}").parse().unwrap());
        let token: Token =
            self.servers.issuer.token(self.user, "oncekey:reset-account-key").parse().unwrap();
        let mut config = http::HttpConfig::new(endpoints.into(), self.user.parse().unwrap())
            .unwrap()
            .with_tokens(Arc::new(token))
            .with_operator_key(*self.servers.operator.public());
        // Conditions last for a whole call, so more retries would only cost time.
        config.deadline = SECOND;
        let link = self.clone();
        HttpTransport::with_dial(config, dial(move |address| link.clone().connect(address)))
    }

    pub(crate) fn set(&self, conditions: Conditions) {
        *self.conditions.lock() = conditions;
        // The requests of a refill since the last call do not count for the next one.
        self.traffic.lock().requests = 0;
    }

    pub(crate) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock())
    }

    /// Notes a request, and returns how many there have been.
    fn note(&self, request: &Request) -> usize {
        let mut traffic = self.traffic.lock();
        traffic.requests += usize::from(request.uri() != path::HEALTHZ);
        let identifying = [AUTHORIZATION.as_str(), header::CALLER, header::SIGNATURE_INPUT];
        if identifying.into_iter().any(|name| request.headers().contains_key(name)) {
            let body = String::from_utf8_lossy(request.body());
            traffic.identified.insert(format!("{} {body}", request.uri()));
        }
        traffic.requests
    }

    async fn answer(self, node: usize, request: Request) -> Option<hyper::Response<Body>> {
        let conditions = *self.conditions.lock();
        let number = self.note(&request);
        let is_lost = matches!(conditions.loss, Some(Loss::RequestsAfter(last)) if number > last);
        let is_upload = publish_in(&request).is_some_and(|publish| publish.signed_prekey.is_none());
        if is_upload && conditions.loss == Some(Loss::Uploads) {
            return None;
        }
        if is_lost || !conditions.reaches(node) {
            return None;
        }
        if conditions.outage == Some(Outage::Silence) {
            return std::future::pending().await;
        }
        let honest = self.servers.honest.lock().public;
        if request.uri().path() == path::EVENTS {
            return Some(open(&self.servers.network, honest, request).await.map(Body::Right));
        }
        let has_access_key = request.headers().contains_key(header::ACCESS_KEY);
        let about = user_in(&request).map(str::to_owned);
        let is_cut_off = matches!(conditions.outage, Some(Outage::CutOffWith(_)));
        let mut response = match conditions.lie.filter(|lie| self.is_told(*lie, &request)) {
            Some(lie) => self.tell(lie, request).await,
            None if is_cut_off => self.without_quorum(request).await,
            None => self.truth(request).await,
        };
        if has_access_key && response.status() == Code::AccessKeyInvalid.status() {
            self.traffic.lock().refused_keys.extend(about);
        }
        if matches!(conditions.loss, Some(Loss::ResponsesAfter(last)) if number > last) {
            return None;
        }
        let date = conditions.date.apply(self.servers.clock.now());
        let now = UNIX_EPOCH + Duration::from_millis(date.0);
        response.headers_mut().insert(DATE, httpdate::fmt_http_date(now).parse().unwrap());
        response.headers_mut().remove(CONTENT_LENGTH);
        Some(response.map(whole))
    }

    async fn connect(self, address: String) -> io::Result<DuplexStream> {
        let node = ENDPOINTS.iter().position(|endpoint| *endpoint == address).unwrap();
        if !self.conditions.lock().reaches(node) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let link = self.clone();
        let server = serve_in_memory(move |request| {
            let link = link.clone();
            async move {
                let response = link.answer(node, read_body(request).await?).await;
                response.ok_or(io::Error::from(io::ErrorKind::ConnectionReset))
            }
        });

        let (device, pipes) = oncekey_testnet::Link::to(server, BUFFER_BYTES);
        for pipe in [pipes.outbound, pipes.inbound] {
            let conditions = Arc::clone(&self.conditions);
            tokio::spawn(pipe.carry(1000, async move |packet| {
                if conditions.lock().is_slow {
                    tokio::time::sleep(SECOND * u32::try_from(packet.len()).unwrap() / 4000).await;
                }
                Verdict::Deliver
            }));
        }
        Ok(device)
    }

    async fn truth(&self, request: Request) -> Response {
        let honest = self.servers.honest.lock().public;
        let response = send(&self.servers.network, honest, request.clone()).await;
        if response.status().is_success() {
            let mut recordings = self.servers.recordings.lock();
            let target = request.uri().to_string();
            if let Some(prekey) = last_prekey_of_registration(&request) {
                recordings.pooled_prekeys.insert(target.clone(), json!(prekey));
            }
            recordings.responses.entry(target).or_insert_with(|| response.body().clone());
        }
        response
    }

    /// Answers as a replica does: it takes no writes and hands out no one-time prekeys.
    async fn without_quorum(&self, request: Request) -> Response {
        if !is_read(&request) && !is_fetch(&request) && request.uri() != path::HEALTHZ {
            return refusal(Code::NoQuorum);
        }
        let mut response = self.truth(request).await;
        if !response.status().is_success() {
            return refusal(Code::NoQuorum);
        }
        response.headers_mut().remove(header::INDEX);
        edit(response, |body| {
            body["as_of"] = json!(self.servers.clock.now());
            body["tlog"] = Value::Null;
            for prekey in
                elements(body, "bundles").flat_map(|bundle| elements(bundle, "one_time_prekeys"))
            {
                prekey["status"] = json!("unavailable");
                prekey["prekey"] = Value::Null;
            }
        })
    }

    fn is_told(&self, lie: Lie, request: &Request) -> bool {
        let fits = match lie.kind {
            LieKind::FalseKeys => self.user != lie.about,
            LieKind::FalseOwnAccount => self.user == lie.about,
            LieKind::RefusedAccessKey => request.headers().contains_key(header::ACCESS_KEY),
            LieKind::SpoiledProof | LieKind::OldDeviceList => is_read(request),
            LieKind::OldBundles | LieKind::PooledPrekey => is_fetch(request),
        };
        fits && user_in(request) == Some(lie.about)
    }

    async fn tell(&self, lie: Lie, request: Request) -> Response {
        self.traffic.lock().lie = Some(lie);
        match lie.kind {
            LieKind::FalseKeys => self.ask_hostile_node(request).await,
            LieKind::FalseOwnAccount => edit(self.ask_hostile_node(request).await, |body| {
                if let Some(list) = &*self.false_own_list.lock()
                    && body.get("devices").is_some()
                {
                    body["device_list"] = json!(list);
                }
            }),
            LieKind::RefusedAccessKey => refusal(Code::AccessKeyInvalid),
            LieKind::SpoiledProof => edit(self.truth(request).await, |body| {
                if let Some(count) = body["tlog"]["count"].as_u64() {
                    body["tlog"]["count"] = json!(count + 1);
                }
            }),
            LieKind::OldDeviceList | LieKind::OldBundles => {
                let target = request.uri().to_string();
                edit(self.truth(request).await, |body| {
                    *body =
                        serde_json::from_slice(&self.servers.recordings.lock().responses[&target])
                            .unwrap();
                })
            }
            LieKind::PooledPrekey => edit(self.truth(request).await, |body| {
                let recordings = self.servers.recordings.lock();
                for bundle in elements(body, "bundles") {
                    let keys =
                        format!("{}/{}/devices/{}/keys", path::USERS, lie.about, bundle["device"]);
                    if let Some(pooled) = recordings.pooled_prekeys.get(&keys) {
                        bundle["one_time_prekeys"][0] =
                            json!({"kind": "x25519", "status": "issued", "prekey": pooled});
                    }
                }
            }),
        }
    }

    async fn ask_hostile_node(&self, mut request: Request) -> Response {
        request.headers_mut().remove(header::ACCESS_KEY);
        request.headers_mut().remove(AUTHORIZATION);
        request.headers_mut().insert(header::CALLER, HeaderValue::from_static(self.user));
        let mut response = send(&self.servers.network, self.servers.hostile.public, request).await;
        // After a restore of the honest node, the epoch would give the lie away.
        response.headers_mut().remove(header::EPOCH);
        response
    }
}

fn user_in(request: &Request) -> Option<&str> {
    request.uri().path().split('/').nth(3)
}

/// Whether it asks for the devices of a user.
fn is_read(request: &Request) -> bool {
    request.method() == Method::GET && request.uri().path().matches('/').count() == 3
}

fn is_fetch(request: &Request) -> bool {
    request.uri().path().ends_with("/bundles")
}

/// The body of the request, if it is a publish.
fn publish_in(request: &Request) -> Option<PublishKeys> {
    serde_json::from_slice(request.body()).ok().filter(|_| request.uri().path().ends_with("/keys"))
}

/// The last one-time prekey that the request has, if it registers a device.
fn last_prekey_of_registration(request: &Request) -> Option<PreKey> {
    let registration =
        publish_in(request).filter(|publish| publish.authentication_key.is_some())?;
    registration.pools.into_iter().find_map(|mut pool| pool.one_time_prekeys.pop())
}

fn refusal(code: Code) -> Response {
    let problem = serde_json::to_vec(&Problem::new(code, "the test refuses it")).unwrap();
    let mut response = Response::new(problem.into());
    *response.status_mut() = StatusCode::from_u16(code.status()).unwrap();
    response
}

/// Changes the JSON of a successful response.
fn edit(mut response: Response, change: impl FnOnce(&mut Value)) -> Response {
    if response.status().is_success()
        && let Ok(mut body) = serde_json::from_slice(response.body())
    {
        change(&mut body);
        *response.body_mut() = body.to_string().into();
    }
    response
}

fn elements<'a>(
    object: &'a mut Value,
    field: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}
