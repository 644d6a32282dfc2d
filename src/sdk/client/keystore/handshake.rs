//! Prekeys, accepted handshakes and sessions.

use oncekey_trust::{TrustRecord, protocol::Reason};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, TimestampMs, UnixSeconds};
use oncekey_x3dh::{
    Address, DedupKey, SessionKeys, Suite,
    keys::{
        KemPreKeyId, KemPreKeyKind, KemPreKeyPair, OneTimePreKeyPair, OneTimePreKeyPublic,
        SignedPreKeyPair,
    },
    responder::Commit,
};
use rusqlite::{Row, params};
use zeroize::Zeroizing;

use super::{
    KeyStoreError, MissingPreKey, OneTimePreKeyRecord, Peer, Role, Session, SessionId,
    SignedPreKeyRecord, SqliteKeyStore, Started,
    db::{Db, address_of, blob, blob_or_null, int, number},
    prekeys::{erase_kem_prekey, why_gone},
    seal::Record,
    trust,
};
use crate::protocol::HeldSignedPreKey;

const SPK: &str = "signed prekey";
const OPK: &str = "one-time prekey";
const SESSION: &str = "session";

impl SqliteKeyStore {
    /// A signed prekey, current or replaced, or why its secret is not held.
    pub(crate) fn signed_prekey(
        &self,
        id: SignedPreKeyId,
    ) -> Result<SignedPreKeyRecord, KeyStoreError> {
        let sql =
            "SELECT sealed, created_s, expires_s, replaced_ms FROM signed_prekey WHERE id = ?1";
        self.read(|db| match db.row(sql, [id.0], |row| signed_prekey(db, id, row))? {
            Some(record) => Ok(record),
            None => why_gone(db, "spk", id.0).map(SignedPreKeyRecord::Gone),
        })
    }

    pub(crate) fn one_time_prekey(
        &self,
        id: OneTimePreKeyId,
    ) -> Result<OneTimePreKeyRecord, KeyStoreError> {
        let sql = "SELECT sealed, public FROM one_time_prekey WHERE id = ?1";
        self.read(|db| match db.row(sql, [id.0], |row| one_time_prekey(db, id, row))? {
            Some(record) => Ok(record),
            None => why_gone(db, "opk", id.0).map(OneTimePreKeyRecord::Gone),
        })
    }

    /// The session of a handshake that was accepted before.
    pub(crate) fn accepted(&self, dedup: &DedupKey) -> Result<Option<Session>, KeyStoreError> {
        let sql = "SELECT session FROM handshake WHERE dedup = ?1";
        self.read(|db| {
            db.row(sql, [dedup.as_bytes()], |row| stored_session(db, SessionId(row.get(0)?)))
        })
    }

    /// Accepts a handshake if the sender's trust record passes `check`: records it against replays,
    /// replaces the one-time prekey's secret by a tombstone, and stores the session. Fails with
    /// [`KeyStoreError::Stale`] if, since the message was decrypted, another task has accepted the
    /// handshake or erased one of its prekeys.
    pub(crate) fn accept(
        &self,
        commit: &Commit,
        now: TimestampMs,
        check: impl FnOnce(TrustRecord) -> Result<Peer, Reason>,
    ) -> Result<Result<Session, Reason>, KeyStoreError> {
        let session = self.write(|db| match check(record_of(db, commit.sender())?) {
            Ok(peer) => stored_session(db, accept(db, commit, peer, now)?).map(Ok),
            Err(reason) => Ok(Err(reason)),
        })?;

        if commit.one_time_prekey_id().is_some() || commit.one_time_kem_prekey_id().is_some() {
            self.truncate_wal();
        }
        Ok(session)
    }

    /// Stores a session that this device starts, with its first message.
    ///
    /// Nothing is stored if the peer's trust record fails `check`. Nor is anything stored if
    /// another session has used the same one-time prekey, because the peer could accept only one of
    /// the two.
    pub(crate) fn start(
        &self,
        session: &Session,
        message: &[u8],
        now: TimestampMs,
        check: impl FnOnce(TrustRecord) -> Result<(), Reason>,
    ) -> Result<Started, KeyStoreError> {
        let keys = session.keys.as_ref().ok_or(KeyStoreError::Damaged { record: SESSION })?;
        self.write(|db| {
            if let Err(reason) = check(record_of(db, session.peer.claimed())?) {
                return Ok(Started::Untrusted(reason));
            }
            if let Some(earlier) = session_with_same_prekey(db, session)? {
                return Ok(Started::OneTimePreKeyUsed(earlier));
            }

            insert(db, session, keys, Some(message), now)?;
            Ok(Started::Stored(stored_session(db, session.id)?.peer))
        })
    }

    pub(crate) fn session(&self, id: SessionId) -> Result<Option<Session>, KeyStoreError> {
        self.read(|db| session(db, id))
    }

    /// Sessions whose keys are still here, the oldest first.
    pub(crate) fn sessions_with_keys(&self) -> Result<Vec<Session>, KeyStoreError> {
        let sql = "SELECT id FROM session WHERE sealed IS NOT NULL ORDER BY created_ms, id";
        self.read(|db| db.rows(sql, [], |row| stored_session(db, SessionId(row.get(0)?))))
    }

    /// Erases the keys of a session, and returns whether there were any. The row is kept to detect
    /// replays, and to detect a reuse of the peer's one-time prekey.
    pub(crate) fn erase_keys(&self, id: SessionId) -> Result<bool, KeyStoreError> {
        let sql = "UPDATE session SET sealed = NULL WHERE id = ?1 AND sealed IS NOT NULL";
        let erased = self.write(|db| Ok(db.execute(sql, [id.0])?))?;
        self.truncate_wal();
        Ok(erased > 0)
    }

    pub(crate) fn first_message(&self, id: SessionId) -> Result<Option<Vec<u8>>, KeyStoreError> {
        let sql = "SELECT first_message FROM session WHERE id = ?1";
        Ok(self.read(|db| db.row(sql, [id.0], |row| db.reveal(row, 0, SESSION)))?.flatten())
    }
}

fn signed_prekey(
    db: Db<'_>,
    id: SignedPreKeyId,
    row: &Row<'_>,
) -> Result<SignedPreKeyRecord, KeyStoreError> {
    let replaced = row.get::<_, Option<i64>>(3)?;
    let replaced = replaced.map(|time| number(SPK, time)).transpose()?.map(TimestampMs);
    let Some(sealed) = blob_or_null(row, 0, SPK)? else {
        let replaced = replaced.ok_or(KeyStoreError::Damaged { record: SPK })?;
        return Ok(SignedPreKeyRecord::Gone(MissingPreKey::Expired { replaced }));
    };

    // The record has the curve secret, followed by the seed of the last-resort KEM prekey.
    let secrets = db.sealer.open_array::<96>(Record::SignedPreKey(id), sealed)?;
    let mut secret = Zeroizing::new([0; 32]);
    let mut seed = Zeroizing::new([0; 64]);
    secret.copy_from_slice(&secrets[..32]);
    seed.copy_from_slice(&secrets[32..]);

    Ok(SignedPreKeyRecord::Held(Box::new(HeldSignedPreKey {
        pair: SignedPreKeyPair::from_secret(id, Suite::Pqxdh, &secret),
        kem: KemPreKeyPair::from_seed(KemPreKeyId(id.0), KemPreKeyKind::LastResort, &seed),
        created: UnixSeconds(number(SPK, row.get(1)?)?),
        expires: UnixSeconds(number(SPK, row.get(2)?)?),
        replaced,
    })))
}

fn one_time_prekey(
    db: Db<'_>,
    id: OneTimePreKeyId,
    row: &Row<'_>,
) -> Result<OneTimePreKeyRecord, KeyStoreError> {
    match blob_or_null(row, 0, OPK)? {
        Some(sealed) => {
            let secret = db.sealer.open_array::<32>(Record::OneTimePreKey(id), sealed)?;
            Ok(OneTimePreKeyRecord::Held(OneTimePreKeyPair::from_secret(id, &secret)))
        }
        None => OneTimePreKeyPublic::from_bytes(blob(row, 1, OPK)?)
            .map(OneTimePreKeyRecord::Used)
            .map_err(|_| KeyStoreError::Damaged { record: OPK }),
    }
}

fn record_of(db: Db<'_>, peer: &Address) -> Result<TrustRecord, KeyStoreError> {
    trust::read(db, &peer.user_id().ok_or(KeyStoreError::Damaged { record: SESSION })?)
}

/// The session that this device has started with the one-time prekey of `session`, if there is one.
pub(super) fn session_with_same_prekey(
    db: Db<'_>,
    session: &Session,
) -> Result<Option<SessionId>, KeyStoreError> {
    let peer = session.peer.claimed();
    let sql =
        format!("SELECT id FROM session WHERE {} AND opk = ?4 AND role = ?5", trust::WITH_PEER);
    let values = params![
        db.sealer.hider.hide_as_text(peer.user()),
        peer.device().0,
        db.hide_key(&session.peer_identity),
        session.one_time_prekey.map(|id| id.0),
        Role::Initiator as u8
    ];
    db.row(&sql, values, |row| Ok(SessionId(row.get(0)?)))
}

/// Records a handshake against replays, erases its one-time prekeys, and stores its session.
///
/// The message was decrypted outside this transaction. So each statement checks that its prekey is
/// still there, and the function fails with [`KeyStoreError::Stale`] if not.
pub(super) fn accept(
    db: Db<'_>,
    commit: &Commit,
    peer: Peer,
    now: TimestampMs,
) -> Result<SessionId, KeyStoreError> {
    let identity = *commit.sender_identity();
    let id = SessionId::of(commit.session());
    let opk = commit.one_time_prekey_id();

    let is_new = db.execute(
        "INSERT OR IGNORE INTO handshake (dedup, spk, session)
         SELECT ?1, id, ?3 FROM signed_prekey WHERE id = ?2 AND sealed IS NOT NULL",
        params![commit.dedup().as_bytes(), commit.signed_prekey_id().0, id.0],
    )? > 0;
    if !is_new {
        return Err(KeyStoreError::Stale);
    }

    let is_erased = db.execute(
        "UPDATE one_time_prekey SET sealed = NULL WHERE id = ?1 AND sealed IS NOT NULL",
        params![opk.map(|id| id.0)],
    )? > 0;
    if is_erased != opk.is_some() {
        return Err(KeyStoreError::Stale);
    }
    erase_kem_prekey(db, commit)?;

    let session = Session {
        id,
        role: Role::Responder,
        peer,
        peer_identity: identity,
        signed_prekey: commit.signed_prekey_id(),
        one_time_prekey: opk,
        suite: commit.suite(),
        is_ended: false,
        keys: None,
    };
    insert(db, &session, commit.session(), None, now)?;
    Ok(id)
}

/// Stores a session with its keys. Only one that this device started has a `first_message`.
pub(super) fn insert(
    db: Db<'_>,
    session: &Session,
    keys: &SessionKeys,
    first_message: Option<&[u8]>,
    now: TimestampMs,
) -> Result<(), KeyStoreError> {
    let mut secret = Zeroizing::new([0; 64]);
    secret[..32].copy_from_slice(keys.root().as_bytes());
    secret[32..].copy_from_slice(keys.chain().as_bytes());

    let peer = session.peer.claimed();
    db.execute(
        "INSERT INTO session (id, role, peer_user, peer_device, peer_identity, spk,
             opk, suite, sealed, first_message, created_ms, peer_confirmed)
         VALUES (?1, ?2, CAST(?3 AS BLOB), ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12)",
        params![
            session.id.0,
            session.role as u8,
            db.sealer.hider.hide_as_text(peer.user()),
            peer.device().0,
            db.hide_key(&session.peer_identity),
            session.signed_prekey.0,
            session.one_time_prekey.map(|id| id.0),
            session.suite.number(),
            db.sealer.seal(Record::Session(session.id), &*secret)?,
            first_message.map(|message| db.sealer.hider.hide(message)),
            int(now.0),
            session.peer.confirmed().is_some()
        ],
    )?;
    Ok(())
}

/// Reads a session that must exist. A missing one is reported as damage.
fn stored_session(db: Db<'_>, id: SessionId) -> Result<Session, KeyStoreError> {
    session(db, id)?.ok_or(KeyStoreError::Damaged { record: SESSION })
}

fn session(db: Db<'_>, id: SessionId) -> Result<Option<Session>, KeyStoreError> {
    let sql =
        "SELECT role, peer_user, peer_device, peer_identity, spk, opk, sealed, peer_confirmed, suite,
             ended
         FROM session WHERE id = ?1";
    db.row(sql, [id.0], |row| {
        let damaged = || KeyStoreError::Damaged { record: SESSION };
        let role = Role::from_number(row.get(0)?).ok_or_else(damaged)?;
        let sealed = blob_or_null(row, 6, SESSION)?;
        let address = address_of(&db.reveal_text(row, 1, SESSION)?, row.get(2)?)?;
        let peer_identity = db.reveal_key(row, 3, SESSION)?;

        // A peer that was once confirmed counts as unverified while its user's account key is in
        // doubt.
        let peer = if row.get(7)? && trust::is_account_confirmed(&record_of(db, &address)?) {
            Peer::Confirmed(address)
        } else {
            Peer::Unverified { claimed: address }
        };

        Ok(Session {
            id,
            role,
            peer,
            peer_identity,
            signed_prekey: SignedPreKeyId(row.get(4)?),
            one_time_prekey: row.get::<_, Option<u32>>(5)?.map(OneTimePreKeyId),
            suite: Suite::from_number(row.get(8)?).ok_or(damaged())?,
            is_ended: row.get(9)?,
            keys: sealed.map(|sealed| open_keys(db, id, sealed)).transpose()?,
        })
    })
}

fn open_keys(db: Db<'_>, id: SessionId, sealed: &[u8]) -> Result<SessionKeys, KeyStoreError> {
    let keys = db.sealer.open_array::<64>(Record::Session(id), sealed)?;
    let half = |from: usize| {
        let mut half = Zeroizing::new([0; 32]);
        half.copy_from_slice(&keys[from..from + 32]);
        half
    };
    Ok(SessionKeys::from_parts(half(0), half(32), id.0))
}
