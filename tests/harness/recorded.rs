//! A transport whose calls are recorded: before each is sent, and after it has ended.
//!
//! Only fetches, publishes, removals, counts and lookups of one user are recorded.

use oncekey_api::{
    bundle::{Bundle as WireBundle, BundledPreKey, Fetch, Fetched, OneTimePreKeyStatus},
    keys::{KeyCounts, PoolCount, PublishKeys, Published},
    user::User,
};
use oncekey_client::{
    handshake::error::CallError,
    http::HttpTransport,
    internal::{
        Attempt, AttemptVerdict, Backend, Call as WireCall, Decoder, Method, Response,
        ResponseRoute, Sending, Subscribing, Transport,
    },
};
use oncekey_types::{CallerId, TimestampMs, UserId};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde_json::from_slice;

use crate::history::{
    Recorder,
    record::{Bundle, Call, Counts, Issue, Opk, Outcome, Place, Publish, Spk, Upload},
};

/// Carries calls over HTTP, and records them.
#[derive(Clone, Debug)]
pub struct Recorded {
    inner: HttpTransport,
    recorder: Recorder,
    client: CallerId,
}

impl Recorded {
    /// Records what `client` sends through `inner`.
    pub fn new(inner: HttpTransport, recorder: Recorder, client: CallerId) -> Self {
        Self { inner, recorder, client }
    }

    /// Carries one call, and parses its reply.
    pub async fn call<R: DeserializeOwned + Send>(
        &self,
        call: &WireCall,
    ) -> Result<Response<R>, CallError> {
        <dyn Transport>::call(self, call).await
    }

    /// The transport, for calls that a history cannot explain.
    pub fn unrecorded(self) -> HttpTransport {
        self.inner
    }
}

impl Transport for Recorded {
    fn send<'a>(&'a self, call: &'a WireCall, decode: Decoder<'a>) -> Sending<'a> {
        let Some(asked) = asked(call) else { return self.inner.send(call, decode) };
        Box::pin(async move {
            let number = self.recorder.invoke(self.client.as_str(), asked.clone());
            let result = self.inner.send(call, decode).await;
            let (attempts, outcome) = match &result {
                Ok(answer) => (&answer.attempts, answered(&asked, &answer.reply, &answer.route)),
                Err(error) => (error.attempts(), Some(failed(error))),
            };
            let node = attempts.iter().last().map(|last| last.endpoint.clone());
            let sent = u32::try_from(attempts.len()).unwrap_or(u32::MAX);
            let malformed = || Outcome::Unknown { why: "the reply is malformed".to_owned() };
            self.recorder.complete(number, node, sent, outcome.unwrap_or_else(malformed));
            result
        })
    }

    fn subscribe<'a>(&'a self, call: &'a WireCall) -> Subscribing<'a> {
        self.inner.subscribe(call)
    }

    fn backend(&self) -> Backend<'_> {
        // A call that is dropped in an outage would have no outcome in the history.
        Backend::EpochsOnly(&self.inner)
    }
}

/// What a call asks for; none for a call that is not recorded.
fn asked(call: &WireCall) -> Option<Call> {
    let (path, query) = call.path.split_once('?').unwrap_or((&call.path, ""));
    let segments: Vec<_> = path.strip_prefix("/v1/users/")?.split('/').collect();
    let (user, rest) = segments.split_first()?;
    let user = UserId::new(percent_decode_str(user).decode_utf8().ok()?).ok()?;
    let body = &call.body;
    if let (Method::Post, ["bundles"]) = (call.method, rest) {
        let Fetch { devices, kinds, require_opk, .. } = from_slice(body).ok()?;
        let devices = devices.map(|all| all.iter().filter_map(|device| device.number()).collect());
        let request = call.idempotency_key.clone()?;
        return Some(Call::Fetch { user, request, devices, kinds, require_opk });
    }
    if let (Method::Get, []) = (call.method, rest) {
        return Some(Call::Lookup { user });
    }
    let ["devices", device, part @ ..] = rest else { return None };
    let device = device.parse().ok()?;
    match (call.method, part) {
        (Method::Post, ["keys"]) => {
            let body: PublishKeys = from_slice(body).ok()?;
            Some(Call::Publish(Publish {
                user,
                device,
                time: body.time,
                identity: body.identity_key.as_ref()?.into(),
                spk: body.signed_prekey.as_ref().map(Spk::from),
                pools: body.pools.iter().map(Upload::from).collect(),
            }))
        }
        (Method::Delete, []) => {
            let time = TimestampMs(query.strip_prefix("time=")?.parse().ok()?);
            Some(Call::Remove { user, device, time })
        }
        (Method::Get, ["keys"]) => Some(Call::Count { user, device }),
        _ => None,
    }
}

/// What the reply to `call` says; none when it cannot be read.
fn answered(call: &Call, reply: &[u8], route: &ResponseRoute) -> Option<Outcome> {
    let at = Place { shard: route.shard, index: route.index, leader: route.leader.clone() };
    Some(match call {
        Call::Fetch { .. } => {
            let fetched = from_slice::<Fetched>(reply).ok()?;
            let pools = fetched.bundles.iter();
            let pools = pools
                .flat_map(|device| device.one_time_prekeys.iter().map(|key| bundle(device, key)));
            let bundles = pools.collect::<Option<_>>()?;
            match fetched.as_of {
                Some(_) => Outcome::Unavailable { bundles },
                None => Outcome::Fetched { at, bundles },
            }
        }
        Call::Publish(_) => {
            let Published { added, pools, .. } = from_slice(reply).ok()?;
            Outcome::Published { at, added, counts: counts(&pools) }
        }
        Call::Remove { .. } => Outcome::Removed { at },
        Call::Lookup { .. } => {
            let User { devices, as_of, .. } = from_slice(reply).ok()?;
            let devices = devices.iter().map(|one| (one.device, (&one.identity_key).into()));
            match as_of {
                Some(_) => Outcome::Refused { why: "the reply may be stale".to_owned() },
                None => Outcome::LookedUp { at, devices: devices.collect() },
            }
        }
        Call::Count { .. } => {
            let KeyCounts { identity_key, signed_prekey_id, last_write, pools, .. } =
                from_slice(reply).ok()?;
            Outcome::Counted {
                at,
                identity: (&identity_key).into(),
                spk: signed_prekey_id?,
                last_write,
                counts: counts(&pools),
                ids: pools.into_iter().filter_map(|pool| Some((pool.kind, pool.ids?))).collect(),
            }
        }
    })
}

/// None when key and status contradict each other.
fn bundle(bundle: &WireBundle, one_time: &BundledPreKey) -> Option<Bundle> {
    let BundledPreKey { kind, status, .. } = *one_time;
    let prekey = one_time.prekey.as_ref().map(Opk::from);
    let opk = match (prekey, status) {
        // A key was handed out, whatever the status says.
        (Some(opk), _) => Issue::Issued(opk),
        (None, OneTimePreKeyStatus::Exhausted) => Issue::Exhausted,
        (None, OneTimePreKeyStatus::Withheld) => Issue::Withheld,
        (None, OneTimePreKeyStatus::Unavailable) => Issue::Unavailable,
        (None, OneTimePreKeyStatus::Issued) => return None,
    };
    Some(Bundle {
        device: bundle.device,
        installation: bundle.installation,
        identity: (&bundle.identity_key).into(),
        spk: bundle.signed_prekey.as_ref()?.into(),
        kind,
        opk,
    })
}

fn counts(pools: &[PoolCount]) -> Counts {
    pools.iter().filter(|pool| pool.count > 0).map(|pool| (pool.kind, pool.count)).collect()
}

fn failed(error: &CallError) -> Outcome {
    let why = error.to_string();
    // An attempt without an answer may still arrive, even if a later one was refused.
    let may_arrive = |attempt: &Attempt| {
        attempt.failure.as_ref().is_some_and(|failure| failure.verdict() == AttemptVerdict::Unknown)
    };
    match error {
        CallError::Refused { attempts, .. } if !attempts.iter().any(may_arrive) => {
            Outcome::Refused { why }
        }
        CallError::Unavailable { .. } => Outcome::Refused { why },
        _ => Outcome::Unknown { why },
    }
}
