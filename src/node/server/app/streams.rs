//! The open event streams. A device has at most one: a new stream replaces the old one. All
//! addresses share one limit.
//!
//! Anyone who has seen a device's signed request could replay it to end the device's stream. So a
//! replay replaces a stream only if that stream was opened by the same request from the same
//! address. We allow that case because an honest device that connects twice within a second sends
//! identical requests.

use std::{collections::BTreeMap, sync::Arc};

use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_raft::metrics::Counter;
use oncekey_types::{AnyDeviceId, UserId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    auth::{Screened, signature::SignatureId},
    limits::{
        addresses::ClientAddress,
        connections::IpPrefix,
        fair_limit::{FairLimit, Granted, Share},
    },
};

/// How long a device polls before it asks a node without room for a stream again.
const RETRY_AFTER_S: u64 = 60;

pub(crate) struct Streams {
    /// The streams that were refused for lack of room.
    pub(crate) refused: Counter,
    permits: Arc<FairLimit>,
    open: Mutex<BTreeMap<(UserId, AnyDeviceId), Open>>,
}

struct Open {
    replaced: Arc<Notify>,
    /// The request that opened the stream.
    opener: Opener,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Opener {
    address: IpPrefix,
    signature: Option<SignatureId>,
}

/// Allows one stream to stay open, until it is dropped.
pub(crate) struct StreamPermit {
    /// The device that the stream belongs to.
    device: (UserId, AnyDeviceId),
    /// Notified when the device opens another stream.
    pub(crate) replaced: Arc<Notify>,
    streams: Arc<Streams>,
    _share: Share,
}

/// The result of [`Streams::open`].
pub(crate) struct OpenedStream {
    pub(crate) permit: StreamPermit,
    /// Whether the stream of another device was closed to make room.
    pub(crate) closed_another: bool,
}

impl Streams {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            refused: Counter::default(),
            permits: FairLimit::new(max),
            open: Mutex::default(),
        })
    }

    /// Registers a stream for `device`, which replaces its previous one. Fails if all permits are
    /// taken and no other address holds more of them than this one would.
    pub(crate) fn open(
        self: &Arc<Self>,
        client: &ClientAddress,
        screened: Option<Screened>,
        device: (UserId, AnyDeviceId),
    ) -> Result<OpenedStream, Problem> {
        let signature = screened.map(|screened| screened.signature);
        let opener = Opener { address: client.prefix, signature };
        if screened.is_some_and(|screened| screened.is_replay)
            && self.open.lock().get(&device).is_some_and(|open| open.opener != opener)
        {
            let detail = "the request is a replay, and the device has a stream; sign it again";
            return Err(Problem::new(Code::TooManyRequests, detail));
        }

        // The status is 429 and not 503, because the node serves this device's other requests.
        let Some(Granted { share, closed_others }) = self.permits.take(client, 1) else {
            self.refused.increment();
            let detail = "the node has no room for another event stream; poll meanwhile";
            let extensions =
                Extensions { retry_after_s: Some(RETRY_AFTER_S), ..Default::default() };
            return Err(Problem::with(Code::TooManyRequests, detail, extensions));
        };

        let replaced = Arc::new(Notify::new());
        let open = Open { replaced: Arc::clone(&replaced), opener };
        let previous = self.open.lock().insert(device.clone(), open);
        if let Some(previous) = previous {
            previous.replaced.notify_one();
        }

        let permit = StreamPermit { device, replaced, streams: Arc::clone(self), _share: share };
        Ok(OpenedStream { permit, closed_another: closed_others })
    }

    pub(crate) fn len(&self) -> usize {
        self.open.lock().len()
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        // If a newer stream has replaced this one, the entry is no longer ours to remove.
        let mut open = self.streams.open.lock();
        let is_ours = |newest: &Open| Arc::ptr_eq(&newest.replaced, &self.replaced);
        if open.get(&self.device).is_some_and(is_ours) {
            open.remove(&self.device);
        }
    }
}
