//! From a text to envelopes, and from receipts to the end of a delivery.
//!
//! A text is stored with one delivery for each user, which becomes one for each device when the user's list is fresh. A
//! delivery is encrypted when it is due, and is due again some time after it was sent, until its receipt comes.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::{DeviceId, IdempotencyKey, Seq, UserId};
use oncekey_x3dh::{envelope, ratchet::Ratchet};
use rand_core::Rng as _;
use sha2::{Digest as _, Sha256};

use super::{
    step::{DAY, HOUR, Result, Step, WAIT_MAX},
    trust::{Kind, Trust},
};
use crate::{
    flows::{CheckedBundle, new_idempotency_key, os_random},
    keystore::{
        KeyStoreError, SessionId,
        queues::{
            Arrival, Contact, Delivery, Entry, NewMessage, Owed, PeerDevice, RatchetSession, Target,
        },
    },
    messenger::items::{Envelope, LeftOut},
    protocol::{
        PinnedDeviceList, Reason,
        packet::{
            Body, Ciphertext, HANDSHAKE_AD, KnownUser, MessageId, OwnNews, Packet, Payload, Text,
            Transmission, VERSION, encode,
        },
    },
};

/// How long a receipt may take after each transmission; 30 days in all. A device that is offline finds that many copies.
const RECEIPT_WAITS: [Duration; 5] =
    [HOUR, DAY, DAY.saturating_mul(3), DAY.saturating_mul(8), DAY.saturating_mul(18)];
/// A sender that comes back after this long sends a message no more, because its recipients will soon have forgotten
/// whether they have shown it.
const AGE_MAX: Duration = DAY.saturating_mul(60);
/// How often a message is sent again because it could not be read. Each time may take a one-time prekey.
const REPAIRS_MAX: u32 = 8;
/// Most messages that one reply answers, so that it fits an envelope even if each has a session of its own.
const ANSWERED_MAX: usize = 400;

/// The devices of a user that need a new session, and the idempotency key with which to fetch their bundles.
pub(in crate::messenger) type Wanted = (IdempotencyKey, Vec<DeviceId>);

impl Step<'_> {
    /// Stores a text for `to` and the own devices, unless it is stored. False if the id is that of another text.
    pub(in crate::messenger) fn store_text(&self, text: Text, to: &[UserId]) -> Result<bool> {
        let digest = Sha256::digest(&*encode(&(to, &text))).into();
        if let Some(stored) = self.tx.digest(&text.id)? {
            return Ok(stored == digest);
        }
        let mut contacts = Vec::new();
        for user in to {
            let Contact { access_key, is_shared, shut_out, .. } = self.tx.contact(user)?;
            if !is_shared && shut_out > 0 {
                // The text would bring the access key, but cannot go if that user has shut this one out, too.
                self.notify(std::slice::from_ref(user))?;
            }
            contacts.push(KnownUser { is_shared: true, ..self.known_user(user)? });
            self.tx.update_contact(user, |it| {
                (it.is_shared, it.is_by_name) = (true, access_key.is_none())
            })?;
        }
        let own = OwnNews { version: self.tx.own_state()?.version, contacts, ..OwnNews::default() };
        let mut users = to.to_vec();
        users.extend((!to.contains(self.me())).then(|| self.me().clone()));
        let payload = Payload { id: new_id(), text: Some(text), own: Some(own) };
        let new = NewMessage {
            id: payload.id,
            payload: Some(&payload),
            digest: Some(digest),
            to: &users,
        };
        self.tx.add_message(&new, self.now)?;
        Ok(true)
    }

    /// Stores a message for the own devices.
    pub(super) fn tell_own_devices(&self, own: OwnNews) -> Result<MessageId> {
        let payload = Payload { id: new_id(), text: None, own: Some(own) };
        let to = std::slice::from_ref(self.me());
        self.tx.add_message(
            &NewMessage { id: payload.id, payload: Some(&payload), digest: None, to },
            self.now,
        )?;
        Ok(payload.id)
    }

    /// Stores a notice that the device list or the access key is new.
    pub(super) fn notify(&self, to: &[UserId]) -> Result<()> {
        self.tx.add_message(&NewMessage { id: new_id(), payload: None, digest: None, to }, self.now)
    }

    pub(in crate::messenger) fn left_out(&self, text_id: &str) -> Result<Vec<LeftOut>> {
        let left_out = self.tx.left_out(text_id)?.into_iter();
        Ok(left_out
            .map(|(to, reason)| LeftOut { user: to.user().clone(), device: to.device(), reason })
            .collect())
    }

    /// Puts into the outbox what is due for `user`, and postpones or gives up what cannot go.
    ///
    /// Deliveries to devices without a session stay due, and the devices are returned. After their fetch, call this again
    /// with the reason that holds for those that still have none.
    pub(in crate::messenger) fn dispatch(
        &self,
        user: &UserId,
        no_session: Option<Reason>,
    ) -> Result<Option<Wanted>> {
        let trust = self.trust(user)?;
        let (is_new, has_key) = (self.awaits_contacts()?, self.tx.own_state()?.is_current);
        // The notice of a removal must not wait for an access key that the removed device has replaced.
        let is_ready = |it: &Delivery| user == self.me() || !is_new && (has_key || it.is_notice);
        for delivery in self.tx.due(user, self.now)? {
            if let Target::User(_) = delivery.target {
                match trust.of_user(kind(&delivery)) {
                    _ if !is_ready(&delivery) => {
                        self.defer(&delivery, Reason::AwaitingOwnDevice)?
                    }
                    Ok(()) => self.tx.fan_out(&delivery, &self.others(&trust))?,
                    Err(reason) => self.defer(&delivery, reason)?,
                }
            }
        }
        let mut wanted = Vec::new();
        for delivery in self.tx.due(user, self.now)? {
            let Target::Device(peer) = &delivery.target else { continue };
            match trust.of(peer, kind(&delivery)) {
                _ if delivery.repairs > REPAIRS_MAX => {
                    self.defer(&delivery, Reason::Undecryptable)?
                }
                _ if without_receipt(&delivery) >= RECEIPT_WAITS.len()
                    || self.now.since(delivery.created) > AGE_MAX =>
                {
                    self.defer(&delivery, Reason::NoReceipt)?
                }
                Err(reason) => self.defer(&delivery, reason)?,
                Ok(()) if !is_ready(&delivery) => {
                    self.defer(&delivery, Reason::AwaitingOwnDevice)?
                }
                Ok(()) if self.transmit(&delivery, peer)? => {}
                Ok(()) => match no_session {
                    Some(reason) => self.defer(&delivery, reason)?,
                    None => wanted.push(peer.device),
                },
            }
        }
        self.fetch_for(user, wanted)
    }

    /// The user's devices, without this one.
    pub(super) fn others(&self, trust: &Trust) -> Vec<PeerDevice> {
        let mut devices = trust.devices();
        devices.retain(|peer| peer.address() != *self.device.address());
        devices
    }

    /// Chooses the idempotency key of a fetch. It is stored, so that a crash wastes no one-time prekey.
    fn fetch_for(&self, user: &UserId, mut devices: Vec<DeviceId>) -> Result<Option<Wanted>> {
        if devices.is_empty() {
            return Ok(None);
        }
        devices.sort_unstable();
        devices.dedup();
        let earlier = self.tx.contact(user)?.fetch.filter(|(_, earlier)| *earlier == devices);
        let wanted = earlier.unwrap_or_else(|| (new_idempotency_key(), devices));
        self.tx.update_contact(user, |it| it.fetch = Some(wanted.clone()))?;
        Ok(Some(wanted))
    }

    /// Starts sessions with the bundles that a fetch has brought, or notes why it has brought none. Then dispatches.
    pub(in crate::messenger) fn start_sessions(
        &self,
        user: &UserId,
        fetched: std::result::Result<Vec<CheckedBundle>, Reason>,
    ) -> Result<()> {
        let reason = fetched.as_ref().err().copied().unwrap_or(Reason::NoKeys);
        self.tx.update_contact(user, |contact| {
            if reason == Reason::AccessKeyRefused {
                self.note_failure(contact, reason);
            }
            if matches!(reason, Reason::NoKeys) {
                contact.fetch = None;
            }
        })?;
        let trust = self.trust(user)?;
        for bundle in fetched.unwrap_or_default() {
            let (device, identity) = (bundle.bundle().owner.device(), bundle.bundle().identity);
            let peer = PeerDevice { user: user.clone(), device, identity };
            if trust.of(&peer, Kind::Payload).is_ok() && self.tx.current_session(&peer)?.is_none() {
                self.start_session(&peer, bundle)?;
            }
        }
        self.dispatch(user, Some(reason)).map(drop)
    }

    /// Starts no session if the bundle has a key of low order, or a one-time prekey that this device has used before.
    fn start_session(&self, peer: &PeerDevice, bundle: CheckedBundle) -> Result<()> {
        let (generation, signed_prekey) =
            (self.tx.next_generation(peer)?, bundle.bundle().signed_prekey.key);
        let Ok(outgoing) = bundle.initiate(self.device, &generation.to_be_bytes(), HANDSHAKE_AD)
        else {
            return Ok(());
        };
        let keys = outgoing.session.keys.as_ref();
        if let Some(Ok(ratchet)) =
            keys.map(|keys| Ratchet::initiator(keys, &signed_prekey, &mut os_random()))
            && self.tx.start_handshake(&outgoing.session, &outgoing.message, self.now)?
        {
            self.tx.begin_session(outgoing.session.id, peer, generation, &ratchet)?;
        }
        Ok(())
    }

    /// Puts the next transmission into the outbox, or gives up a damaged message. False if it needs a session and there is none.
    fn transmit(&self, delivery: &Delivery, peer: &PeerDevice) -> Result<bool> {
        let transmission = Transmission {
            id: delivery.id,
            number: delivery.transmissions + 1,
            sent_at: delivery.created,
        };
        if delivery.is_notice {
            self.tx.transmit(delivery, None, &self.seal(peer, Body::Notice { transmission })?)?;
            return Ok(true);
        }
        let Some(session) = self.tx.current_session(peer)? else { return Ok(false) };
        let Some(payload) = self.payload_for(delivery, &peer.user)? else {
            self.defer(delivery, Reason::Damaged)?;
            return Ok(true);
        };
        let (id, ciphertext) = (session.id, self.encrypt(session, &encode(&payload))?);
        self.tx.transmit(
            delivery,
            Some(id),
            &self.seal(peer, Body::Message { transmission, ciphertext })?,
        )?;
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
        let contacts = payload.own.take().unwrap_or_default().contacts;
        let is_recipient = payload.text.is_some() && contacts.iter().any(|it| it.user == *user);
        Ok(is_recipient.then_some(payload))
    }

    /// Encrypts and saves the ratchet. The result leaves the transaction only if that is on disk.
    fn encrypt(&self, mut session: RatchetSession, plaintext: &[u8]) -> Result<Ciphertext> {
        let bytes = session.ratchet.encrypt(plaintext, &mut os_random());
        self.tx.save_ratchet(session.id, &session.ratchet)?;
        Ok(Ciphertext { session: session.id.0, handshake: session.handshake, bytes })
    }

    fn seal(&self, to: &PeerDevice, body: Body) -> Result<Vec<u8>> {
        let own = self.tx.own_state()?;
        // The own devices get the key together with the users who must not get it.
        let is_shared =
            own.is_current && to.user != *self.me() && self.tx.contact(&to.user)?.is_shared;
        let list = self.tx.device_list(self.me())?.as_ref().map_or(Seq(0), PinnedDeviceList::seq);
        let access_key = own.access_key.filter(|_| is_shared);
        let pairing_proof =
            own.pairing_proofs.get(&to.device).copied().filter(|_| to.user == *self.me());
        let packet = encode(&Packet { version: VERSION, list, access_key, pairing_proof, body });
        // The key has passed the check of a device list, and all that is stored has been measured.
        envelope::seal(self.device.local(), &to.address(), &to.identity, &packet, &mut os_random())
            .map_err(|_| KeyStoreError::Damaged { record: "message" })
    }

    /// Postpones a delivery, or gives it up and reports that.
    fn defer(&self, delivery: &Delivery, reason: Reason) -> Result<()> {
        if !reason.is_final() && self.now.since(delivery.created) < WAIT_MAX {
            return self.tx.postpone(delivery, reason, self.retry_at(delivery.created, HOUR));
        }
        if let Some(id) = delivery.text_id.clone() {
            let (user, device) = (delivery.target.user().clone(), delivery.target.device());
            self.tx.add_to_inbox(&Entry::Undelivered { id, user, device, reason })?;
        }
        self.tx.fail(delivery, reason)
    }

    /// Puts into the outbox the replies that the devices of `user` are owed. They are made as late as this, so that one
    /// envelope answers all that a device has sent.
    pub(in crate::messenger) fn reply(&self, user: &UserId) -> Result<()> {
        let arrived = self.tx.owed_replies(user)?;
        let of_devices = arrived.chunk_by(|one, two| one.from == two.from);
        for arrivals in of_devices.flat_map(|arrivals| arrivals.chunks(ANSWERED_MAX)) {
            let owed = |kind| {
                arrivals.iter().filter(move |it| it.owed == Some(kind)).map(|it| it.transmission)
            };
            let peer = &arrivals[0].from;
            let mut sessions: Vec<SessionId> =
                arrivals.iter().filter_map(|it| it.session).collect();
            sessions.sort_unstable();
            sessions.dedup();
            let mut answers = Vec::new();
            for id in sessions {
                answers.extend(
                    self.tx.session(id, peer)?.map(|it| self.encrypt(it, &[])).transpose()?,
                );
            }
            let receipts = owed(Owed::Receipt).map(|it| it.id).collect();
            let reply = Body::Reply {
                receipts,
                unreadable: owed(Owed::Repair).map(|it| (it.id, it.number)).collect(),
                answers,
            };
            self.tx.queue_reply(peer, &self.seal(peer, reply)?)?;
        }
        arrived.into_iter().try_for_each(|it| self.tx.put_arrival(&Arrival { owed: None, ..it }))
    }

    /// The envelopes whose recipients are trusted now. The others are deleted; their deliveries wait or are given up.
    pub(in crate::messenger) fn outbox(&self) -> Result<Vec<Envelope>> {
        let (mut envelopes, mut trusts) = (Vec::new(), BTreeMap::new());
        for queued in self.tx.outbox()? {
            let kind = if queued.has_payload { Kind::Payload } else { Kind::Control };
            match self.cached_trust(&mut trusts, &queued.to.user)?.of(&queued.to, kind) {
                Ok(()) => {
                    envelopes.push(Envelope {
                        to: queued.to.address(),
                        bytes: queued.envelope,
                        number: queued.number,
                    });
                }
                Err(reason) => {
                    if let Some(delivery) = self.tx.dequeue(queued.number)? {
                        self.defer(&delivery, reason)?;
                    }
                }
            }
        }
        Ok(envelopes)
    }

    /// Takes an envelope out of the outbox, and begins to wait for its receipt.
    pub(in crate::messenger) fn sent(&self, number: i64) -> Result<()> {
        let Some(delivery) = self.tx.dequeue(number)? else { return Ok(()) };
        let wait = RECEIPT_WAITS.get(without_receipt(&delivery).saturating_sub(1)).unwrap_or(&HOUR);
        self.tx.await_receipt(&delivery, self.now.plus(*wait))
    }

    /// Ends the deliveries that `peer` has confirmed, and repeats in a new session those that it could not read.
    pub(super) fn take_reply(
        &self,
        peer: &PeerDevice,
        receipts: &[MessageId],
        unreadable: &[(MessageId, u32)],
    ) -> Result<()> {
        for id in receipts {
            self.tx.delivery(*id, peer)?.map(|it| self.tx.complete(&it)).transpose()?;
        }
        for (id, number) in unreadable {
            // Only the latest transmission counts, and only once, so a replayed request does nothing.
            if let Some(delivery) = self.tx.delivery(*id, peer)?
                && let Some(session) =
                    delivery.session.filter(|_| delivery.transmissions == *number)
            {
                self.tx.mark_broken(session)?;
                self.tx.repeat(&delivery, self.now)?;
            }
        }
        Ok(())
    }
}

fn kind(delivery: &Delivery) -> Kind {
    if delivery.is_notice { Kind::Control } else { Kind::Payload }
}

/// The transmissions of which nothing was heard.
fn without_receipt(delivery: &Delivery) -> usize {
    delivery.transmissions.saturating_sub(delivery.repairs) as usize
}

fn new_id() -> MessageId {
    let mut id = [0; 16];
    os_random().fill_bytes(&mut id);
    MessageId(id)
}
