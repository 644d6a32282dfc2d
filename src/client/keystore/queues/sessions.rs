//! Sessions with a ratchet.

use oncekey_types::{TimestampMs, UnixSeconds, UserId};
use oncekey_x3dh::{ratchet::Ratchet, responder::Commit};
use rusqlite::{Row, params};

use super::{PeerDevice, QUEUE, Result, Tx, time};
use crate::keystore::{
    KeyStoreError, Session, SessionId, Started,
    db::{blob, int},
    handshake,
    seal::Record,
};

/// Most sessions with one device. The older ones only read messages that are late.
const SESSIONS_PER_DEVICE_MAX: u32 = 8;

const SELECT: &str =
    "SELECT id, CAST(peer_user AS TEXT) AS user, peer_device AS device, peer_identity AS identity,
         first_message, created_ms, ratchet_sealed
     FROM session WHERE ratchet_sealed NOT NULL";
const WITH_PEER: &str = "peer_user = ?1 AND peer_device = ?2 AND peer_identity = ?3";
const BEST_FIRST: &str = "ORDER BY broken, generation DESC, id";
/// Erases all that a session could go on with. Its row stays, so that a replay of its handshake is recognized.
const END: &str = "UPDATE session
     SET ended = 1, peer_verified = 0, ratchet_sealed = NULL, first_message = NULL, skipped_s = NULL";

/// A session that has not ended.
pub(crate) struct RatchetSession {
    pub(crate) id: SessionId,
    pub(crate) peer: PeerDevice,
    pub(crate) ratchet: Ratchet,
    /// The first message of a handshake that this device has started, until the peer answers.
    pub(crate) handshake: Option<Vec<u8>>,
    pub(crate) began: TimestampMs,
}

impl Tx<'_> {
    /// Stores a handshake that this device starts. It becomes a session with [`begin_session`](Self::begin_session).
    pub(crate) fn start_handshake(
        self,
        session: &Session,
        message: &[u8],
        now: TimestampMs,
    ) -> Result<bool> {
        Ok(matches!(handshake::start(self.0, session, message, None, now)?, Started::Stored(_)))
    }

    /// Stores a handshake that this device accepts, and erases its one-time prekeys.
    pub(crate) fn accept_handshake(self, commit: &Commit, now: TimestampMs) -> Result<()> {
        handshake::accept(self.0, commit, None, now).map(drop)
    }

    /// Replaces the keys of a handshake by a ratchet, and ends the peer's worst session if it has too many.
    pub(crate) fn begin_session(
        self,
        id: SessionId,
        peer: &PeerDevice,
        generation: u32,
        ratchet: &Ratchet,
    ) -> Result<()> {
        let (user, key) = (peer.user.as_bytes(), peer.identity.to_tagged_bytes());
        let sql = format!(
            "{END} WHERE id IN (SELECT id FROM session WHERE ratchet_sealed NOT NULL AND {WITH_PEER}
                 {BEST_FIRST} LIMIT -1 OFFSET ?4)"
        );
        self.run(&sql, params![user, peer.device.0, key, SESSIONS_PER_DEVICE_MAX - 1])?;
        let sql = "UPDATE session SET sealed = NULL, generation = ?2 WHERE id = ?1";
        self.run(sql, params![id.0, generation])?;
        self.save_ratchet(id, ratchet)
    }

    pub(crate) fn save_ratchet(self, id: SessionId, ratchet: &Ratchet) -> Result<()> {
        let sealed = self.0.sealer.seal(Record::Ratchet(id), &ratchet.to_bytes())?;
        let skipped = ratchet.oldest_skipped().map(|time| int(time.0));
        let sql = "UPDATE session SET ratchet_sealed = ?2, skipped_s = ?3 WHERE id = ?1";
        self.run(sql, params![id.0, sealed, skipped]).map(drop)
    }

    pub(crate) fn mark_answered(self, id: SessionId) -> Result<()> {
        self.run("UPDATE session SET first_message = NULL WHERE id = ?1", [id.0]).map(drop)
    }

    /// Stops sending in a session, and in the older ones with its peer.
    pub(crate) fn mark_broken(self, id: SessionId) -> Result<()> {
        let sql = "UPDATE session SET broken = 1 FROM session AS named
             WHERE named.id = ?1 AND session.peer_user = named.peer_user
                 AND session.peer_identity = named.peer_identity
                 AND session.generation <= named.generation";
        self.run(sql, [id.0]).map(drop)
    }

    pub(crate) fn session(
        self,
        id: SessionId,
        peer: &PeerDevice,
    ) -> Result<Option<RatchetSession>> {
        let session =
            self.0.row(&format!("{SELECT} AND id = ?1"), [id.0], |row| self.session_of(row))?;
        Ok(session.filter(|session| session.peer == *peer))
    }

    /// The session to send in: that of the highest generation, and among equals the one with the lowest id. Both sides
    /// choose the same, so sessions that have crossed converge. Sesame's rule, the session that was last received in,
    /// lets two devices that answer each other at once swap their sessions for ever.
    pub(crate) fn current_session(self, peer: &PeerDevice) -> Result<Option<RatchetSession>> {
        let sql = format!("{SELECT} AND NOT broken AND {WITH_PEER} {BEST_FIRST} LIMIT 1");
        let with = params![peer.user.as_bytes(), peer.device.0, peer.identity.to_tagged_bytes()];
        self.0.row(&sql, with, |row| self.session_of(row))
    }

    /// The generation of a new session with `peer`: above all that there were.
    pub(crate) fn next_generation(self, peer: &PeerDevice) -> Result<u32> {
        let sql = format!("SELECT coalesce(max(generation), 0) FROM session WHERE {WITH_PEER}");
        let with = params![peer.user.as_bytes(), peer.device.0, peer.identity.to_tagged_bytes()];
        Ok(self.0.query_row(&sql, with, |row| row.get::<_, u32>(0))?.saturating_add(1))
    }

    pub(crate) fn sessions(self) -> Result<Vec<RatchetSession>> {
        let sql = format!("{SELECT} ORDER BY peer_user, peer_device, created_ms, id");
        self.0.rows(&sql, [], |row| self.session_of(row))
    }

    pub(crate) fn users_with_sessions(self) -> Result<Vec<UserId>> {
        self.users(
            "SELECT DISTINCT CAST(peer_user AS TEXT) FROM session WHERE ratchet_sealed NOT NULL",
            [],
        )
    }

    pub(crate) fn end_sessions(self, user: &UserId) -> Result<usize> {
        self.run(&format!("{END} WHERE peer_user = ?1 AND NOT ended"), [user.as_bytes()])
    }

    /// Erases the keys of the messages that have been missing since before `time`.
    pub(crate) fn erase_skipped_keys(self, time: UnixSeconds) -> Result<()> {
        let sql = format!("{SELECT} AND skipped_s < ?1");
        for mut session in self.0.rows(&sql, [int(time.0)], |row| self.session_of(row))? {
            session.ratchet.erase_skipped_before(time);
            self.save_ratchet(session.id, &session.ratchet)?;
        }
        Ok(())
    }

    /// Deletes the ended sessions that began before `time`, unless their handshake could still be replayed.
    pub(crate) fn forget_sessions(self, time: TimestampMs) -> Result<()> {
        let sql = "DELETE FROM session
             WHERE ended AND created_ms < ?1 AND id NOT IN (SELECT session FROM handshake)";
        self.run(sql, [int(time.0)]).map(drop)
    }

    fn session_of(self, row: &Row<'_>) -> Result<RatchetSession> {
        let id = SessionId(row.get("id")?);
        let record = Record::Ratchet(id);
        let ratchet = Ratchet::from_bytes(&self.0.sealer.open(record, blob(row, 6, QUEUE)?)?);
        Ok(RatchetSession {
            id,
            peer: PeerDevice::of(row)?,
            ratchet: ratchet.ok_or(KeyStoreError::Damaged { record: record.name() })?,
            handshake: row.get("first_message")?,
            began: time(row, "created_ms")?,
        })
    }
}
