//! Stores the application's messages, and moves due deliveries to the outbox.
//!
//! A *delivery* tracks one message on its way to one recipient. At first, a message has one
//! delivery for each recipient user. Once that user's device list is fresh, the delivery *fans out*
//! into one delivery for each device. If a later list adds devices, `keystore::new_devices` adds
//! deliveries for them.
//!
//! A delivery enters the outbox when it is due and the *gate*, which reads the recipient's trust
//! record, allows it. Until its receipt arrives, it becomes due again from time to time. If a
//! device answers nothing, only one of its messages is retransmitted, as a *probe*, and the others
//! are suspended (see `deliveries`).
//!
//! Our own user's other devices get a copy of each message. The copy carries our *statements* about
//! the recipients, if these have changed: what this device knows of their keys, and what the user
//! has decided about them.

use std::time::Duration;

use oncekey_trust::{
    Decision, Gate, Traffic, TrustRecord,
    protocol::{PeerDevice, Reason, encoding::encode},
};
use oncekey_types::UserId;
use sha2::{Digest as _, Sha256};

use super::{
    sessions::SessionChoice,
    step::{PAYLOAD_MAX_BYTES, Result, Step},
};
use crate::{
    flows::{CheckedBundle, new_idempotency_key},
    keystore::queues::{Delivery, NewMessage, PlannedFetch, Target},
    protocol::packet::{Content, SyncMessage},
};

impl Step<'_> {
    /// Stores a message for the users `to` and for our own other devices, unless it is already
    /// stored. Returns false if the id belongs to a different message.
    pub(in crate::messenger) fn store_message(
        &self,
        content: Content,
        to: &[UserId],
        lifetime: Option<Duration>,
    ) -> Result<bool> {
        let arguments = encode(&(to, &content));
        let digest = Sha256::digest(&*arguments).into();
        if let Some(stored) = self.tx.digest(&content.id)? {
            return Ok(stored == digest);
        }

        // Writing to a user makes that user a contact.
        let mut records = Vec::new();
        for user in to {
            if self.tx.trust(user)?.is_blocked() {
                continue;
            }
            let outcome = self.decide(user, Decision::Write)?;
            records.extend(Some(outcome.record).filter(TrustRecord::is_unsynced));
        }
        if lifetime.is_some() {
            // The copy for our other devices expires with the message, but our statements about the
            // recipients must arrive in any case. So send them in a separate message.
            self.send_statements()?;
            records.clear();
        }

        // Attach the statements to the copy. They include the recipients' access keys, so our other
        // devices can continue the conversation without identifying themselves to the servers.
        let contacts =
            self.take_statements(&records, PAYLOAD_MAX_BYTES.saturating_sub(arguments.len()))?;
        let sync = SyncMessage { recipients: to.to_vec(), contacts, ..SyncMessage::default() };
        let payload = self.new_payload(Some(content), sync);

        let mut users = to.to_vec();
        if !users.contains(self.me()) {
            users.push(self.me().clone());
        }
        let new = NewMessage {
            id: payload.id,
            payload: Some(&payload),
            digest: Some(digest),
            to: &users,
            lifetime,
        };
        self.tx.add_message(&new, self.now)?;
        Ok(true)
    }

    /// Moves the due deliveries for `user` to the outbox, and postpones or gives up those that
    /// cannot be sent. Returns the devices that need a new session; their deliveries stay due.
    pub(in crate::messenger) fn dispatch(&self, user: &UserId) -> Result<Vec<PeerDevice>> {
        let gate = self.gate(user)?;
        self.fan_out(&gate)?;

        let mut without_session = Vec::new();
        for delivery in self.tx.due(user, self.now)? {
            let delivery = delivery?;
            let Some(peer) = delivery.target.peer() else { continue };

            if let Some(reason) = self.why_unsendable(&gate, &delivery)? {
                self.postpone_or_give_up(&delivery, reason)?;
                continue;
            }
            let is_suspended = self.suspend_if_silent(&delivery)?;
            if is_suspended {
                continue;
            }

            match self.choose_session(&delivery, peer)? {
                SessionChoice::Existing(_) | SessionChoice::NotNeeded => {
                    self.record_probe(&delivery, peer)?;
                    self.tx.enqueue(&delivery)?;
                }
                SessionChoice::Forbidden(reason) => self.postpone_or_give_up(&delivery, reason)?,
                SessionChoice::New if without_session.contains(peer) => {}
                SessionChoice::New => without_session.push(peer.clone()),
            }
        }
        Ok(without_session)
    }

    /// Replaces each due delivery to the gate's user by one delivery to each of that user's
    /// devices.
    fn fan_out(&self, gate: &Gate) -> Result<()> {
        for delivery in self.tx.due(gate.user(), self.now)? {
            let delivery = delivery?;
            if delivery.target.device().is_some() {
                continue;
            }
            match self.why_unsendable(gate, &delivery)? {
                None => self.tx.fan_out(&delivery, &self.other_devices(gate))?,
                Some(reason) => self.postpone_or_give_up(&delivery, reason)?,
            }
        }
        Ok(())
    }

    /// Returns the reason if a delivery cannot be sent now.
    pub(super) fn why_unsendable(
        &self,
        gate: &Gate,
        delivery: &Delivery,
    ) -> Result<Option<Reason>> {
        // The key store notes a final reason when it finds that the recipient's account has ended.
        let ended = delivery.reason.filter(|reason| reason.is_final());
        if let Some(reason) = ended.or(self.exceeded_limit(delivery)) {
            return Ok(Some(reason));
        }

        // Our own user's new key needs no such care, because only a pairing puts it into use.
        let is_for_former_key = delivery.predates_account_key && gate.user() != self.me();
        if is_for_former_key
            && delivery.traffic == Traffic::Payload
            && !self.policy.carry_over_messages
        {
            return Ok(Some(Reason::AccountChanged));
        }

        // A newly paired device writes to no other user until it has been sent the contacts,
        // because the user may have verified this recipient's key on another device.
        if gate.user() != self.me() && !gate.is_blocked() && self.awaits_initial_sync()? {
            return Ok(Some(Reason::AwaitingOwnDevice));
        }

        let verdict = match &delivery.target {
            Target::User(_) => gate.check_user(delivery.traffic),
            Target::Device(peer) => gate.check_device(peer, delivery.traffic),
        };
        // Check the gate before the timeout. A reason such as a removed device explains why no
        // receipt has come, and tells the application more than `Expired`.
        if let Err(reason) = verdict {
            return Ok(Some(reason));
        }
        Ok(self.has_timed_out(delivery)?.then_some(Reason::Expired))
    }

    /// Whether a message is due for a user with whom there is no session, and no obstacle to
    /// sending it is known. In that case the bundles of all of the user's devices will be needed.
    pub(in crate::messenger) fn is_first_contact(&self, gate: &Gate) -> Result<bool> {
        let user = gate.user();
        if user == self.me()
            || gate.failure().is_some()
            || gate.check_account().is_err()
            || gate.has_no_devices()
        {
            return Ok(false);
        }
        if self.tx.has_sessions(user)? || self.awaits_initial_sync()? {
            return Ok(false);
        }

        for delivery in self.tx.due(user, self.now)? {
            let Delivery { traffic, target, .. } = delivery?;
            if traffic == Traffic::Payload && target.device().is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Plans a fetch of the bundles of `peers`, or of all devices of `user`. The plan is stored
    /// with its idempotency key, so that a retry after a crash gets the same one-time prekeys and
    /// wastes none.
    pub(in crate::messenger) fn plan_fetch(
        &self,
        user: &UserId,
        peers: Option<&[PeerDevice]>,
    ) -> Result<PlannedFetch> {
        let devices = peers.map(|peers| {
            let mut devices = Vec::from_iter(peers.iter().map(|peer| peer.device));
            devices.sort_unstable();
            devices
        });

        // Repeat an unfinished fetch if it asks for the same devices, or for all.
        let earlier = self.tx.conversation(user)?.fetch;
        let earlier =
            earlier.filter(|earlier| earlier.devices.is_none() || earlier.devices == devices);
        let fetch = earlier
            .unwrap_or_else(|| PlannedFetch { idempotency_key: new_idempotency_key(), devices });

        self.tx
            .update_conversation(user, |conversation| conversation.fetch = Some(fetch.clone()))?;
        Ok(fetch)
    }

    /// Completes the planned fetch: starts the missing sessions with its bundles, and moves the
    /// waiting deliveries to the outbox. Deliveries to devices without a usable bundle are
    /// postponed or given up.
    pub(in crate::messenger) fn use_bundles(
        &self,
        user: &UserId,
        bundles: Vec<CheckedBundle>,
    ) -> Result<()> {
        self.tx.update_conversation(user, |conversation| conversation.fetch = None)?;

        let without_session = self.dispatch(user)?;
        for bundle in bundles {
            let device = bundle.bundle().owner.device();
            let peer =
                PeerDevice { user: user.clone(), device, identity: bundle.bundle().identity };
            if without_session.contains(&peer) {
                self.start_session(&peer, bundle)?;
            }
        }

        self.dispatch_or_postpone(user, Reason::NoKeys)
    }

    /// Dispatches the due deliveries. Those that still have no session are postponed or given up
    /// with this `reason`.
    pub(in crate::messenger) fn dispatch_or_postpone(
        &self,
        user: &UserId,
        reason: Reason,
    ) -> Result<()> {
        self.dispatch(user)?;
        for delivery in self.tx.due(user, self.now)? {
            self.postpone_or_give_up(&delivery?, reason)?;
        }
        Ok(())
    }
}
