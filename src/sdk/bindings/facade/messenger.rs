//! The methods of the messenger. Each converts its arguments, and runs on the worker.

use std::time::{Duration, SystemTime};

use oncekey_client as client;

use crate::{
    Cancellation, ContactInfo, Decision, DeviceInfo, Envelope, Item, OncekeyError, Options,
    Received, SafetyNumbers, SessionInfo, StoreSecret, TrustEvent, UnconfirmedDelivery,
    UnsentRecipient, options::parse, tickets::Queue, time::time, worker::Worker,
};

/// One device of a user. It exchanges end-to-end encrypted messages with all devices of other
/// users, and with its user's other devices.
///
/// `send` fills the `outbox`, whose envelopes the application delivers to the mailboxes of other
/// devices. `receive` takes envelopes from this device's mailbox and fills the `inbox`. Everything
/// stays in its queue until the application confirms it, so a crash loses nothing.
///
/// A messenger works on a thread of its own, so its calls do not block the application. Calls may
/// overlap, and a call that fails can be repeated. A call can also be cancelled; in TypeScript,
/// only `close` does that.
///
/// All errors are of the type `OncekeyError`, whose variants say when they occur and what to do.
#[cfg_attr(feature = "uniffi", derive(uniffi::Object))]
pub struct Messenger {
    worker: Worker,
    address: String,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl Messenger {
    /// Opens the device in `folder`, and creates both if they do not exist. It makes no network
    /// request; call `sync` next. In a browser, `folder` is a path in the origin private file
    /// system.
    ///
    /// `address` is the user's name and a device id that none of the user's other devices has, such
    /// as `ann/1`.
    ///
    /// Fails with `Locked` if `secret` is wrong, with `InUse` if another messenger has the folder
    /// open, and with `DeviceMismatch` if the folder belongs to another address.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn open(
        folder: String,
        address: String,
        secret: StoreSecret,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            let address: client::Address = parse("the address", &address)?;
            let transport = options.transport(&String::from_utf8_lossy(address.user()))?;
            let secret = secret.parse()?;
            let config = options.config()?;

            Ok(client::Messenger::open(folder, secret, transport, address, config).await?)
        });
        Self::new(worker.await?).await
    }

    /// Restores a device from a `backup` into an empty folder. Call `sync` next. The senders of
    /// messages that went to the old folder are asked to send them again.
    ///
    /// Fails with `Locked` if `backup_secret` is wrong. A cancelled restore may still finish; if
    /// repeating it fails with `DeviceMismatch`, `open` the folder.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn restore(
        folder: String,
        backup: Vec<u8>,
        backup_secret: StoreSecret,
        secret: StoreSecret,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            // The user's name is not known until the backup is decrypted, so the caller's name is a
            // placeholder.
            let transport = options.transport("restored")?;
            let backup = (backup, backup_secret.parse()?);
            let secret = secret.parse()?;
            let config = options.config()?;

            Ok(client::Messenger::restore(folder, secret, transport, backup, config).await?)
        });
        Self::new(worker.await?).await
    }

    /// Closes the messenger, and returns once another one can open the folder. Running and later
    /// calls fail with `Closed`. It never fails, and can be called twice.
    pub async fn close(&self) {
        self.worker.stop().await;
    }

    /// This device's user and device id, such as `ann/1`. It is also the name of the device's
    /// mailbox.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Publishes this device's prekeys and does all other maintenance that is due. Call it at every
    /// start, and again after the duration that it returns, which is at most an hour. Then empty
    /// the outbox and the inbox.
    ///
    /// Fails with `NotPaired`, `RestoredCopy`, `ClockSkew` or `Token`. After `Unavailable`, call it
    /// again in a minute; conversations continue in the meantime.
    pub async fn sync(&self) -> Result<Duration, OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.sync().await?)).await
    }

    /// Waits until the next `sync` is due. Pass the duration that the last `sync` returned. The
    /// wait ends earlier if the servers ask for a sync, or if an unsent message or a held envelope
    /// is due for another attempt.
    pub async fn wait_for_sync(&self, after: Duration) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| {
                state.messenger.wait_for_sync(after).await;
                Ok(())
            })
            .await
    }

    /// Rotates the signed prekey and the last-resort KEM prekey now; `sync` does that when they are
    /// due. Existing sessions continue. Fails with the same errors as `sync`.
    pub async fn rotate_signed_prekey(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.rotate_signed_prekey().await?)).await
    }

    /// Encrypts `body` for all devices of the users in `to`, and for this user's other devices.
    /// Empty the outbox next. The limits are 64 KiB and about 400 users. In TypeScript, `body` may
    /// be a string, which is sent as UTF-8.
    ///
    /// `id` identifies the message and has up to 64 bytes. For 90 days, the call is idempotent:
    /// repeating it sends nothing twice, and the same id with another body fails with
    /// `MessageIdReused`.
    ///
    /// Returns the recipients for whom there is no envelope yet; usually none. The messenger sends
    /// to them when it can, and reports in the inbox when the message is delivered or when it gives
    /// up.
    ///
    /// A message with a `lifetime` is not sent after that time. Clocks differ, so allow a minute or
    /// more. A device that has just started or cannot reach the servers does not trust its clock,
    /// and may show an expired message. So the receiving application should check `sent_at`, too.
    pub async fn send(
        &self,
        id: String,
        to: Vec<String>,
        body: Vec<u8>,
        lifetime: Option<Duration>,
    ) -> Result<Vec<UnsentRecipient>, OncekeyError> {
        self.worker
            .run(async move |state| {
                let unsent = match lifetime {
                    Some(lifetime) => {
                        state.messenger.send_with_lifetime(&id, &to, body, lifetime).await?
                    }
                    None => state.messenger.send(&id, &to, body).await?,
                };
                Ok(convert_all(unsent))
            })
            .await
    }

    /// Stops sending a message, and erases its body. It cannot recall an envelope that has already
    /// left the outbox. Fails with `UnknownMessage`.
    pub async fn cancel(&self, id: String) -> Result<Cancellation, OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.cancel(&id).await?.into())).await
    }

    /// The devices that have not sent a receipt for a message. The list is empty once all have.
    ///
    /// Fails with `UnknownMessage` if the id is unknown, or if `forget` has erased a recipient who
    /// had not sent a receipt.
    pub async fn unconfirmed_deliveries(
        &self,
        id: String,
    ) -> Result<Vec<UnconfirmedDelivery>, OncekeyError> {
        self.worker
            .run(async move |state| {
                Ok(convert_all(state.messenger.unconfirmed_deliveries(&id).await?))
            })
            .await
    }

    /// The envelopes to deliver, oldest first. Put each into the mailbox that it names, then call
    /// `mark_all_sent`. It returns one page, so call it until the result is empty.
    ///
    /// Empty the outbox after every other call, because receipts travel in envelopes, too. Do not
    /// keep the result for later: each call leaves out the devices that are no longer trusted.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, OncekeyError> {
        self.worker
            .run(async |state| {
                let envelopes = state.messenger.outbox().await?.into_iter();
                Ok(envelopes.map(|envelope| Envelope::new(envelope, &state.tickets)).collect())
            })
            .await
    }

    /// Removes an envelope from the outbox. Call it once the recipient's mailbox has stored the
    /// envelope.
    pub async fn mark_sent(&self, envelope: Envelope) -> Result<(), OncekeyError> {
        self.mark_all_sent(vec![envelope]).await
    }

    /// `mark_sent` for many envelopes, in one transaction.
    pub async fn mark_all_sent(&self, envelopes: Vec<Envelope>) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| {
                let number = |sent: &Envelope| state.tickets.number(Queue::Outbox, &sent.ticket);
                let numbers = envelopes.iter().map(number).collect::<Result<_, _>>()?;
                Ok(state.messenger.mark_sent_by_numbers(numbers).await?)
            })
            .await
    }

    /// Processes an envelope from this device's mailbox. Envelopes may arrive late, twice and in
    /// any order. Unless the call fails, the mailbox can delete the envelope. Empty the outbox and
    /// the inbox after the last one.
    pub async fn receive(&self, envelope: Vec<u8>) -> Result<Received, OncekeyError> {
        self.worker
            .run(async move |state| Ok(state.messenger.receive(&envelope).await?.into()))
            .await
    }

    /// `receive` for many envelopes, with a result for each. It needs far fewer writes and round
    /// trips. If it fails, keep all the envelopes, and receive them again later.
    pub async fn receive_all(
        &self,
        envelopes: Vec<Vec<u8>>,
    ) -> Result<Vec<Received>, OncekeyError> {
        self.worker
            .run(async move |state| Ok(convert_all(state.messenger.receive_all(&envelopes).await?)))
            .await
    }

    /// The items to show to the user: first the trust events, then the rest in order of arrival.
    /// Store or show each item, then call `acknowledge_all`. It returns one page, so call it until
    /// the result is empty. It makes no network request.
    pub async fn inbox(&self) -> Result<Vec<Item>, OncekeyError> {
        self.worker
            .run(async |state| {
                let items = state.messenger.inbox().await?.into_iter();
                Ok(items.map(|item| Item::new(item, &state.tickets)).collect())
            })
            .await
    }

    /// The page of the inbox that follows the item `last`. Use it to read the inbox without
    /// acknowledging, as a notification extension does.
    pub async fn inbox_after(&self, last: Item) -> Result<Vec<Item>, OncekeyError> {
        self.worker
            .run(async move |state| {
                // Trust events have no number, and are all on the first page. So the page after a
                // trust event begins with the first numbered item.
                let number = match state.tickets.event(&last.ticket) {
                    Ok(_) => 0,
                    Err(_) => state.tickets.number(Queue::Inbox, &last.ticket)?,
                };

                let items = state.messenger.inbox_after_number(number).await?.into_iter();
                Ok(items.map(|item| Item::new(item, &state.tickets)).collect())
            })
            .await
    }

    /// Removes an item from the inbox, and erases its body. It does not accept a new key: a trust
    /// event that needs a decision stays in `trust_events`.
    pub async fn acknowledge(&self, item: Item) -> Result<(), OncekeyError> {
        self.acknowledge_all(vec![item]).await
    }

    /// `acknowledge` for many items, in one transaction.
    pub async fn acknowledge_all(&self, items: Vec<Item>) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| {
                let mut events = Vec::new();
                let mut numbers = Vec::new();
                for item in items {
                    match state.tickets.event(&item.ticket) {
                        Ok(event) => events.push(event),
                        Err(_) => numbers.push(state.tickets.number(Queue::Inbox, &item.ticket)?),
                    }
                }
                Ok(state.messenger.acknowledge_by_numbers(events, numbers).await?)
            })
            .await
    }

    /// All unresolved trust events, including those that the inbox has already shown.
    pub async fn trust_events(&self) -> Result<Vec<TrustEvent>, OncekeyError> {
        self.worker
            .run(async |state| {
                let events = state.messenger.trust_events().await?;
                Ok(events.iter().map(|event| TrustEvent::new(event, &state.tickets)).collect())
            })
            .await
    }

    /// Stores the user's decision about a trust event, and releases the messages that were waiting
    /// for it. Fails with `EventClosed` if the keys have changed again since the event was shown.
    pub async fn resolve(&self, event: TrustEvent, decision: Decision) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| {
                let event = state.tickets.event(&event.ticket)?;
                Ok(state.messenger.resolve(&event, decision.into()).await?)
            })
            .await
    }

    /// The safety number that this user and `user` compare in person. It covers all their devices,
    /// and changes only when one of them resets the account key.
    ///
    /// Fails with `KeysUnavailable` if the user's keys cannot be fetched, or if this device has not
    /// yet received the proof of its pairing.
    pub async fn safety_number(&self, user: String) -> Result<SafetyNumbers, OncekeyError> {
        self.worker
            .run(async move |state| Ok(state.messenger.safety_number(&user).await?.into()))
            .await
    }

    /// How well a user's account key is verified, whether the user is blocked, and whether lookups
    /// are anonymous. It makes no network request.
    pub async fn contact(&self, user: String) -> Result<ContactInfo, OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.contact(&user).await?.into())).await
    }

    /// The other users that this device knows, including blocked ones, sorted by name. It makes no
    /// network request.
    pub async fn contacts(&self) -> Result<Vec<ContactInfo>, OncekeyError> {
        self.worker.run(async |state| Ok(convert_all(state.messenger.contacts().await?))).await
    }

    /// Erases a user's name, keys, sessions and pending messages from this device. The next message
    /// is treated as a first contact. A blocked user stays blocked.
    pub async fn forget(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.forget(&user).await?)).await
    }

    /// Marks a user as verified, because both users see these `digits` as their safety number, and
    /// trusts the account key that the digits stand for. Spaces are ignored. Empty the outbox after
    /// this and every other decision, so that this user's other devices learn of it.
    ///
    /// Fails with `SafetyNumberMismatch` unless the digits are those of the current or the offered
    /// number.
    pub async fn mark_verified(&self, user: String, digits: String) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| Ok(state.messenger.mark_verified(&user, &digits).await?))
            .await
    }

    /// Changes the decision about the account key whose safety number has these `digits`. An
    /// accepted key is used, but not marked as verified. While the key is rejected, messages wait.
    /// Fails with `SafetyNumberMismatch`.
    pub async fn set_account_trust(
        &self,
        user: String,
        digits: String,
        decision: Decision,
    ) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| {
                Ok(state.messenger.set_account_trust(&user, &digits, decision.into()).await?)
            })
            .await
    }

    /// Stops messages and receipts to and from a user, on all of this user's devices. Empty the
    /// outbox next. It makes no network request, and contact codes stay valid.
    pub async fn block(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.block(&user).await?)).await
    }

    /// Allows messages to and from a blocked user again.
    pub async fn unblock(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.unblock(&user).await?)).await
    }

    /// The code that a new device shows, as text or as a QR code, to its user's first device, which
    /// passes it to `add_device`. It is valid for one pairing. Never send it through a server,
    /// which could replace it.
    pub async fn pairing_code(&self) -> Result<String, OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.pairing_code().await?.to_string())).await
    }

    /// Adds the device that shows this pairing code to the user's signed device list. The new
    /// device then calls `sync`, and gets the contacts after this device's next `sync`. Fails with
    /// `NoAccountKey` except on the first device.
    pub async fn add_device(&self, code: String) -> Result<(), OncekeyError> {
        let code = parse("the code", &code)?;
        self.worker.run(async move |state| Ok(state.messenger.add_device(&code).await?)).await
    }

    /// Revokes one of this user's devices, and removes its keys from the servers. Empty the outbox
    /// next, which notifies the contacts. If the device was stolen, also call `rotate_access_key`.
    /// Fails with `NoAccountKey` or `NoSuchDevice`.
    ///
    /// If the removed device was waiting to reset the account key, that reset is cancelled. This
    /// works even on a device without the account key. But such a device cannot sign a new device
    /// list, so a device that was listed stays on the list, as `devices` shows.
    pub async fn remove_device(&self, device: u32) -> Result<(), OncekeyError> {
        self.worker.run(async move |state| Ok(state.messenger.remove_device(device).await?)).await
    }

    /// Unregisters this device, and erases its keys, contacts and messages. Read the inbox and
    /// empty the outbox first, because pending messages are erased without a report. Afterwards,
    /// empty the outbox again and close the messenger; other calls fail with `LoggedOut`. If the
    /// servers are down, it fails and erases nothing. Opening the folder again creates a new
    /// device.
    ///
    /// The device stays on the signed device list until the first device removes it. Logging out of
    /// the first device erases the account key, so adding or removing a device then needs a backup
    /// or `reset_account_key`.
    pub async fn log_out(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.log_out().await?)).await
    }

    /// Gives the user a new account key, and removes all other devices. Use it after a reinstall,
    /// or if the old key is lost or compromised. The token needs the scope for a reset.
    ///
    /// It returns nothing once the reset is done; a further call starts another reset. If the
    /// operator lets the other devices object first, it returns the time at which to call it again.
    pub async fn reset_account_key(&self) -> Result<Option<SystemTime>, OncekeyError> {
        self.worker
            .run(async |state| Ok(state.messenger.reset_account_key().await?.map(time)))
            .await
    }

    /// The devices of a user, as the servers list them now, or else as they were last known. Fails
    /// with `KeysUnavailable` if none are known.
    pub async fn devices(&self, user: String) -> Result<Vec<DeviceInfo>, OncekeyError> {
        self.worker
            .run(async move |state| Ok(convert_all(state.messenger.devices(&user).await?)))
            .await
    }

    /// A link with which others can start a conversation with this user anonymously, that is,
    /// without identifying themselves to the servers.
    pub async fn contact_code(&self) -> Result<String, OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.contact_code().await?.to_string())).await
    }

    /// Marks the keys in `user`'s contact code as verified. From now on, requests about that user
    /// are anonymous while the servers accept the access key. A browser, however, sends them over
    /// the same connections as identified requests.
    ///
    /// Fails with `ContactCodeMismatch`, and stores nothing, if the code is another user's. If the
    /// code is out of date, the call fails with `AccountMismatch`, or with `KeysUnavailable` if the
    /// option `token_fallback` is off. An outdated code is stored anyway, and messages to the user
    /// wait.
    pub async fn add_contact(&self, user: String, code: String) -> Result<(), OncekeyError> {
        let code = parse("the code", &code)?;
        self.worker
            .run(async move |state| Ok(state.messenger.add_contact(&user, &code).await?))
            .await
    }

    /// Rotates the access key, so that the old one, which is also in old contact codes, allows no
    /// more anonymous requests. Empty the outbox next: it sends the new key to all contacts who are
    /// not blocked.
    pub async fn rotate_access_key(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.rotate_access_key().await?)).await
    }

    /// Allows identified requests about one user whose access key is refused, although the option
    /// `token_fallback` is off. Such requests show the servers that the two users are in contact.
    pub async fn allow_identified_lookup(&self, user: String) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |state| Ok(state.messenger.allow_identified_lookup(&user).await?))
            .await
    }

    /// All open sessions, sorted by user and device.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, OncekeyError> {
        self.worker.run(async |state| Ok(convert_all(state.messenger.sessions().await?))).await
    }

    /// Erases the keys of all sessions with a user, and returns how many there were. The next
    /// message starts new ones.
    pub async fn end_sessions(&self, user: String) -> Result<u32, OncekeyError> {
        let ended = self
            .worker
            .run(async move |state| Ok(state.messenger.end_sessions(&user).await?))
            .await?;
        Ok(ended.try_into().unwrap_or(u32::MAX))
    }

    /// Exports the device's identity and contacts, without messages, encrypted under `secret` for
    /// `restore`. Whoever can decrypt the backup can impersonate the device.
    pub async fn backup(&self, secret: StoreSecret) -> Result<Vec<u8>, OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.backup(secret.parse()?).await?)).await
    }

    /// Encrypts the folder under another passphrase or key. Whoever can open an earlier copy still
    /// has the device's keys, so remove a device whose folder was stolen.
    pub async fn change_secret(&self, secret: StoreSecret) -> Result<(), OncekeyError> {
        self.worker
            .run(async |state| Ok(state.messenger.change_secret(secret.parse()?).await?))
            .await
    }

    /// Recovers a folder that was restored from an old copy, after the error `RestoredCopy`. It
    /// discards the prekeys and sessions, and publishes new keys.
    pub async fn recover(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |state| Ok(state.messenger.recover().await?)).await
    }
}

impl Messenger {
    async fn new(worker: Worker) -> Result<Self, OncekeyError> {
        let address = worker.run(async |state| Ok(state.messenger.address().to_string())).await?;
        Ok(Self { worker, address })
    }
}

fn convert_all<T>(values: Vec<impl Into<T>>) -> Vec<T> {
    values.into_iter().map(Into::into).collect()
}
