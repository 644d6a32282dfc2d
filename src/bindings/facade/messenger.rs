//! The methods that every language gets. Each converts its arguments, and runs on the worker.

use std::time::{Duration, SystemTime};

use oncekey_client as client;

use crate::{
    Decision, DeviceInfo, Envelope, Item, LeftOut, OncekeyError, Options, Question, Received,
    SafetyNumber, SessionInfo, Unlock, items::time, options::parse, tickets::Queue, worker::Worker,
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
    pairing_code: String,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl Messenger {
    /// Opens the device in `folder`, and creates both if they are not there. It asks no server; call `sync` next.
    ///
    /// `address` is the user's name and a number that none of its other devices has, such as `ann/1`. It fails with
    /// `Locked`, `InUse` or `OtherDevice`.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn open(
        folder: String,
        address: String,
        unlock: Unlock,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            let address: client::Address = parse("the address", &address)?;
            let nodes = options.transport(&String::from_utf8_lossy(address.user()))?;
            Ok(client::Messenger::open(folder, unlock.parse()?, nodes, address, options.config()?)
                .await?)
        });
        Self::over(worker.await?).await
    }

    /// Creates the device of a `backup` in an empty folder. Call `sync` next. Messages that were sent to the old folder
    /// are asked for again. It fails with `Locked` if `backup_unlock` is wrong. A restore that is cancelled goes on; if its
    /// repetition fails with `OtherDevice`, `open` the folder.
    #[cfg_attr(feature = "uniffi", uniffi::constructor)]
    pub async fn restore(
        folder: String,
        backup: Vec<u8>,
        backup_unlock: Unlock,
        unlock: Unlock,
        options: Options,
    ) -> Result<Self, OncekeyError> {
        let worker = Worker::start(options.tokens.clone(), async move || {
            // The user's name is still encrypted.
            let nodes = options.transport("restored")?;
            let backup = (backup, backup_unlock.parse()?);
            Ok(client::Messenger::restore(
                folder,
                unlock.parse()?,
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
    /// It fails with `NotPaired`, `RestoredCopy` or `Token`. After `Unavailable`, call it again in a minute;
    /// conversations go on meanwhile.
    pub async fn sync(&self) -> Result<Duration, OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.sync().await?)).await
    }

    /// Sends `text`, of up to 64 KiB, to all devices of about 400 users at most, and to the own other devices. Empty the
    /// outbox next.
    ///
    /// `id` names the message, with up to 64 bytes. A call with the same id sends nothing twice, for 90 days; with another
    /// text it fails with `IdUsed`.
    ///
    /// Returns who is left out so far; usually nobody. The messenger sends the text when it can, and reports in the inbox
    /// if it gives up.
    pub async fn send(
        &self,
        id: String,
        to: Vec<String>,
        text: Vec<u8>,
    ) -> Result<Vec<LeftOut>, OncekeyError> {
        self.worker.run(async move |it| Ok(all(it.chat.send(&id, &to, text).await?))).await
    }

    /// The envelopes to carry, the oldest first. Put each into the mailbox that it names, then call `sent`.
    ///
    /// Call it after every other call, since receipts travel in envelopes, too. Do not keep the result for later: each
    /// call leaves out the devices that are no longer trusted.
    pub async fn outbox(&self) -> Result<Vec<Envelope>, OncekeyError> {
        self.worker
            .run(async |it| {
                let envelopes = it.chat.outbox().await?.into_iter();
                Ok(envelopes.map(|envelope| Envelope::new(envelope, &it.tickets)).collect())
            })
            .await
    }

    /// Takes an envelope out of this messenger's outbox, because the mailbox has stored it.
    pub async fn sent(&self, envelope: Envelope) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |it| {
                let number = it.tickets.number(Queue::Outbox, &envelope.ticket)?;
                Ok(it.chat.sent_by_number(number).await?)
            })
            .await
    }

    /// Takes the bytes of an envelope from this device's mailbox. They may come late, twice and in any order. Unless this
    /// fails, the mailbox may forget them. Empty the outbox and the inbox after the last one.
    pub async fn receive(&self, envelope: Vec<u8>) -> Result<Received, OncekeyError> {
        self.worker.run(async move |it| Ok(it.chat.receive(&envelope).await?.into())).await
    }

    /// What there is to show: first the questions, then the rest as it has arrived. Store or show each item, then call
    /// `done`. It asks no server.
    pub async fn inbox(&self) -> Result<Vec<Item>, OncekeyError> {
        self.worker
            .run(async |it| {
                let items = it.chat.inbox().await?.into_iter();
                Ok(items.map(|item| Item::new(item, &it.tickets)).collect())
            })
            .await
    }

    /// Takes an item out of this messenger's inbox, and erases its text. This accepts no new key or device: such a
    /// question stays among the `questions`.
    pub async fn done(&self, item: Item) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |it| {
                if let Ok(question) = it.tickets.question(&item.ticket) {
                    return Ok(it.chat.done(&client::Item::Question(question)).await?);
                }
                Ok(it.chat.done_by_number(it.tickets.number(Queue::Inbox, &item.ticket)?).await?)
            })
            .await
    }

    /// All questions without an answer, also those that the inbox has shown already.
    pub async fn questions(&self) -> Result<Vec<Question>, OncekeyError> {
        self.worker
            .run(async |it| {
                let questions = it.chat.questions().await?;
                Ok(questions.iter().map(|question| Question::new(question, &it.tickets)).collect())
            })
            .await
    }

    /// Stores the user's answer, and lets the messages go on that have waited for it. It fails with `QuestionClosed` if
    /// the keys have changed again since the question was shown.
    pub async fn answer(&self, question: Question, decision: Decision) -> Result<(), OncekeyError> {
        self.worker
            .run(async move |it| {
                Ok(it.chat.answer(&it.tickets.question(&question.ticket)?, decision.into()).await?)
            })
            .await
    }

    /// The number that the own user and another compare in person. It covers all their devices, and changes only when
    /// one of them starts over. It fails with `Keys` if the user's keys cannot be had.
    pub async fn safety_number(&self, user: String) -> Result<SafetyNumber, OncekeyError> {
        self.worker.run(async move |it| Ok(it.chat.safety_number(&user).await?.into())).await
    }

    /// What a new device shows, as text or QR code, to its user's first device, which gives it to `add_device`. It must
    /// not travel through a server, which could replace it.
    pub fn pairing_code(&self) -> String {
        self.pairing_code.clone()
    }

    /// Adds the device that shows this pairing code to the user's signed list. The new device calls `sync`, and gets the
    /// contacts after this device's next `sync`. It fails with `NoAccountKey` except on the first device.
    pub async fn add_device(&self, code: String) -> Result<(), OncekeyError> {
        let code = parse("the code", &code)?;
        self.worker.run(async move |it| Ok(it.chat.add_device(&code).await?)).await
    }

    /// Takes an own device off the signed list and off the servers. Empty the outbox next: it notifies the contacts. After
    /// a theft, call `replace_access_key`, too. It fails with `NoAccountKey` or `NoSuchDevice`.
    pub async fn remove_device(&self, device: u32) -> Result<(), OncekeyError> {
        self.worker.run(async move |it| Ok(it.chat.remove_device(device).await?)).await
    }

    /// Gives the user a new account key with this device as the only one, because the first device is lost. The token
    /// needs the scope for that. While other devices may object, this returns a time; call it again then.
    pub async fn start_over(&self) -> Result<Option<SystemTime>, OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.start_over().await?.map(time))).await
    }

    /// The devices of a user, as the servers show them now or else as they were last known. It fails with `Keys` if none
    /// are known.
    pub async fn devices(&self, user: String) -> Result<Vec<DeviceInfo>, OncekeyError> {
        self.worker.run(async move |it| Ok(all(it.chat.devices(&user).await?))).await
    }

    /// The link with which others begin a conversation with this user without telling the servers who they are.
    pub async fn contact_code(&self) -> Result<String, OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.contact_code().await?.to_string())).await
    }

    /// Pins the keys of the user who has made this contact code, and returns the user's name. From now on, no request
    /// about that user has this device's name. It fails with `Keys` or `OtherAccount` if the code is out of date.
    pub async fn add_contact(&self, code: String) -> Result<String, OncekeyError> {
        let code: client::ContactCode = parse("the code", &code)?;
        let user = code.user().as_str().to_owned();
        self.worker.run(async move |it| Ok(it.chat.add_contact(&code).await?)).await?;
        Ok(user)
    }

    /// Ends the old contact codes. Empty the outbox next: it gives the new access key to everybody that this user has
    /// written to, except up to 120 users in `shut_out`. This stops their nameless requests, not their messages. A later
    /// `send` to one of them lets that user back in.
    pub async fn replace_access_key(&self, shut_out: Vec<String>) -> Result<(), OncekeyError> {
        self.worker.run(async move |it| Ok(it.chat.replace_access_key(&shut_out).await?)).await
    }

    /// Forgets a user's access key and asks for the user by name, which shows the servers that the two are in contact.
    pub async fn use_name(&self, user: String) -> Result<(), OncekeyError> {
        self.worker.run(async move |it| Ok(it.chat.use_name(&user).await?)).await
    }

    /// All sessions that have not ended, by user and device.
    pub async fn sessions(&self) -> Result<Vec<SessionInfo>, OncekeyError> {
        self.worker.run(async |it| Ok(all(it.chat.sessions().await?))).await
    }

    /// Erases the keys of all sessions with a user, and returns how many there were. The next text starts new ones.
    pub async fn end_sessions(&self, user: String) -> Result<u32, OncekeyError> {
        let ended = self.worker.run(async move |it| Ok(it.chat.end_sessions(&user).await?)).await?;
        Ok(ended.try_into().unwrap_or(u32::MAX))
    }

    /// The device's identity and contacts, without messages, encrypted for `restore`. Whoever can open it can act as the
    /// device. Make a new one after `replace_access_key`.
    pub async fn backup(&self, unlock: Unlock) -> Result<Vec<u8>, OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.backup(unlock.parse()?).await?)).await
    }

    /// Locks the folder under another passphrase or key. An attacker who opens an earlier copy can also read later ones,
    /// so remove a device whose folder was stolen.
    pub async fn change_lock(&self, unlock: Unlock) -> Result<(), OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.change_lock(unlock.parse()?).await?)).await
    }

    /// Makes a folder usable again after `RestoredCopy`: discards its prekeys and sessions, and publishes new keys.
    pub async fn recover(&self) -> Result<(), OncekeyError> {
        self.worker.run(async |it| Ok(it.chat.recover().await?)).await
    }
}

impl Messenger {
    async fn over(worker: Worker) -> Result<Self, OncekeyError> {
        let names = worker.run(async |it| {
            Ok((it.chat.address().to_string(), it.chat.pairing_code().to_string()))
        });
        let (address, pairing_code) = names.await?;
        Ok(Self { worker, address, pairing_code })
    }
}

fn all<T>(values: Vec<impl Into<T>>) -> Vec<T> {
    values.into_iter().map(Into::into).collect()
}
