//! The methods that every language gets. Each converts its arguments, and runs on the worker.

use std::time::{Duration, SystemTime};

use oncekey_client as client;

use crate::{
    Cancellation, ContactInfo, Decision, DeviceInfo, Envelope, Item, OncekeyError, Options,
    Received, SafetyNumbers, SessionInfo, StoreSecret, TrustEvent, UnconfirmedDelivery,
    UnsentRecipient, options::parse, tickets::Queue, time::time, worker::Worker,
};

/// One device of a user, in conversation with all devices of other users and with its user's other devices.
///
/// `send` fills the `outbox`, whose envelopes the application carries to the mailboxes of other devices. `receive` takes
/// envelopes from this device's mailbox and fills the `inbox`. Everything stays in its queue until the application
/// confirms it, so a crash loses nothing.
///
/// Every call can be cancelled and repeated. Tasks and threads may share a messenger.
#[cfg_attr(feature = "uniffi", derive(uniffi::Object))]
pub struct Messenger {
    worker: Worker,
    address: String,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl Messenger {
    /// Opens the device in `folder`, and creates both if they are not there. It asks no server; call `sync` next.
    ///
    /// `address` is the user's name and a number that none of its other devices has, such as `ann/1`. It fails with
    /// `Locked`, `InUse` or `DeviceMismatch`.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn open(
        folder: String,
        address: String,
        secret: StoreSecret,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            let address: client::Address = parse("the address", &address)?;
            let nodes = options.transport(&String::from_utf8_lossy(address.user()))?;
            Ok(client::Messenger::open(folder, secret.parse()?, nodes, address, options.config()?)
                .await?)
        });
        Self::over(worker.await?).await
    }

    /// Creates the device of a `backup` in an empty folder. Call `sync` next. Messages that were sent to the old folder
    /// are asked for again. It fails with `Locked` if `backup_secret` is wrong. A restore that is cancelled goes on; if its
    /// repetition fails with `DeviceMismatch`, `open` the folder.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn restore(
        folder: String,
        backup: Vec<u8>,
        backup_secret: StoreSecret,
        secret: StoreSecret,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            // The user's name is still encrypted.
            let nodes = options.transport("restored")?;
            let backup = (backup, backup_secret.parse()?);
            Ok(client::Messenger::restore(
                folder,
                secret.parse()?,
                nodes,
                backup,
                options.config()?,
            )
            .await?)
        });
        Self::over(worker.await?).await
    }

    /// Returns when the folder is free for another messenger. Running and later calls fail with `Closed`. Closing twice
    /// does no harm.
    pub async fn close(&self) {
        self.worker.stop().await;
    }

    /// This device's user and number, such as `ann/1`, which name its mailbox.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Publishes keys and does all else that is due. Call it at every start, and again after the time that it returns,
    /// which is at most an hour. Then empty the outbox and the inbox.
    ///
    /// It fails with `NotPaired`, `RestoredCopy`, `ClockSkew` or `Token`. After `Unavailable`, call it again in a
    /// minute; conversations go on meanwhile.
    pub async fn sync(&self) -> Result<Duration, OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.sync().await?)).await
    }

    /// Returns when the next `sync` is due: after the time that the last one has returned, or earlier if the servers
    /// call for one, or when an unsent message or a held envelope is due for another attempt.
    pub async fn wait_for_sync(&self, after: Duration) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                own.chat.wait_for_sync(after).await;
                Ok(())
            })
            .await
    }

    /// Replaces the signed prekey and the last-resort KEM prekey now, as `sync` does when they are due. Sessions go on.
    /// It fails as `sync` does.
    pub async fn rotate_signed_prekey(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.rotate_signed_prekey().await?)).await
    }

    /// Sends `body`, of up to 64 KiB, to all devices of about 400 users at most, and to the own other devices. Empty the
    /// outbox next.
    ///
    /// `id` names the message, with up to 64 bytes. A call with the same id sends nothing twice, for 90 days; with another
    /// body it fails with `MessageIdReused`.
    ///
    /// Returns the recipients without an envelope; usually none. The messenger sends the message when it can, and reports
    /// in the inbox when it has arrived, or if it gives up. After its `lifetime`, if it has one, it is neither sent nor shown.
    /// The devices go by their own clocks, so allow a minute or more.
    pub async fn send(
        &self,
        id: String,
        to: Vec<String>,
        body: Vec<u8>,
        lifetime: Option<Duration>,
    ) -> Result<Vec<UnsentRecipient>, OncekeyError> {
        self.worker
            .run(async move |own| {
                let unsent = match lifetime {
                    Some(lifetime) => own.chat.send_with_lifetime(&id, &to, body, lifetime).await?,
                    None => own.chat.send(&id, &to, body).await?,
                };
                Ok(all(unsent))
            })
            .await
    }

    /// Stops sending a message, and erases its body. It cannot recall an envelope that was carried. It fails with
    /// `UnknownMessage`.
    pub async fn cancel(&self, id: String) -> Result<Cancellation, OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.cancel(&id).await?.into())).await
    }

    /// The devices that have not confirmed a message; none when all have. It fails with `UnknownMessage`, also in place of
    /// an empty list if a recipient was forgotten before it had confirmed the message.
    pub async fn unconfirmed_deliveries(
        &self,
        id: String,
    ) -> Result<Vec<UnconfirmedDelivery>, OncekeyError> {
        self.worker.run(async move |own| Ok(all(own.chat.unconfirmed_deliveries(&id).await?))).await
    }

    /// The envelopes to carry, the oldest first. Put each into the mailbox that it names, then call `mark_sent`.
    ///
    /// It returns one page, so call it until it is empty.
    /// Do that after every other call, since receipts travel in envelopes, too. Do not keep the result for later: each
    /// call leaves out the devices that are no longer trusted.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, OncekeyError> {
        self.worker
            .run(async |own| {
                let envelopes = own.chat.outbox().await?.into_iter();
                Ok(envelopes.map(|envelope| Envelope::new(envelope, &own.tickets)).collect())
            })
            .await
    }

    /// Takes an envelope out of this messenger's outbox, because the mailbox has stored it.
    pub async fn mark_sent(&self, envelope: Envelope) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                let number = own.tickets.number(Queue::Outbox, &envelope.ticket)?;
                Ok(own.chat.mark_sent_by_number(number).await?)
            })
            .await
    }

    /// Takes the bytes of an envelope from this device's mailbox. They may come late, twice and in any order. Unless this
    /// fails, the mailbox may forget them. Empty the outbox and the inbox after the last one.
    pub async fn receive(&self, envelope: Vec<u8>) -> Result<Received, OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.receive(&envelope).await?.into())).await
    }

    /// What there is to show: first the trust events, then the rest as it has arrived. Store or show each item, then call
    /// `acknowledge`. It returns one page, so call it until it is empty. It asks no server.
    pub async fn inbox(&self) -> Result<Vec<Item>, OncekeyError> {
        self.worker
            .run(async |own| {
                let items = own.chat.inbox().await?.into_iter();
                Ok(items.map(|item| Item::new(item, &own.tickets)).collect())
            })
            .await
    }

    /// The page of the inbox that follows the item `last`, for a reader that acknowledges nothing, such as a notification
    /// extension.
    pub async fn inbox_after(&self, last: Item) -> Result<Vec<Item>, OncekeyError> {
        self.worker
            .run(async move |own| {
                // The first page has all trust events, and the numbered items follow them.
                let number = match own.tickets.event(&last.ticket) {
                    Ok(_) => 0,
                    Err(_) => own.tickets.number(Queue::Inbox, &last.ticket)?,
                };
                let items = own.chat.inbox_after_number(number).await?.into_iter();
                Ok(items.map(|item| Item::new(item, &own.tickets)).collect())
            })
            .await
    }

    /// Takes an item out of this messenger's inbox, and erases its body. This accepts no new key or device: such a
    /// trust event stays among the `trust_events`.
    pub async fn acknowledge(&self, item: Item) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                if let Ok(event) = own.tickets.event(&item.ticket) {
                    return Ok(own.chat.acknowledge(&client::Item::TrustEvent(event)).await?);
                }
                let number = own.tickets.number(Queue::Inbox, &item.ticket)?;
                Ok(own.chat.acknowledge_by_number(number).await?)
            })
            .await
    }

    /// All unresolved trust events, also those that the inbox has shown already.
    pub async fn trust_events(&self) -> Result<Vec<TrustEvent>, OncekeyError> {
        self.worker
            .run(async |own| {
                let events = own.chat.trust_events().await?;
                Ok(events.iter().map(|event| TrustEvent::new(event, &own.tickets)).collect())
            })
            .await
    }

    /// Stores the user's decision, and lets the messages go on that have waited for it. It fails with `EventClosed` if
    /// the keys have changed again since the event was shown.
    pub async fn resolve(&self, event: TrustEvent, decision: Decision) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                Ok(own.chat.resolve(&own.tickets.event(&event.ticket)?, decision.into()).await?)
            })
            .await
    }

    /// The number that the own user and another compare in person. It covers all their devices, and changes only when
    /// one of them resets the account key. It fails with `KeysUnavailable` if the user's keys cannot be had, or if this device has
    /// not yet received the proof of its pairing.
    pub async fn safety_number(&self, user: String) -> Result<SafetyNumbers, OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.safety_number(&user).await?.into())).await
    }

    /// How well a user's account key is verified, and whether the user is blocked. It asks no server.
    pub async fn contact(&self, user: String) -> Result<ContactInfo, OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.contact(&user).await?.into())).await
    }

    /// The other users that this device knows, also blocked ones, sorted by name. It asks no server.
    pub async fn contacts(&self) -> Result<Vec<ContactInfo>, OncekeyError> {
        self.worker.run(async |own| Ok(all(own.chat.contacts().await?))).await
    }

    /// Erases a user's name, keys, sessions and waiting messages from this device. The next message is a first contact
    /// again. A block stays.
    pub async fn forget(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.forget(&user).await?)).await
    }

    /// Stores that the other user sees these `digits` as the safety number, and uses the account key that they stand
    /// for. Spaces are ignored. It fails with `SafetyNumberMismatch` unless they are those of the current or the
    /// offered number. Empty the outbox after this and every other decision: it tells the own other devices.
    pub async fn mark_verified(&self, user: String, digits: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.mark_verified(&user, &digits).await?)).await
    }

    /// Revises the decision about the account key whose safety number has these `digits`. Accepting uses the key
    /// without calling it verified; rejecting makes messages wait. It fails with `SafetyNumberMismatch`.
    pub async fn set_account_trust(
        &self,
        user: String,
        digits: String,
        decision: Decision,
    ) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                Ok(own.chat.set_account_trust(&user, &digits, decision.into()).await?)
            })
            .await
    }

    /// Revises the decision about one of the user's `devices`. It fails with `NoSuchDevice`.
    pub async fn set_device_trust(
        &self,
        user: String,
        identity_key: Vec<u8>,
        decision: Decision,
    ) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |own| {
                Ok(own.chat.set_device_trust(&user, &identity_key, decision.into()).await?)
            })
            .await
    }

    /// Stops messages and receipts to and from a user, and rotates the access key, which ends the old contact codes.
    pub async fn block(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.block(&user).await?)).await
    }

    /// Allows messages to and from a blocked user again.
    pub async fn unblock(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.unblock(&user).await?)).await
    }

    /// What a new device shows, as text or QR code, to its user's first device, which gives it to `add_device`. It
    /// serves one pairing, and must not travel through a server, which could replace it.
    pub async fn pairing_code(&self) -> Result<String, OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.pairing_code().await?.to_string())).await
    }

    /// Adds the device that shows this pairing code to the user's signed list. The new device calls `sync`, and gets the
    /// contacts after this device's next `sync`. It fails with `NoAccountKey` except on the first device.
    pub async fn add_device(&self, code: String) -> Result<(), OncekeyError> {
        let code = parse("the code", &code)?;
        self.worker.run(async move |own| Ok(own.chat.add_device(&code).await?)).await
    }

    /// Takes an own device off the signed list and off the servers. Empty the outbox next: it notifies the contacts. After
    /// a theft, call `rotate_access_key`, too. It fails with `NoAccountKey` or `NoSuchDevice`.
    pub async fn remove_device(&self, device: u32) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.remove_device(device).await?)).await
    }

    /// Takes this device off the servers, and erases its keys, contacts and messages. Read the inbox and empty the outbox
    /// before, because waiting messages are erased without a report. Empty the outbox again next, and close the messenger;
    /// other calls fail with `LoggedOut`. While the servers are down, it fails and erases nothing. Opening the folder again
    /// creates a new device.
    ///
    /// The device stays on the signed list until the first device removes it. On the first device, this erases the account
    /// key, so adding or removing a device then takes a backup or a reset.
    pub async fn log_out(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.log_out().await?)).await
    }

    /// Gives the user a new account key with this device as the only one, because the old key is lost or has leaked.
    /// The token needs the scope for that. While other devices may object, this returns a time; call it again then.
    /// Once it has returned no time, another call is another reset.
    pub async fn reset_account_key(&self) -> Result<Option<SystemTime>, OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.reset_account_key().await?.map(time))).await
    }

    /// The devices of a user, as the servers show them now or else as they were last known. It fails with `KeysUnavailable` if none
    /// are known.
    pub async fn devices(&self, user: String) -> Result<Vec<DeviceInfo>, OncekeyError> {
        self.worker.run(async move |own| Ok(all(own.chat.devices(&user).await?))).await
    }

    /// The link with which others begin a conversation with this user without telling the servers who they are.
    pub async fn contact_code(&self) -> Result<String, OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.contact_code().await?.to_string())).await
    }

    /// Verifies the keys of the user who has made this contact code, and returns the user's name. From now on, no request
    /// about that user has this device's name. It fails with `KeysUnavailable` or `AccountMismatch` if the code is out of date;
    /// the code holds nevertheless, and messages wait for a new one.
    pub async fn add_contact(&self, code: String) -> Result<String, OncekeyError> {
        let code: client::ContactCode = parse("the code", &code)?;
        let user = code.user().as_str().to_owned();
        self.worker.run(async move |own| Ok(own.chat.add_contact(&code).await?)).await?;
        Ok(user)
    }

    /// Ends the old contact codes. Empty the outbox next: it gives the new access key to everybody that this user has
    /// written to, except the users in `exclude`. This stops their anonymous requests, not their messages. A later
    /// `send` to one of them lets that user back in.
    pub async fn rotate_access_key(&self, exclude: Vec<String>) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.rotate_access_key(&exclude).await?)).await
    }

    /// Forgets a user's access key and asks for the user by name, which shows the servers that the two are in contact.
    pub async fn allow_identified_lookup(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |own| Ok(own.chat.allow_identified_lookup(&user).await?)).await
    }

    /// All sessions that have not ended, by user and device.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, OncekeyError> {
        self.worker.run(async |own| Ok(all(own.chat.sessions().await?))).await
    }

    /// Erases the keys of all sessions with a user, and returns how many there were. The next message starts new ones.
    pub async fn end_sessions(&self, user: String) -> Result<u32, OncekeyError> {
        let ended =
            self.worker.run(async move |own| Ok(own.chat.end_sessions(&user).await?)).await?;
        Ok(ended.try_into().unwrap_or(u32::MAX))
    }

    /// The device's identity and contacts, without messages, encrypted for `restore`. Whoever can open it can act as the
    /// device. Make a new one after `rotate_access_key`.
    pub async fn backup(&self, secret: StoreSecret) -> Result<Vec<u8>, OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.backup(secret.parse()?).await?)).await
    }

    /// Locks the folder under another passphrase or key. Whoever opens an earlier copy still has the keys of the device,
    /// so remove a device whose folder was stolen.
    pub async fn change_secret(&self, secret: StoreSecret) -> Result<(), OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.change_secret(secret.parse()?).await?)).await
    }

    /// Makes a folder usable again after `RestoredCopy`: discards its prekeys and sessions, and publishes new keys.
    pub async fn recover(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |own| Ok(own.chat.recover().await?)).await
    }
}

impl Messenger {
    async fn over(worker: Worker) -> Result<Self, OncekeyError> {
        let address = worker.run(async |own| Ok(own.chat.address().to_string())).await?;
        Ok(Self { worker, address })
    }
}

fn all<T>(values: Vec<impl Into<T>>) -> Vec<T> {
    values.into_iter().map(Into::into).collect()
}
