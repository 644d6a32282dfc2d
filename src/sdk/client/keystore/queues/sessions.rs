//! Sessions with a ratchet.
//!
//! A device has one *active* session with a peer, or two if each side has started one. A session
//! that has been replaced is *retired*: it only decrypts late messages, and retransmits the
//! messages that were first sent in it. A session has *ended* once its ratchet is erased. Its row
//! stays for a while, so that a replay of its handshake is recognized.

use oncekey_trust::protocol::{ConfirmedTime, PeerDevice, SessionId};
use oncekey_types::{TimestampMs, UserId};
use oncekey_x3dh::{ratchet::Ratchet, responder::Commit};
use rusqlite::{Params, Row, params};

use super::{QUEUE, Result, Tx, peer, time, time_or_null};
use crate::{
    keystore::{
        KeyStoreError, Peer, Role, Session,
        db::{blob, int},
        handshake,
        ratchet::{self, Binding},
        seal::Record,
        trust::{END_SESSION, WITH_PEER},
    },
    protocol::packet::RenewalToken,
};

/// The maximum number of sessions with one device.
const SESSIONS_PER_DEVICE_MAX: usize = 8;

const SELECT: &str = "SELECT ratchet_sealed, id, role, peer_user AS user, peer_device AS device,
         peer_identity AS identity, first_message, crossed, retired_ms, created_ms
     FROM session WHERE ratchet_sealed NOT NULL";

/// A session that has not ended.
pub(crate) struct RatchetSession {
    pub(crate) id: SessionId,
    pub(crate) peer: PeerDevice,
    pub(crate) role: Role,
    pub(crate) ratchet: Ratchet,
    /// The first message of the handshake. It is `Some` only if this device has started the session
    /// and the peer has not answered yet.
    pub(crate) handshake: Option<Vec<u8>>,
    pub(crate) renewal_token: Option<RenewalToken>,
    /// If both sides started a session at the same time, the session that the peer started before
    /// it knew of this one.
    pub(crate) crossed: Option<SessionId>,
    /// `None` while the session is active. Otherwise when it was retired or last decrypted a
    /// message, whichever is later.
    pub(crate) retired: Option<TimestampMs>,
    pub(crate) began: TimestampMs,
}

impl Tx<'_> {
    /// Stores a handshake that this device starts. Returns false, and stores nothing, if this
    /// device has used the same one-time prekey before. [`begin_session`](Self::begin_session)
    /// turns the handshake into a session.
    pub(crate) fn start_handshake(self, session: &Session, now: TimestampMs) -> Result<bool> {
        if handshake::session_with_same_prekey(self.0, session)?.is_some() {
            return Ok(false);
        }

        let keys = session.keys.as_ref().ok_or(KeyStoreError::Damaged { record: QUEUE })?;
        handshake::insert(self.0, session, keys, None, now)?;
        Ok(true)
    }

    /// Stores a handshake that this device accepts, and erases its one-time prekeys.
    pub(crate) fn accept_handshake(self, commit: &Commit, now: TimestampMs) -> Result<()> {
        handshake::accept(self.0, commit, Peer::Confirmed(commit.sender().clone()), now).map(drop)
    }

    /// Replaces the keys of a handshake by a ratchet. If there would be too many sessions with the
    /// peer, ends the least recently used.
    pub(crate) fn begin_session(self, session: &RatchetSession) -> Result<()> {
        for excess in self.sessions_with(&session.peer)?.iter().skip(SESSIONS_PER_DEVICE_MAX - 1) {
            self.end_session(excess.id)?;
        }
        self.save_session(session)
    }

    pub(crate) fn save_session(self, session: &RatchetSession) -> Result<()> {
        let binding = Binding::new(&session.peer, session.role, session.renewal_token);
        let sql = "UPDATE session SET sealed = NULL, ratchet_sealed = ?2, skipped_s = ?3, first_message = ?4,
                 crossed = ?5, retired_ms = ?6
             WHERE id = ?1";
        let values = params![
            session.id.0,
            ratchet::seal(self.0, session.id, &binding, &session.ratchet)?,
            session.ratchet.oldest_skipped().map(|time| int(time.0)),
            session.handshake.as_ref().map(|message| self.0.sealer.hider.hide(message)),
            session.crossed.map(|id| id.0),
            session.retired.map(|time| int(time.0))
        ];
        self.run(sql, values).map(drop)
    }

    pub(crate) fn retire_sessions(self, peer: &PeerDevice, now: TimestampMs) -> Result<()> {
        let sql =
            format!("UPDATE session SET retired_ms = ?4 WHERE {WITH_PEER} AND retired_ms IS NULL");
        let identity = self.0.hide_key(&peer.identity);
        self.run(&sql, params![self.0.hide_name(&peer.user), peer.device.0, identity, int(now.0)])
            .map(drop)
    }

    pub(crate) fn session(
        self,
        id: SessionId,
        peer: &PeerDevice,
    ) -> Result<Option<RatchetSession>> {
        let sql = format!("{SELECT} AND {WITH_PEER} AND id = ?4");
        let values = params![
            self.0.hide_name(&peer.user),
            peer.device.0,
            self.0.hide_key(&peer.identity),
            id.0
        ];
        Ok(self.open_sessions(&sql, values, |_| Ok(peer.clone()))?.pop())
    }

    /// The active sessions with `peer`, and then the retired ones, the most recently used first.
    pub(crate) fn sessions_with(self, peer: &PeerDevice) -> Result<Vec<RatchetSession>> {
        self.select_sessions(peer, "ORDER BY retired_ms DESC NULLS FIRST, created_ms DESC")
    }

    /// The session to send in. If two are active, this is the one that this device started, because
    /// an attacker who has only the peer's identity key could have started the other.
    pub(crate) fn current_session(self, peer: &PeerDevice) -> Result<Option<RatchetSession>> {
        Ok(self.select_sessions(peer, "AND retired_ms IS NULL ORDER BY role LIMIT 1")?.pop())
    }

    /// The active session with `peer` in which this device has this `role`.
    pub(crate) fn active_session(
        self,
        peer: &PeerDevice,
        role: Role,
    ) -> Result<Option<RatchetSession>> {
        let active = self.select_sessions(peer, "AND retired_ms IS NULL")?;
        Ok(active.into_iter().find(|session| session.role == role))
    }

    pub(crate) fn sessions(self) -> Result<Vec<RatchetSession>> {
        let sql = format!("{SELECT} ORDER BY peer_device, created_ms, id");
        let mut all = self.open_sessions(&sql, [], |row| peer(self.0, row))?;
        all.sort_by(|one, two| one.peer.user.cmp(&two.peer.user));
        Ok(all)
    }

    /// Whether there are sessions with `peer`, and the peer has used none of them since this device
    /// was paired again.
    pub(crate) fn sessions_predate_pairing(self, peer: &PeerDevice) -> Result<bool> {
        let sql = format!(
            "SELECT min(predates_pairing) IS 1 FROM session WHERE {WITH_PEER} AND NOT ended"
        );
        let values =
            params![self.0.hide_name(&peer.user), peer.device.0, self.0.hide_key(&peer.identity)];
        Ok(self.0.query_row(&sql, values, |row| row.get(0))?)
    }

    /// Whether this device was paired again after the peer last used the session `id`.
    pub(crate) fn predates_pairing(self, id: SessionId) -> Result<bool> {
        let sql = "SELECT 1 FROM session WHERE id = ?1 AND predates_pairing";
        Ok(self.0.row(sql, [id.0], |_| Ok(()))?.is_some())
    }

    pub(crate) fn mark_used_by_peer(self, id: SessionId) -> Result<()> {
        let sql = "UPDATE session SET predates_pairing = 0 WHERE id = ?1 AND predates_pairing";
        self.run(sql, [id.0]).map(drop)
    }

    pub(crate) fn has_sessions(self, user: &UserId) -> Result<bool> {
        let sql = "SELECT 1 FROM session WHERE peer_user = CAST(?1 AS BLOB) AND NOT ended LIMIT 1";
        Ok(self.0.row(sql, [self.0.hide_name(user)], |_| Ok(()))?.is_some())
    }

    pub(crate) fn end_sessions(self, user: &UserId) -> Result<usize> {
        self.run(
            &format!("{END_SESSION} WHERE peer_user = CAST(?1 AS BLOB) AND NOT ended"),
            [self.0.hide_name(user)],
        )
    }

    /// Ends the retired sessions that have been unused since before `time`.
    pub(crate) fn end_retired_sessions(self, time: ConfirmedTime) -> Result<()> {
        let sql = format!("{END_SESSION} WHERE retired_ms < ?1 AND NOT ended");
        self.run(&sql, [int(time.timestamp().0)]).map(drop)
    }

    /// Erases the keys of the messages that have been missing since before `time`.
    pub(crate) fn erase_skipped_keys(self, time: ConfirmedTime) -> Result<()> {
        let time = time.timestamp().to_seconds();
        let sql = format!("{SELECT} AND skipped_s < ?1");
        for mut session in self.open_sessions(&sql, [int(time.0)], |row| peer(self.0, row))? {
            session.ratchet.erase_skipped_before(time);
            self.save_session(&session)?;
        }
        Ok(())
    }

    /// Deletes the ended sessions that began before `time`, unless their handshake could still be
    /// replayed.
    pub(crate) fn forget_sessions(self, time: ConfirmedTime) -> Result<()> {
        let sql = "DELETE FROM session
             WHERE ended AND created_ms < ?1 AND id NOT IN (SELECT session FROM handshake)";
        self.run(sql, [int(time.timestamp().0)]).map(drop)
    }

    fn select_sessions(self, peer: &PeerDevice, clause: &str) -> Result<Vec<RatchetSession>> {
        let sql = format!("{SELECT} AND {WITH_PEER} {clause}");
        let values =
            params![self.0.hide_name(&peer.user), peer.device.0, self.0.hide_key(&peer.identity)];
        self.open_sessions(&sql, values, |_| Ok(peer.clone()))
    }

    /// Decrypts the sessions that `sql` selects. A damaged session is ended, so that it is replaced
    /// like a lost one. Returning an error instead would stop the messages to all other devices,
    /// too.
    fn open_sessions(
        self,
        sql: &str,
        parameters: impl Params,
        peer_of: impl Fn(&Row<'_>) -> Result<PeerDevice>,
    ) -> Result<Vec<RatchetSession>> {
        let read =
            |row: &Row<'_>| Ok((SessionId(row.get("id")?), self.session_of(row, peer_of(row)?)));

        let mut sessions = Vec::new();
        for (id, opened) in self.0.rows(sql, parameters, read)? {
            match opened {
                Err(KeyStoreError::Damaged { .. }) => self.end_session(id)?,
                opened => sessions.push(opened?),
            }
        }
        Ok(sessions)
    }

    fn end_session(self, id: SessionId) -> Result<()> {
        self.run(&format!("{END_SESSION} WHERE id = ?1"), [id.0]).map(drop)
    }

    fn session_of(self, row: &Row<'_>, peer: PeerDevice) -> Result<RatchetSession> {
        let id = SessionId(row.get("id")?);
        let record = Record::Ratchet(id);
        let damaged = || KeyStoreError::Damaged { record: record.name() };
        let role = Role::from_number(row.get("role")?).ok_or_else(damaged)?;

        let (binding, ratchet) = ratchet::open(self.0, id, blob(row, 0, QUEUE)?)?;

        // The peer and the role in the row are not authenticated, so compare them with the copies
        // that are sealed with the ratchet.
        if binding != Binding::new(&peer, role, binding.renewal_token) {
            return Err(damaged());
        }

        Ok(RatchetSession {
            id,
            peer,
            role,
            ratchet,
            handshake: self.0.reveal(row, "first_message", QUEUE)?,
            renewal_token: binding.renewal_token,
            crossed: row.get::<_, Option<[u8; 32]>>("crossed")?.map(SessionId),
            retired: time_or_null(row, "retired_ms")?,
            began: time(row, "created_ms")?,
        })
    }
}
