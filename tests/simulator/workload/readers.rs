//! Counts and lookups of users whose keys keep changing, so that the history shows a stale reply.
//!
//! Each read is sent to one node, and nobody waits for it, so a node that hangs hides no other.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use oncekey_api::path;
use oncekey_client::internal::{Call, Device, Method};
use oncekey_harness::Recorded;
use oncekey_types::{CallerId, NodeId, UserId};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde::de::IgnoredAny;
use tokio::{task::JoinSet, time::sleep};

use super::{Clients, call, caller_of};
use crate::{keys::Publisher, network::Host, node::PUBLIC};

/// Time between two rounds of reads, and between two writes, of the user in focus.
const ROUND: Duration = Duration::from_millis(40);
/// Other users are read at one node in one of so many rounds.
const READ_EVERY: u32 = 10;
/// And they change in one of so many.
const WRITE_EVERY: u32 = 50;
const TIMEOUT: Duration = Duration::from_secs(2);

impl Clients {
    /// Rotates the signed prekey of `owner`, and reads it meanwhile, until the passing faults end.
    pub(super) async fn write_and_read(self, mut owner: Publisher) -> Result<()> {
        let device = owner.device.clone();
        tokio::try_join!(self.keep_rotating(&mut owner), self.keep_reading(&device)).map(drop)
    }

    async fn keep_rotating(&self, owner: &mut Publisher) -> Result<()> {
        let user = owner.device.user().clone();
        let mut rng = self.rng(&format!("rotate {user}"));
        while !self.is_ending() {
            sleep(ROUND).await;
            let writer = self.writer_in_focus(&user);
            if writer.is_none() && !rng.random_ratio(1, WRITE_EVERY) {
                continue;
            }

            let rotation = owner.rotate()?;
            if let Some(node) = writer
                && self
                    .at(node, &caller_of(owner)?, &user)?
                    .call::<IgnoredAny>(&rotation)
                    .await
                    .is_ok()
            {
                self.shared.focus.lock().iter_mut().for_each(|focus| focus.is_written = true);
            } else {
                self.write(owner, &mut rng, &rotation).await?;
            }
        }
        Ok(())
    }

    async fn keep_reading(&self, device: &Device) -> Result<()> {
        let user = device.user();
        let caller = CallerId::new(user.as_str())?;
        let mut rng = self.rng(&format!("read {user}"));
        let mut reading = JoinSet::new();

        while !self.is_ending() {
            sleep(ROUND).await;
            for node in self.nodes_to_read(user, &mut rng) {
                let public = self.at(node, &caller, user)?;
                let read = self.count_or_lookup(device, &mut rng);
                reading.spawn(async move { drop(public.call::<IgnoredAny>(&read).await) });
            }
            while reading.try_join_next().is_some() {}
        }
        reading.join_all().await;
        Ok(())
    }

    fn nodes_to_read(&self, user: &UserId, rng: &mut StdRng) -> Vec<NodeId> {
        let members = self.shared.members.lock().clone();
        if self.writer_in_focus(user).is_some() {
            return members;
        }
        Vec::from_iter(members.choose(rng).copied().filter(|_| rng.random_ratio(1, READ_EVERY)))
    }

    fn count_or_lookup(&self, device: &Device, rng: &mut StdRng) -> Call {
        let get = |path| call(Method::Get, path, Bytes::new());
        if rng.random() {
            return get(path::user(device.user()));
        }
        self.signed(get(path::keys(device.user(), device.address().device())), device)
    }

    /// Returns `None` unless `user` is in focus.
    fn writer_in_focus(&self, user: &UserId) -> Option<NodeId> {
        let focus = self.shared.focus.lock();
        focus.as_ref().filter(|focus| focus.user == *user).map(|focus| focus.writer)
    }

    /// Sends each call of `caller`, who has a token of `user`, only to `node`.
    fn at(&self, node: NodeId, caller: &CallerId, user: &UserId) -> Result<Recorded> {
        let endpoint = format!("{}:{PUBLIC}", Host::Node(node));
        let public = self.only(endpoint, TIMEOUT, &CallerId::new(user.as_str())?)?;
        Ok(Recorded::new(public, self.recorder.clone(), caller.clone()))
    }
}
