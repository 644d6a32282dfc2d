//! From a handshake to a ratchet, which lives in the key store.

use crate::{
    flows::Client,
    keystore::{Role, SessionId},
    ratchet::{Ratchet, RatchetError},
    transport::Transport,
};

impl<T: Transport> Client<T> {
    /// The ratchet of a session: as it was [saved](Self::save_ratchet) last, or a new one.
    pub fn ratchet(&self, id: SessionId) -> Result<Ratchet, RatchetError> {
        let session = self.session(id)?.ok_or(RatchetError::NoSession)?;
        let (state, saves) = self.store.ratchet(id)?;
        if let Some(state) = state {
            return Ratchet::from_bytes(id, saves, &state);
        }
        let keys = session.keys()?;
        match session.role {
            Role::Initiator => Ratchet::initiator(keys, &self.store.peer_signed_prekey(id)?),
            Role::Responder => {
                let spk = self.store.signed_prekey(session.signed_prekey)?;
                let spk = spk.map_err(|_| RatchetError::SignedPreKeyDeleted)?;
                Ok(Ratchet::responder(keys, &spk.pair))
            }
        }
    }

    /// Saves a ratchet in the key store: after each [`encrypt`](Ratchet::encrypt) before the message is sent,
    /// and after each [`decrypt`](Ratchet::decrypt) before the text is shown.
    ///
    /// [`Stale`](crate::KeyStoreError::Stale) when another task or process has saved it in between. Then drop
    /// what you encrypted, and start again from [`ratchet`](Self::ratchet).
    pub fn save_ratchet(&self, ratchet: &mut Ratchet) -> Result<(), RatchetError> {
        self.store.save_ratchet(ratchet.id, &ratchet.to_bytes()?, ratchet.saves)?;
        ratchet.saves += 1;
        Ok(())
    }
}
