//! How a ratchet is stored.

use oncekey_trust::protocol::{Fingerprint, PeerDevice, SessionId, encoding::encode};
use oncekey_types::{DeviceId, UserId};
use oncekey_x3dh::ratchet::Ratchet;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{KeyStoreError, Role, db::Db, seal::Record};
use crate::protocol::packet::RenewalToken;

/// The peer and the role of a session. They are encrypted and authenticated together with its
/// ratchet, so that an attacker who can write to the file cannot assign the ratchet to another
/// peer.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Binding {
    user: UserId,
    device: DeviceId,
    identity: Fingerprint,
    role: u8,
    /// The token is stored here because it is a secret that must be erased together with the
    /// ratchet.
    pub(super) renewal_token: Option<RenewalToken>,
}

impl Binding {
    pub(super) fn new(peer: &PeerDevice, role: Role, renewal_token: Option<RenewalToken>) -> Self {
        Self {
            user: peer.user.clone(),
            device: peer.device,
            identity: peer.fingerprint(),
            role: role as u8,
            renewal_token,
        }
    }
}

pub(super) fn seal(
    db: Db<'_>,
    id: SessionId,
    binding: &Binding,
    ratchet: &Ratchet,
) -> Result<Vec<u8>, KeyStoreError> {
    let secret = Zeroizing::new([&encode(binding)[..], &ratchet.to_bytes()].concat());
    db.sealer.seal(Record::Ratchet(id), &secret)
}

pub(super) fn open(
    db: Db<'_>,
    id: SessionId,
    sealed: &[u8],
) -> Result<(Binding, Ratchet), KeyStoreError> {
    let record = Record::Ratchet(id);
    let damaged = || KeyStoreError::Damaged { record: record.name() };
    let secret = db.sealer.open(record, sealed)?;
    let (binding, ratchet) = postcard::take_from_bytes(&secret).map_err(|_| damaged())?;
    Ok((binding, Ratchet::from_bytes(ratchet).ok_or_else(damaged)?))
}
