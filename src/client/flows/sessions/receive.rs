//! Receives first messages, in three steps: open, ask who the sender is, accept.
//!
//! Opening decrypts the message and changes nothing, so a forged message cannot use up a one-time prekey. Accepting is
//! one transaction that remembers the handshake, erases the one-time prekey's secret and stores the session. Only then
//! is the plaintext released, so no crash can make a message arrive twice.

use std::{fmt, sync::Arc};

use oncekey_types::{SignedPreKeyId, TimestampMs};
use oncekey_x3dh::{
    AppAd, Failure, ReceivedMessage,
    keys::SignedPreKeyPair,
    responder::{Delivered, Opened, Payload},
};

use super::{
    ReceiveError, kem,
    sender::{Pins, check_sender},
};
use crate::{
    flows::Client,
    keystore::{
        KeyStoreError, MissingPreKey, OneTimePreKeyRecord, Session, SignedPreKeyRecord,
        SqliteKeyStore,
    },
    protocol::{Device, HeldSignedPreKey, Lifetimes},
    trust::{Evidence, KeyStatus},
};

/// A first message that was accepted, now or earlier.
pub enum ReceivedHandshake {
    /// The message is delivered, for the first and only time.
    New {
        /// The plaintext that the sender gave to [`initiate`](Client::initiate).
        payload: Payload,
        /// The new session. Show the sender's name only if its peer is verified.
        session: Session,
    },
    /// It was delivered before. If a process ended between delivery and whatever the application does with a
    /// payload, the payload is lost: ask for it again in the session.
    Duplicate {
        /// The session that the message started, as it is now.
        session: Session,
    },
}

impl fmt::Debug for ReceivedHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, session) = match self {
            Self::New { session, .. } => ("New", session),
            Self::Duplicate { session } => ("Duplicate", session),
        };
        f.debug_struct(name).field("session", session).finish_non_exhaustive()
    }
}

impl Client {
    /// Opens a first message and asks the servers whether its sender is a device of the user that it
    /// names. Uses none of the sender's one-time prekeys. `app_ad` must be what the sender gave to
    /// [`initiate`](Self::initiate). After an error, the message may be received again.
    ///
    /// [`Session::peer`] says whether the sender is verified. If no node with a quorum answers, or
    /// the answer is refused, it is not: see [`confirm_peer`](Self::confirm_peer).
    ///
    /// # Cancellation
    ///
    /// Dropping the future loses nothing: the session is stored in the step that returns the payload. For that, this
    /// one transaction runs on the calling thread, and blocks it until the disk has synced.
    pub async fn receive(
        &self,
        message: &[u8],
        app_ad: &[u8],
    ) -> Result<ReceivedHandshake, ReceiveError> {
        let incoming = self.incoming(message, app_ad);
        let accepted = async {
            let opening = incoming.clone();
            let opening = self.run_on_store(move |store| Ok(opening.open(store))).await??;
            let key_status = match &opening {
                Opening::Decrypted(opened, _) => {
                    self.sender_key_status(opened.sender(), opened.sender_identity()).await?
                }
                Opening::Duplicate(_) => KeyStatus::Unknown,
            };
            // The servers may have taken seconds to answer.
            Incoming { now: self.now(), ..incoming }.accept(&self.store, opening, &key_status)
        };
        self.count_failure(accepted.await)
    }

    /// Opens a first message without asking any server, and blocks until the session is on disk. [`Session::peer`] is
    /// unverified, because the device may have been removed since it last wrote. After an error, the message may be
    /// received again.
    #[doc(hidden)]
    pub fn receive_offline(
        &self,
        message: &[u8],
        app_ad: &[u8],
    ) -> Result<ReceivedHandshake, ReceiveError> {
        let incoming = self.incoming(message, app_ad);
        let opening = incoming.open(&self.store);
        let accepted =
            opening.and_then(|opening| incoming.accept(&self.store, opening, &KeyStatus::Unknown));
        self.count_failure(accepted)
    }

    fn incoming(&self, message: &[u8], app_ad: &[u8]) -> Incoming {
        Incoming {
            message: message.into(),
            app_ad: app_ad.into(),
            device: Arc::clone(&self.device),
            lifetimes: self.config.lifetimes,
            now: self.now(),
        }
    }

    /// Counts failures and replays, for the device's report.
    fn count_failure(
        &self,
        result: Result<ReceivedHandshake, ReceiveError>,
    ) -> Result<ReceivedHandshake, ReceiveError> {
        let failure = match &result {
            Ok(ReceivedHandshake::New { .. }) => None,
            Ok(ReceivedHandshake::Duplicate { .. }) => Some(Failure::Replay),
            Err(error) => error.failure(),
        };
        if let Some(failure) = failure {
            self.count(failure);
        }
        result
    }
}

/// Decrypts a first message and returns it with its signed prekey; none if it was accepted before. Changes nothing.
pub(crate) fn open_handshake(
    store: &SqliteKeyStore,
    device: &Arc<Device>,
    lifetimes: Lifetimes,
    message: &[u8],
    app_ad: &[u8],
    now: TimestampMs,
) -> Result<Option<(Opened, SignedPreKeyPair)>, ReceiveError> {
    let message = message.into();
    let app_ad = app_ad.into();
    let device = Arc::clone(device);
    Ok(match (Incoming { message, app_ad, device, lifetimes, now }).open(store)? {
        Opening::Decrypted(opened, signed_prekey) => Some((*opened, signed_prekey)),
        Opening::Duplicate(_) => None,
    })
}

/// A first message with everything that is needed to open and accept it. The struct owns its data, so that it can move
/// to a blocking thread.
#[derive(Clone)]
struct Incoming {
    message: Arc<[u8]>,
    app_ad: Arc<[u8]>,
    device: Arc<Device>,
    lifetimes: Lifetimes,
    now: TimestampMs,
}

enum Opening {
    /// The handshake was accepted before, and has started this session.
    Duplicate(Box<Session>),
    Decrypted(Box<Opened>, SignedPreKeyPair),
}

impl Incoming {
    /// Decrypts the message. Changes nothing.
    fn open(&self, store: &SqliteKeyStore) -> Result<Opening, ReceiveError> {
        let app_ad = AppAd::new(&self.app_ad)?;
        let received = ReceivedMessage::parse(&self.message, self.device.address())?;
        let spk = self.signed_prekey(store, received.message().signed_prekey_id())?;
        let opk = match received.message().one_time_prekey_id() {
            Some(id) => Some((id, store.one_time_prekey(id)?)),
            None => None,
        };
        let public = match &opk {
            None => None,
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(*pair.public()),
            Some((_, OneTimePreKeyRecord::Used(public))) => Some(*public),
            Some((id, OneTimePreKeyRecord::Gone(why))) => {
                return Err(ReceiveError::UnknownOneTimePreKey { id: *id, why: *why });
            }
        };
        // A replay names a used one-time prekey, so look for a replay before refusing the message for that reason.
        let dedup = received.dedup_key(spk.pair.public(), public.as_ref());
        if let Some(session) = store.accepted(&dedup)? {
            return Ok(Opening::Duplicate(Box::new(session)));
        }
        let opk = match opk {
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(pair),
            Some((id, _)) => return Err(ReceiveError::OneTimePreKeyAlreadyUsed { id }),
            None => None,
        };
        let kem = kem::named_prekey(store, received.message().kem_prekey_id(), spk.kem)?;
        let opened =
            received.open(self.device.local(), &spk.pair, opk.as_ref(), kem.as_ref(), app_ad)?;
        Ok(Opening::Decrypted(Box::new(opened), spk.pair))
    }

    /// Accepts the opened message. If the sender has a new identity key, it raises an event for the user instead.
    fn accept(
        &self,
        store: &SqliteKeyStore,
        opening: Opening,
        key_status: &KeyStatus,
    ) -> Result<ReceivedHandshake, ReceiveError> {
        let accepted = match self.commit(store, opening, key_status) {
            // Another task was faster, perhaps with the same message. Opening it again shows what has changed.
            Err(ReceiveError::Store(KeyStoreError::Stale)) => {
                self.commit(store, self.open(store)?, key_status)
            }
            committed => committed,
        };
        if let Err(ReceiveError::IdentityChanged(changed)) = &accepted
            && let Some(user) = changed.peer.user_id()
        {
            let evidence = Evidence::IdentityOffered(changed.peer.device(), &changed.offered);
            store.apply(&self.device, &user, evidence, self.now)?;
        }
        accepted
    }

    /// Stores the session, if the sender may be who it claims to be.
    fn commit(
        &self,
        store: &SqliteKeyStore,
        opening: Opening,
        key_status: &KeyStatus,
    ) -> Result<ReceivedHandshake, ReceiveError> {
        let opened = match opening {
            Opening::Decrypted(opened, _) => opened,
            Opening::Duplicate(session) => {
                return Ok(ReceivedHandshake::Duplicate { session: *session });
            }
        };
        let peer = opened.sender().clone();
        let offered = *opened.sender_identity();
        check_sender(store, &peer, &offered, key_status)?;
        let pins = Pins::read(store, &peer)?;
        let accepted = opened
            .accept(&pins.as_expectations())
            .map_err(|error| pins.refusal(error, &peer, &offered))?;
        let mut session = None;
        let Delivered { payload, .. } = accepted.commit(|commit| {
            session = Some(store.accept(commit, key_status.vouched(), self.now)?);
            Ok::<_, KeyStoreError>(())
        })?;
        Ok(ReceivedHandshake::New { payload, session: session.ok_or(KeyStoreError::Stale)? })
    }

    /// The signed prekey, if it is current or still retained. Its secret may be in the key store for longer, until the
    /// next maintenance deletes it.
    fn signed_prekey(
        &self,
        store: &SqliteKeyStore,
        id: SignedPreKeyId,
    ) -> Result<HeldSignedPreKey, ReceiveError> {
        let why = match store.signed_prekey(id)? {
            SignedPreKeyRecord::Held(spk) => match spk.replaced {
                Some(replaced) if !self.lifetimes.is_retained(&spk, store.time().confirmed) => {
                    MissingPreKey::Expired { replaced }
                }
                Some(_) | None => return Ok(*spk),
            },
            SignedPreKeyRecord::Gone(why) => why,
        };
        Err(ReceiveError::UnknownSignedPreKey { id, why })
    }
}
