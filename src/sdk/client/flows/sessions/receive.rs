//! Receives the first message of a handshake, in three steps: open it, look up its sender, and
//! accept it.
//!
//! The message proves that its sender has an identity key. It does not prove whose key that is, or
//! that the device still belongs to its user. So the user's device list is looked up for each new
//! session, and the [`Gate`] checks the sender against it.
//!
//! Opening decrypts the message and changes nothing, so a forged message cannot use up a one-time
//! prekey. Accepting is one transaction that remembers the handshake, erases the one-time prekey's
//! secret and stores the session. Only then is the plaintext released, so no crash can make a
//! message arrive twice.

use std::{fmt, sync::Arc};

use oncekey_trust::{
    Gate, Traffic,
    protocol::{PeerDevice, Reason, wire},
};
use oncekey_types::{SignedPreKeyId, TimestampMs};
use oncekey_x3dh::{
    AppAd, Expectations, Failure, ReceivedMessage,
    keys::{KemPreKeyId, KemPreKeyPair, SignedPreKeyPair},
    responder::{Delivered, Opened, Payload},
};

use super::ReceiveError;
use crate::{
    flows::{Core, Directory, ListError},
    keystore::{
        KemPreKeyRecord, KeyStoreError, MissingPreKey, OneTimePreKeyRecord, Peer, Session,
        SignedPreKeyRecord, SqliteKeyStore,
    },
    protocol::{Device, HeldSignedPreKey, Lifetimes},
};

/// A first message that was accepted, now or earlier.
pub enum ReceivedHandshake {
    /// The message is delivered, for the first and only time.
    New {
        /// The plaintext that the sender gave to [`initiate`](crate::handshake::Client::initiate).
        payload: Payload,
        /// The new session. Show the sender's name only if the session's peer is confirmed.
        session: Session,
    },
    /// The message was delivered before, and its payload is not returned again. If the process
    /// ended before the application had stored the payload, ask the peer for it again in the
    /// session.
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

/// Receives one first message for a `Client`.
pub(in crate::flows) struct Responder<'a> {
    core: &'a Core,
    incoming: Incoming,
    arrived: TimestampMs,
    /// Whether a lookup of the sender's user has succeeded, with a quorum, since the message
    /// arrived.
    is_looked_up: bool,
}

impl<'a> Responder<'a> {
    pub(in crate::flows) fn new(core: &'a Core, message: &[u8], app_ad: &[u8]) -> Self {
        let incoming = Incoming {
            message: message.into(),
            app_ad: app_ad.into(),
            device: Arc::clone(&core.device),
            lifetimes: core.config.lifetimes,
        };
        Self { core, incoming, arrived: core.now(), is_looked_up: false }
    }

    /// Decrypts the message, looks up the user whom its sender names, and stores the session.
    pub(in crate::flows) async fn receive(mut self) -> Result<ReceivedHandshake, ReceiveError> {
        let incoming = self.incoming.clone();
        let opening = self.core.run_on_store(move |store| Ok(incoming.open(store))).await?;

        // Only a message that could be decrypted causes a lookup. A failed lookup is not an error
        // here: `check_sender` decides what follows from it.
        if let Ok(Opening::Decrypted(opened, _)) = &opening
            && let Some(user) = opened.sender().user_id()
        {
            let directory = Directory::new(self.core);
            directory.make_known(&user).await?;
            self.is_looked_up = match directory.refresh(&user).await {
                Ok(record) => record.failure().is_none(),
                Err(ListError::Store(error)) => return Err(error.into()),
                Err(_) => false,
            };
        }

        // There is no `await` from here on, so the future cannot be dropped between storing the
        // session and returning the payload.
        self.count_failure(opening.and_then(|opening| self.accept(opening)))
    }

    pub(in crate::flows) fn receive_offline(self) -> Result<ReceivedHandshake, ReceiveError> {
        let opening = self.incoming.open(&self.core.store);
        self.count_failure(opening.and_then(|opening| self.accept(opening)))
    }

    /// Commits an opened message, and retries once after a race with another task.
    fn accept(&self, opening: Opening) -> Result<ReceivedHandshake, ReceiveError> {
        match self.commit(opening) {
            // Since we opened the message, another task has accepted it or erased one of its
            // prekeys. Opening it again tells a duplicate from a missing prekey.
            Err(ReceiveError::Store(KeyStoreError::Stale)) => {
                self.commit(self.incoming.open(&self.core.store)?)
            }
            committed => committed,
        }
    }

    /// Stores the session and erases its one-time prekeys, if the gate allows the sender.
    fn commit(&self, opening: Opening) -> Result<ReceivedHandshake, ReceiveError> {
        let opened = match opening {
            Opening::Decrypted(opened, _) => opened,
            Opening::Duplicate(session) => {
                return Ok(ReceivedHandshake::Duplicate { session: *session });
            }
        };

        let sender = PeerDevice {
            user: opened.sender().user_id().ok_or(ReceiveError::Untrusted(Reason::UnknownUser))?,
            device: opened.sender().device(),
            identity: *opened.sender_identity(),
        };

        // We pass no expected identity, because the gate checks the identity below. `accept` then
        // fails only for a kind of identity key that no device of this library has.
        let accepted = opened.accept(&Expectations::default());
        let accepted = accepted.map_err(|_| ReceiveError::Untrusted(Reason::NotListed))?;

        // The gate is asked inside the transaction, so that the trust record cannot change in
        // between. `commit` releases the payload only if that transaction succeeds.
        let check = |record| self.check_sender(&Directory::new(self.core).gate_of(record), &sender);
        let mut session = None;
        let Delivered { payload, .. } = accepted.commit(|commit| {
            let verdict = self.core.store.accept(commit, self.core.now(), check)?;
            session = Some(verdict.map_err(ReceiveError::Untrusted)?);
            Ok::<_, ReceiveError>(())
        })?;
        Ok(ReceivedHandshake::New { payload, session: session.ok_or(KeyStoreError::Stale)? })
    }

    /// Decides whether the sender is confirmed, unverified or refused.
    ///
    /// The sender is confirmed only if a lookup since the message arrived has shown it as
    /// registered. If the sender cannot be checked now, a messenger would store the message for
    /// later. A `Client` has no such queue, so it starts an unverified session, unless a pinned
    /// device list lacks the sender.
    fn check_sender(&self, gate: &Gate, sender: &PeerDevice) -> Result<Peer, Reason> {
        let is_current = self.is_looked_up && gate.is_registered(sender.device);
        let fits_list =
            gate.list().is_none_or(|list| list.has_current(sender.device, &sender.identity));
        let unverified = Peer::Unverified { claimed: sender.address() };

        match gate.check_sender(sender, Traffic::Payload, self.arrived) {
            Ok(()) if is_current => Ok(Peer::Confirmed(sender.address())),
            Ok(()) => Ok(unverified),
            Err(Reason::Unavailable | Reason::Unconfirmed | Reason::AccessKeyRefused)
                if fits_list =>
            {
                Ok(unverified)
            }
            Err(reason) => Err(reason),
        }
    }

    /// Counts failures and replays for the next report to the servers.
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
            self.core.count(failure);
        }
        result
    }
}

/// Decrypts a first message and returns it with its signed prekey; none if it was accepted before.
/// Changes nothing.
pub(crate) fn open_handshake(
    store: &SqliteKeyStore,
    device: &Arc<Device>,
    lifetimes: Lifetimes,
    message: &[u8],
    app_ad: &[u8],
) -> Result<Option<(Opened, SignedPreKeyPair)>, ReceiveError> {
    let device = Arc::clone(device);
    let incoming = Incoming { message: message.into(), app_ad: app_ad.into(), device, lifetimes };
    Ok(match incoming.open(store)? {
        Opening::Decrypted(opened, signed_prekey) => Some((*opened, signed_prekey)),
        Opening::Duplicate(_) => None,
    })
}

/// A first message with everything that is needed to open and accept it. The struct owns its data,
/// so that it can move to a blocking thread.
#[derive(Clone)]
struct Incoming {
    message: Arc<[u8]>,
    app_ad: Arc<[u8]>,
    device: Arc<Device>,
    lifetimes: Lifetimes,
}

enum Opening {
    /// The handshake was accepted before, and has started this session.
    Duplicate(Box<Session>),
    Decrypted(Box<Opened>, SignedPreKeyPair),
}

impl Incoming {
    /// Loads the prekeys that the message names, checks for a replay, and decrypts the message.
    /// Changes nothing in the key store.
    fn open(&self, store: &SqliteKeyStore) -> Result<Opening, ReceiveError> {
        let app_ad = AppAd::new(&self.app_ad)?;
        let received = ReceivedMessage::parse(&self.message, self.device.address())?;

        // Load the prekeys. A used one-time prekey still has its public key, which is needed to
        // recognize a replay.
        let spk = self.signed_prekey(store, received.message().signed_prekey_id())?;
        let opk = match received.message().one_time_prekey_id() {
            Some(id) => Some((id, store.one_time_prekey(id)?)),
            None => None,
        };
        let opk_public = match &opk {
            None => None,
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(*pair.public()),
            Some((_, OneTimePreKeyRecord::Used(public))) => Some(*public),
            Some((id, OneTimePreKeyRecord::Gone(why))) => {
                return Err(ReceiveError::UnknownOneTimePreKey { id: *id, why: *why });
            }
        };

        // A replay names a used one-time prekey, so look for a replay before refusing the message
        // for that reason.
        let dedup = received.dedup_key(spk.pair.public(), opk_public.as_ref());
        if let Some(session) = store.accepted(&dedup)? {
            return Ok(Opening::Duplicate(Box::new(session)));
        }

        // This is a new handshake, so its one-time prekeys must be unused.
        let opk = match opk {
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(pair),
            Some((id, _)) => return Err(ReceiveError::OneTimePreKeyAlreadyUsed { id }),
            None => None,
        };
        let kem = kem_prekey(store, received.message().kem_prekey_id(), spk.kem)?;

        let opened =
            received.open(self.device.local(), &spk.pair, opk.as_ref(), kem.as_ref(), app_ad)?;
        Ok(Opening::Decrypted(Box::new(opened), spk.pair))
    }

    /// Returns the signed prekey if it is current or still within its retention period. The period
    /// is checked here, because the secret stays in the key store until the next maintenance erases
    /// it.
    fn signed_prekey(
        &self,
        store: &SqliteKeyStore,
        id: SignedPreKeyId,
    ) -> Result<HeldSignedPreKey, ReceiveError> {
        let why = match store.signed_prekey(id)? {
            SignedPreKeyRecord::Held(spk) => match spk.replaced {
                Some(replaced) if !store.is_retained(replaced, &self.lifetimes)? => {
                    MissingPreKey::Expired { replaced }
                }
                Some(_) | None => return Ok(*spk),
            },
            SignedPreKeyRecord::Gone(why) => why,
        };
        Err(ReceiveError::UnknownSignedPreKey { id, why })
    }
}

/// Returns the KEM prekey that a first message names, if any. `last_resort` is the KEM prekey that
/// belongs to the message's signed prekey. Check for a replay before calling this, because a replay
/// names a key that is already used.
fn kem_prekey(
    store: &SqliteKeyStore,
    named: Option<KemPreKeyId>,
    last_resort: KemPreKeyPair,
) -> Result<Option<KemPreKeyPair>, ReceiveError> {
    let Some(named) = named else { return Ok(None) };
    let Some(id) = wire::one_time_kem_id(named) else { return Ok(Some(last_resort)) };
    match store.one_time_kem_prekey(id)? {
        KemPreKeyRecord::Held(pair) => Ok(Some(*pair)),
        KemPreKeyRecord::Used => Err(ReceiveError::KemPreKeyAlreadyUsed { id }),
        KemPreKeyRecord::Gone(why) => Err(ReceiveError::UnknownKemPreKey { id, why }),
    }
}
