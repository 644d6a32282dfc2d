//! From a message to envelopes.
//!
//! A message is stored with one delivery for each user, which becomes one for each device when the user's list is fresh. A
//! delivery is encrypted when it is due, and is due again some time after it was sent, until its receipt comes.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::{AccessKey, DeviceId, Seq, UserId};
use oncekey_x3dh::envelope;
use rand_core::Rng as _;
use sha2::{Digest as _, Sha256};

use super::{
    sessions::SessionChoice,
    step::{DAY, PAYLOAD_MAX_BYTES, RECEIPT_WAITS, REPAIRS_MAX, Result, Step, WAIT_MAX},
};
use crate::{
    flows::{CheckedBundle, new_idempotency_key, os_random},
    keystore::{
        KeyStoreError,
        queues::{Delivery, Entry, NewMessage, OutboxId, PlannedFetch, Target},
    },
    messenger::items::{Envelope, UnsentRecipient},
    protocol::{
        Expiry, PairingProof, PeerDevice, PinnedDeviceList, Reason,
        packet::{
            Acks, Body, Content, MessageId, Packet, Payload, SyncMessage, Transmission, VERSION,
            encode,
        },
        retry_at,
    },
    trust::{Decision, Evidence, Gate, LookupFailure, Traffic},
};

/// A sender that comes back after this long sends a message no more, because its recipients will soon have forgotten
/// whether they have shown it.
const AGE_MAX: Duration = DAY.saturating_mul(60);

/// What the packets for one user say about this device's user.
pub(super) struct OwnHeader {
    list: Seq,
    access_key: Option<AccessKey>,
    pairing_proofs: BTreeMap<DeviceId, PairingProof>,
}

impl Step<'_> {
    /// Stores a message for `to` and this user's devices, unless it is stored. False if the id is that of another message.
    pub(in crate::messenger) fn store_message(
        &self,
        content: Content,
        to: &[UserId],
    ) -> Result<bool> {
        let arguments = encode(&(to, &content));
        let digest = Sha256::digest(&*arguments).into();
        if let Some(stored) = self.tx.digest(&content.id)? {
            return Ok(stored == digest);
        }
        let mut records = Vec::new();
        for user in to {
            let record = self.tx.trust(user)?;
            if record.is_blocked() {
                continue;
            }
            if record.is_excluded() {
                // The message would bring the access key, but cannot go if that user has excluded this one, too.
                self.notify(std::slice::from_ref(user))?;
            }
            records.push(self.decide(user, Decision::Write)?.record);
        }
        // A device that shows the copy must be able to write to its recipients anonymously.
        let contacts =
            self.take_updates(&records, PAYLOAD_MAX_BYTES.saturating_sub(arguments.len()))?;
        let sync = SyncMessage { recipients: to.to_vec(), contacts, snapshot: None };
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
        };
        self.tx.add_message(&new, self.now)?;
        Ok(true)
    }

    pub(super) fn store_sync_message(&self, sync: SyncMessage) -> Result<MessageId> {
        let payload = self.new_payload(None, sync);
        let to = std::slice::from_ref(self.me());
        let new = NewMessage { id: payload.id, payload: Some(&payload), digest: None, to };
        self.tx.add_message(&new, self.now)?;
        Ok(payload.id)
    }

    /// Stores a notice that the device list or the access key is new.
    pub(in crate::messenger) fn notify(&self, to: &[UserId]) -> Result<()> {
        self.tx.add_message(&NewMessage { id: new_id(), payload: None, digest: None, to }, self.now)
    }

    fn new_payload(&self, content: Option<Content>, sync: SyncMessage) -> Payload {
        Payload {
            id: new_id(),
            content,
            sync: Some(sync),
            sent_at: self.now,
            acks: Acks::default(),
        }
    }

    pub(in crate::messenger) fn unsent(&self, app_id: &str) -> Result<Vec<UnsentRecipient>> {
        let recipient = |(to, reason): (Target, _)| UnsentRecipient {
            user: to.user().clone(),
            device: to.device(),
            reason,
        };
        Ok(self
            .tx
            .unsent(app_id)?
            .into_iter()
            .filter(|(_, reason)| reason.is_reported())
            .map(recipient)
            .collect())
    }

    /// Puts into the outbox what is due for `user`, and postpones or gives up what cannot go. Returns the devices that need a
    /// new session; their deliveries stay due.
    pub(in crate::messenger) fn dispatch(&self, user: &UserId) -> Result<Vec<PeerDevice>> {
        let due = self.tx.due(user, self.now)?;
        if due.is_empty() {
            return Ok(Vec::new());
        }
        let gate = self.gate(user)?;
        let ready = self.ready_traffic(user)?;
        for delivery in due.iter().filter(|delivery| delivery.target.device().is_none()) {
            match check_delivery(&gate, ready, delivery) {
                Ok(()) => self.tx.fan_out(delivery, &self.other_devices(&gate))?,
                Err(reason) => self.defer(delivery, reason)?,
            }
        }
        let header = self.header_for(user)?;
        let mut without_session = Vec::new();
        for delivery in self.tx.due(user, self.now)? {
            let Target::Device(peer) = &delivery.target else { continue };
            let verdict = self
                .check_attempts(&delivery)
                .and_then(|()| check_delivery(&gate, ready, &delivery));
            if let Err(reason) = verdict {
                self.defer(&delivery, reason)?;
                continue;
            }
            let is_dealt_with = self.transmit(&delivery, peer, &header)?;
            if !is_dealt_with && !without_session.contains(&**peer) {
                without_session.push((**peer).clone());
            }
        }
        Ok(without_session)
    }

    /// What this device is in a state to send to `user`.
    fn ready_traffic(&self, user: &UserId) -> Result<&'static [Traffic]> {
        Ok(if user == self.me() || self.access_key_to_share()?.is_some() {
            &[Traffic::Control, Traffic::Payload]
        } else if self.awaits_contacts()? {
            &[]
        } else {
            // The notice of a removal must not wait for an access key that the removed device has rotated.
            &[Traffic::Control]
        })
    }

    fn check_attempts(&self, delivery: &Delivery) -> std::result::Result<(), Reason> {
        if delivery.repairs > REPAIRS_MAX {
            return Err(Reason::Undecryptable);
        }
        match self.expiry(delivery.created.plus(AGE_MAX)) {
            Expiry::Passed => return Err(Reason::NoReceipt),
            Expiry::Unconfirmed => return Err(Reason::Unavailable),
            Expiry::Pending => {}
        }
        // A clock that jumps uses up the attempts early.
        if unanswered(delivery) >= RECEIPT_WAITS.len() && self.has_waited_too_long(delivery) {
            return Err(Reason::NoReceipt);
        }
        Ok(())
    }

    fn has_waited_too_long(&self, delivery: &Delivery) -> bool {
        self.confirmed.has_reached(delivery.created.plus(WAIT_MAX))
    }

    /// Whether a message is due for a user with whom there is no session, and nothing says yet that it cannot go. Then all
    /// of the user's bundles will be needed.
    pub(in crate::messenger) fn is_first_contact(&self, gate: &Gate) -> Result<bool> {
        let user = gate.user();
        if user == self.me()
            || gate.failure().is_some()
            || gate.check_account().is_err()
            || gate.has_no_devices()
        {
            return Ok(false);
        }
        if self.tx.has_sessions(user)? || self.access_key_to_share()?.is_none() {
            return Ok(false);
        }
        let is_new = |delivery: &Delivery| {
            delivery.traffic == Traffic::Payload && delivery.target.device().is_none()
        };
        Ok(self.tx.due(user, self.now)?.iter().any(is_new))
    }

    /// Plans a fetch for these devices, or for all. It is stored, so that a crash wastes no one-time prekey.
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
        let earlier = self.tx.conversation(user)?.fetch;
        let earlier =
            earlier.filter(|earlier| earlier.devices.is_none() || earlier.devices == devices);
        let fetch = earlier
            .unwrap_or_else(|| PlannedFetch { idempotency_key: new_idempotency_key(), devices });
        self.tx
            .update_conversation(user, |conversation| conversation.fetch = Some(fetch.clone()))?;
        Ok(fetch)
    }

    /// Starts the sessions that are needed with the bundles of a fetch, and dispatches.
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
        self.defer_without_session(user, Reason::NoKeys)
    }

    /// Dispatches, and postpones for this reason what still has no session.
    pub(in crate::messenger) fn defer_without_session(
        &self,
        user: &UserId,
        reason: Reason,
    ) -> Result<()> {
        if reason == Reason::AccessKeyRefused {
            self.apply(user, Evidence::LookupFailed(LookupFailure::AccessKeyRefused, self.now))?;
        }
        self.dispatch(user)?;
        self.tx.due(user, self.now)?.iter().try_for_each(|delivery| self.defer(delivery, reason))
    }

    /// Puts the next transmission into the outbox, or gives the delivery up. False if it needs a new session.
    fn transmit(&self, delivery: &Delivery, peer: &PeerDevice, header: &OwnHeader) -> Result<bool> {
        let transmission = Transmission {
            id: delivery.id,
            number: delivery.transmissions + 1,
            sent_at: delivery.sent_at,
        };
        if delivery.traffic == Traffic::Control {
            let envelope = self.seal(peer, header, Body::Notice { transmission })?;
            self.tx.transmit(delivery, None, &envelope, self.now)?;
            return Ok(true);
        }
        let session = match self.choose_session(delivery, peer)? {
            SessionChoice::Existing(session) => *session,
            SessionChoice::New => return Ok(false),
            SessionChoice::MaybeTooLate => {
                self.defer(delivery, Reason::Unavailable)?;
                return Ok(true);
            }
            SessionChoice::TooLate => {
                let reason = if delivery.session.is_some() {
                    Reason::NoReceipt
                } else {
                    Reason::Undecryptable
                };
                self.defer(delivery, reason)?;
                return Ok(true);
            }
        };
        let Some(mut payload) = self.payload_for(delivery, &peer.user)? else {
            self.defer(delivery, Reason::Damaged)?;
            return Ok(true);
        };
        payload.acks = self.acks_for(&session, encode(&payload).len())?;
        let session_id = session.id;
        let ciphertext = self.encrypt(session, &encode(&payload))?;
        let envelope = self.seal(peer, header, Body::Message { transmission, ciphertext })?;
        self.tx.transmit(delivery, Some(session_id), &envelope, self.now)?;
        Ok(true)
    }

    /// What `user` gets, or none if the stored message is damaged.
    ///
    /// An attacker with write access to the file can change the user of a delivery, because that row is not authenticated.
    /// So this checks the user against the recipients in the sealed payload.
    fn payload_for(&self, delivery: &Delivery, user: &UserId) -> Result<Option<Payload>> {
        let mut payload = match self.tx.payload(delivery) {
            // An error would stop all other messages, too.
            Err(KeyStoreError::Damaged { .. }) => return Ok(None),
            payload => payload?,
        };
        if user == self.me() {
            return Ok(Some(payload));
        }
        let recipients = payload.sync.take().unwrap_or_default().recipients;
        Ok(recipients.contains(user).then_some(payload))
    }

    /// The user's access key, if the servers have it and this device knows who must not get it.
    pub(in crate::messenger) fn access_key_to_share(&self) -> Result<Option<AccessKey>> {
        let own = self.tx.own_state()?;
        let may_share = own.is_current && !self.awaits_contacts()?;
        Ok(own.access_key.filter(|_| may_share))
    }

    pub(super) fn header_for(&self, user: &UserId) -> Result<OwnHeader> {
        let list = self.tx.trust(self.me())?.list().map_or(Seq(0), PinnedDeviceList::seq);
        let mut header = OwnHeader { list, access_key: None, pairing_proofs: BTreeMap::new() };
        if user == self.me() {
            header.pairing_proofs = self.tx.own_state()?.pairing_proofs;
        } else if self.tx.trust(user)?.has_access() {
            header.access_key = self.access_key_to_share()?;
        }
        Ok(header)
    }

    pub(super) fn seal(&self, to: &PeerDevice, header: &OwnHeader, body: Body) -> Result<Vec<u8>> {
        let OwnHeader { list, access_key, .. } = *header;
        let pairing_proof = header.pairing_proofs.get(&to.device).cloned();
        let packet = encode(&Packet { version: VERSION, list, access_key, pairing_proof, body });
        // The key has passed the check of a device list, and all that is stored has been measured.
        envelope::seal(self.device.local(), &to.address(), &to.identity, &packet, &mut os_random())
            .map_err(|_| KeyStoreError::Damaged { record: "message" })
    }

    /// Postpones a delivery, or gives it up and reports that.
    fn defer(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        if !reason.is_final() && !self.has_waited_too_long(delivery) {
            let longest = reason.longest_pause(self.now.since(delivery.created));
            return self.tx.postpone(
                delivery,
                reason,
                retry_at(delivery.created, self.now, longest),
            );
        }
        let user = delivery.target.user();
        if let Some(id) = delivery.app_id.clone().filter(|_| reason.is_reported()) {
            let device = delivery.target.device();
            self.tx.add_to_inbox(&Entry::Undelivered { id, user: user.clone(), device, reason })?;
        }
        // A device that can decrypt nothing would be sent one snapshot after the other.
        if user == self.me() && delivery.repairs <= REPAIRS_MAX {
            let mut missed_by = self.other_devices(&self.tx.trust(user)?);
            missed_by
                .retain(|peer| delivery.target.device().is_none_or(|device| device == peer.device));
            missed_by.iter().try_for_each(|peer| self.mark_lagging(peer))?;
        }
        self.tx.fail(delivery, reason)
    }

    /// The envelopes whose recipients are trusted now. The others are deleted; their deliveries wait or are given up.
    pub(in crate::messenger) fn outbox(&self) -> Result<Vec<Envelope>> {
        let mut envelopes = Vec::new();
        let mut gates = BTreeMap::new();
        for queued in self.tx.outbox()? {
            let gate = self.cached_gate(&mut gates, &queued.to.user)?;
            if let Err(reason) = gate.check_device(&queued.to, queued.traffic) {
                if let Some(delivery) = self.tx.dequeue(queued.number)? {
                    self.defer(&delivery, reason)?;
                }
                continue;
            }
            envelopes.push(Envelope {
                to: queued.to.address(),
                bytes: queued.envelope,
                number: queued.number,
            });
        }
        Ok(envelopes)
    }

    /// Takes an envelope out of the outbox, and begins to wait for its receipt.
    pub(in crate::messenger) fn mark_sent(&self, number: OutboxId) -> Result<()> {
        let Some(delivery) = self.tx.dequeue(number)? else { return Ok(()) };
        let wait = RECEIPT_WAITS.get(unanswered(&delivery).saturating_sub(1)).unwrap_or(&DAY);
        self.tx.await_receipt(&delivery, self.now.plus(*wait))
    }
}

fn check_delivery(
    gate: &Gate,
    ready: &[Traffic],
    delivery: &Delivery,
) -> std::result::Result<(), Reason> {
    if !ready.contains(&delivery.traffic) && !gate.is_blocked() {
        return Err(Reason::AwaitingOwnDevice);
    }
    match &delivery.target {
        Target::User(_) => gate.check_user(delivery.traffic),
        Target::Device(peer) => gate.check_device(peer, delivery.traffic),
    }
}

/// The number of transmissions of which nothing was heard.
fn unanswered(delivery: &Delivery) -> usize {
    delivery.transmissions.saturating_sub(delivery.repairs) as usize
}

fn new_id() -> MessageId {
    let mut id = [0; 16];
    os_random().fill_bytes(&mut id);
    MessageId(id)
}
