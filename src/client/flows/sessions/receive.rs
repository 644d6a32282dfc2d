//! Opens first messages. The plaintext is released only after the one transaction that remembers the
//! handshake, erases the one-time prekey's secret and stores the session.

use std::fmt;

use oncekey_types::SignedPreKeyId;
use oncekey_x3dh::{
    Address, AppAd, Failure, ReceivedMessage,
    responder::{Delivered, Opened, Payload},
};

use super::{ReceiveError, sender::refusal};
use crate::{
    check::Standing,
    flows::Client,
    keystore::{KeyStoreError, MissingPreKey, OneTimePreKeyRecord, Session},
    protocol::{Change, HeldSignedPreKey},
    transport::Transport,
};

/// What came of a first message.
pub enum Received {
    /// It opened, for the first and only time.
    New { payload: Payload, session: Session },
    /// It was delivered before. If a process ended between delivery and whatever the application does with a
    /// payload, the payload is lost: ask for it again in the session.
    Duplicate { session: Session },
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, session) = match self {
            Self::New { session, .. } => ("New", session),
            Self::Duplicate { session } => ("Duplicate", session),
        };
        f.debug_struct(name).field("session", session).finish_non_exhaustive()
    }
}

impl<T: Transport> Client<T> {
    /// Opens a first message and asks the servers whether its sender is a device of the user that it
    /// names. Uses none of the sender's one-time prekeys. After an error, the message may be received again.
    ///
    /// [`Session::peer`] says whether the sender is verified. If no server answers, the servers
    /// disagree or their answer is refused, it is not: see [`verify_peer`](Self::verify_peer).
    pub async fn receive(&self, message: &[u8], app_ad: &[u8]) -> Result<Received, ReceiveError> {
        let result = async {
            let first = self.open_first(message, app_ad)?;
            let standing = match &first {
                First::Opened(opened) => {
                    self.sender_standing(opened.sender(), opened.sender_identity()).await?
                }
                First::Duplicate(_) => Standing::Unknown,
            };
            self.accept_first(first, &standing, message, app_ad)
        };
        self.counted(result.await)
    }

    /// Opens a first message without asking any server. [`Session::peer`] is unverified, because the
    /// device may have been removed since it last wrote. After an error, the message may be received again.
    pub fn receive_offline(&self, message: &[u8], app_ad: &[u8]) -> Result<Received, ReceiveError> {
        let first = self.open_first(message, app_ad);
        self.counted(
            first.and_then(|first| self.accept_first(first, &Standing::Unknown, message, app_ad)),
        )
    }

    /// The address that the sender of a first message claims; not verified.
    pub fn claimed_sender(&self, message: &[u8]) -> Result<Address, ReceiveError> {
        let received = ReceivedMessage::parse(message, self.address())?;
        Ok(received.message().sender().clone())
    }

    fn counted(&self, result: Result<Received, ReceiveError>) -> Result<Received, ReceiveError> {
        match &result {
            Ok(Received::New { .. }) => {}
            Ok(Received::Duplicate { .. }) => self.count(Failure::Replay),
            Err(error) => {
                if let Some(failure) = error.failure() {
                    self.count(failure);
                }
                if let ReceiveError::IdentityChanged(changed) = error {
                    self.store.notice(&Change::Identity((**changed).clone()), self.now())?;
                }
            }
        }
        result
    }

    /// Decrypts a first message. Changes nothing.
    fn open_first(&self, message: &[u8], app_ad: &[u8]) -> Result<First, ReceiveError> {
        let app_ad = AppAd::new(app_ad)?;
        let received = ReceivedMessage::parse(message, self.address())?;
        let spk = self.retained(received.message().signed_prekey_id())?;
        let opk = match received.message().one_time_prekey_id() {
            Some(id) => Some((id, self.store.one_time_prekey(id)?)),
            None => None,
        };
        let public = match &opk {
            None => None,
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(*pair.public()),
            Some((_, OneTimePreKeyRecord::Used(public))) => Some(*public),
            Some((id, OneTimePreKeyRecord::Gone(why))) => {
                return Err(ReceiveError::OpkUnknown { id: *id, why: *why });
            }
        };
        // A replay names a key that is used: look for it before refusing that.
        let dedup = received.dedup_key(spk.pair.public(), public.as_ref());
        if let Some(session) = self.store.accepted(&dedup)? {
            return Ok(First::Duplicate(Box::new(session)));
        }
        let opk = match opk {
            Some((_, OneTimePreKeyRecord::Held(pair))) => Some(pair),
            Some((id, _)) => return Err(ReceiveError::OpkAlreadyUsed { id }),
            None => None,
        };
        let kem = received.message().kem_prekey_id().map(|_| &spk.kem);
        let opened = received.open(self.device.local(), &spk.pair, opk.as_ref(), kem, app_ad)?;
        Ok(First::Opened(Box::new(opened)))
    }

    /// Accepts an opened message. When another task was faster, perhaps with the same message, opens it
    /// again to see what has changed.
    fn accept_first(
        &self,
        first: First,
        standing: &Standing,
        message: &[u8],
        app_ad: &[u8],
    ) -> Result<Received, ReceiveError> {
        match self.accept(first, standing) {
            Err(ReceiveError::Store(KeyStoreError::Stale)) => {
                self.accept(self.open_first(message, app_ad)?, standing)
            }
            result => result,
        }
    }

    /// Accepts an opened message, if its sender may be who it claims to be.
    fn accept(&self, first: First, standing: &Standing) -> Result<Received, ReceiveError> {
        let opened = match first {
            First::Opened(opened) => opened,
            First::Duplicate(session) => return Ok(Received::Duplicate { session: *session }),
        };
        let (peer, offered) = (opened.sender().clone(), *opened.sender_identity());
        self.check_sender(&peer, &offered, standing)?;
        let expected = self.expected(&peer)?;
        let accepted = opened
            .accept(&expected.as_expectations())
            .map_err(|error| refusal(error, expected.identity, &peer, &offered))?;
        let mut session = None;
        let Delivered { payload, .. } = accepted.commit(|commit| {
            session = Some(self.store.accept(commit, standing.vouched(), self.now())?);
            Ok::<_, KeyStoreError>(())
        })?;
        let session = session.ok_or(KeyStoreError::Stale)?;
        Ok(Received::New { payload, session })
    }

    /// The signed prekey, current or retained.
    fn retained(&self, id: SignedPreKeyId) -> Result<HeldSignedPreKey, ReceiveError> {
        let why = match self.store.signed_prekey(id)? {
            Ok(spk) => match spk.replaced {
                Some(replaced) if !self.config.lifetimes.is_retained(&spk, self.now()) => {
                    MissingPreKey::Expired { replaced }
                }
                Some(_) | None => return Ok(spk),
            },
            Err(why) => why,
        };
        Err(ReceiveError::UnknownSpk { id, why })
    }
}

enum First {
    Duplicate(Box<Session>),
    Opened(Box<Opened>),
}
