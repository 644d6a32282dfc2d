//! Checks who sent a first message.
//!
//! A message proves that its sender has an identity key. It does not prove whose key that is, or that the device still
//! belongs to its user. So the servers are asked for each new session, and the [check](crate::trust) of their response
//! decides whether the session's peer counts as verified.

use oncekey_api::Code;
use oncekey_x3dh::{Address, Expectations, bundle::IdentityError, keys::IdentityPublic};

use super::ReceiveError;
use crate::{
    flows::{Client, ListError, calls::is_refused_with},
    keystore::{KeyStoreError, Session, SessionId, SqliteKeyStore},
    protocol::{IdentityChanged, PinnedDeviceList},
    trust::{KeyStatus, TrustRecord},
};

impl Client {
    /// Asks the servers whether the peer of an unverified session is who it claims to be, and updates
    /// the session. It stays unverified when no server answers. None when there is no such session. Fails
    /// when the peer is not who it claims to be.
    pub async fn confirm_peer(&self, id: SessionId) -> Result<Option<Session>, ReceiveError> {
        let session = match self.run_on_store(move |store| store.session(id)).await? {
            Some(session) if session.peer.confirmed().is_none() => session,
            verified => return Ok(verified),
        };
        let peer = session.peer.claimed().clone();
        let identity = session.peer_identity;
        let key_status = self.sender_key_status(&peer, &identity).await?;
        let now = self.now();
        let verify = move |store: &SqliteKeyStore| {
            check_sender(store, &peer, &identity, &key_status)?;
            if let Some(vouched) = key_status.vouched() {
                let is_confirmed = store.confirm(vouched, now)?;
                if !is_confirmed {
                    return Err(ReceiveError::SenderNotConfirmed);
                }
            }
            Ok(store.session(id)?)
        };
        self.run_on_store(move |store| Ok(verify(store))).await?
    }

    /// Asks the servers whether `identity` is the key of `peer`.
    pub(super) async fn sender_key_status(
        &self,
        peer: &Address,
        identity: &IdentityPublic,
    ) -> Result<KeyStatus, KeyStoreError> {
        let Some(user) = peer.user_id() else { return Ok(KeyStatus::NotRegistered) };
        // A malformed path means that no user can have such a name.
        let no_such_user = [Code::UnknownUser, Code::MalformedPath];
        match self.look_up(self.allow_lookup(&user).await?).await {
            Ok(checked) => Ok(checked.sender(peer.device(), identity)),
            Err(ListError::Store(error)) => Err(error),
            Err(ListError::Call(error)) if is_refused_with(&error, &no_such_user) => {
                Ok(KeyStatus::NotRegistered)
            }
            Err(_) => Ok(KeyStatus::Unknown),
        }
    }
}

/// Fails when the servers or the pins contradict the sender.
pub(super) fn check_sender(
    store: &SqliteKeyStore,
    peer: &Address,
    identity: &IdentityPublic,
    key_status: &KeyStatus,
) -> Result<(), ReceiveError> {
    let pins = Pins::read(store, peer)?;
    match (pins.as_expectations().check(peer, identity), key_status) {
        (Err(IdentityError::Kind { .. }), _) => Err(ReceiveError::IdentityKind),
        (_, KeyStatus::NotRegistered) => Err(ReceiveError::SenderNotRegistered),
        (Err(IdentityError::Changed), KeyStatus::Unknown) => Err(ReceiveError::SenderNotConfirmed),
        (Err(error), _) => Err(pins.refusal(error, peer, identity)),
        (Ok(()), _) if pins.record.is_some_and(|record| record.is_unapproved(identity)) => {
            Err(ReceiveError::NotAccepted)
        }
        (Ok(()), _) => Ok(()),
    }
}

/// What the key store has pinned for a peer: its identity key, and its user's device list.
pub(super) struct Pins {
    identity: Option<IdentityPublic>,
    record: Option<TrustRecord>,
}

impl Pins {
    pub(super) fn read(store: &SqliteKeyStore, peer: &Address) -> Result<Self, KeyStoreError> {
        let record = peer.user_id().map(|user| store.trust(&user)).transpose()?;
        let identity = record.as_ref().and_then(|record| record.pinned_identity(peer.device()));
        Ok(Self { identity, record })
    }

    pub(super) fn as_expectations(&self) -> Expectations<'_> {
        Expectations {
            identity: self.identity.as_ref(),
            devices: self.record.as_ref().and_then(TrustRecord::list).map(PinnedDeviceList::list),
        }
    }

    /// The error for a peer whose `offered` key has failed the check against these pins.
    pub(super) fn refusal(
        &self,
        error: IdentityError,
        peer: &Address,
        offered: &IdentityPublic,
    ) -> ReceiveError {
        match (error, self.identity) {
            (IdentityError::Changed, Some(pinned)) => {
                let peer = peer.clone();
                let offered = *offered;
                ReceiveError::IdentityChanged(Box::new(IdentityChanged { peer, pinned, offered }))
            }
            (IdentityError::Kind { .. }, _) => ReceiveError::IdentityKind,
            _ => ReceiveError::IdentityNotListed,
        }
    }
}
