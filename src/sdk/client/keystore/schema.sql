-- Columns that end in "sealed" hold sealed blobs, and reseal.rs lists them. It also lists the hidden
-- columns, which have the names and keys of peers, and all else that would tell who they are. Times end in their unit.

-- The data key, under a passphrase or a key that is kept elsewhere; no row in a store that lives in
-- memory.
CREATE TABLE lock (
    only   INTEGER PRIMARY KEY CHECK (only = 1),
    locked BLOB    NOT NULL
) STRICT;

CREATE TABLE device (
    only            INTEGER PRIMARY KEY CHECK (only = 1),
    user            TEXT    NOT NULL,
    device          INTEGER NOT NULL,
    identity_sealed BLOB    NOT NULL,
    authentication_sealed BLOB NOT NULL,
    account_sealed  BLOB,
    -- The new account key of a reset that has begun.
    next_account_sealed BLOB,
    -- When a reset took effect whose caller has not been told so.
    reset_ms        INTEGER,
    -- The times of writes are by the servers' clocks, so clock.rs does not correct them.
    -- The write that has registered the device.
    registered_ms   INTEGER,
    -- The last write that the servers may have applied, apart from the pending one.
    last_write_ms   INTEGER NOT NULL DEFAULT 0,
    -- The last write that the servers have acknowledged in this epoch.
    acknowledged_ms INTEGER NOT NULL DEFAULT 0,
    -- The servers have shown that the one-time prekeys up to this id have left the pool.
    issued_opk      INTEGER NOT NULL DEFAULT 0,
    -- The one-time prekeys up to this id are erased or will be, so they must leave the pools.
    expired_opk     INTEGER NOT NULL DEFAULT 0,
    current_spk     INTEGER,
    highest_spk     INTEGER NOT NULL DEFAULT 0,
    highest_opk     INTEGER NOT NULL DEFAULT 0,
    -- Prekeys up to these ids were thrown away when the device was restored.
    discarded_spk   INTEGER NOT NULL DEFAULT 0,
    discarded_opk   INTEGER NOT NULL DEFAULT 0,
    -- The cluster's epoch, for which keys are made.
    epoch           INTEGER NOT NULL DEFAULT 0,
    -- The newest epoch that the operator has signed, as eight big-endian bytes, and then that signature.
    epoch_signature BLOB
) STRICT;

-- What is known about the time. clock.rs lists the columns that it corrects when the clock was wrong.
CREATE TABLE clock (
    only  INTEGER PRIMARY KEY CHECK (only = 1),
    state BLOB    NOT NULL
) STRICT;

-- The write whose answer is not known.
CREATE TABLE pending_write (
    only    INTEGER PRIMARY KEY CHECK (only = 1),
    time_ms INTEGER NOT NULL,
    -- The kind as one byte, the id of the signed prekey or 0 as four big-endian bytes, and the body.
    sealed  BLOB    NOT NULL
) STRICT;

-- A row without a secret is the tombstone of a deleted key.
-- The secret is that of the signed prekey, then the seed of its KEM prekey.
CREATE TABLE signed_prekey (
    id          INTEGER PRIMARY KEY,
    sealed      BLOB,
    created_s   INTEGER NOT NULL,
    expires_s   INTEGER NOT NULL,
    replaced_ms INTEGER
) STRICT;

-- A row without a secret is the tombstone of a used key.
CREATE TABLE one_time_prekey (
    id      INTEGER PRIMARY KEY,
    sealed  BLOB,
    public  BLOB    NOT NULL,
    -- The expiry of the signed prekey that was current when this key was made.
    expires_s INTEGER,
    -- The key is erased once the signed prekeys up to this id are.
    last_spk INTEGER
) STRICT;

-- The same for KEM prekeys, under their ids on the servers. The secret is the seed. Both tables take their ids from
-- highest_opk.
CREATE TABLE one_time_kem_prekey (
    id        INTEGER PRIMARY KEY,
    sealed    BLOB,
    expires_s INTEGER,
    last_spk  INTEGER
) STRICT;

-- Handshakes that were accepted, for as long as the secret of their signed prekey is held.
CREATE TABLE handshake (
    dedup   BLOB    PRIMARY KEY,
    spk     INTEGER NOT NULL REFERENCES signed_prekey (id),
    session BLOB    NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX handshake_spk ON handshake (spk);

-- A row without keys is a session that a ratchet has continued, or that has ended. trust.rs says when the peer is
-- confirmed.
CREATE TABLE session (
    id            BLOB    PRIMARY KEY,
    role          INTEGER NOT NULL,
    peer_user     BLOB    NOT NULL,
    peer_device   INTEGER NOT NULL,
    peer_identity BLOB    NOT NULL,
    peer_confirmed INTEGER NOT NULL DEFAULT 0,
    ended         INTEGER NOT NULL DEFAULT 0 CHECK (NOT (ended AND peer_confirmed)),
    spk           INTEGER NOT NULL,
    opk           INTEGER,
    suite         INTEGER NOT NULL,
    sealed        BLOB,
    -- What this device sent to start the session. A messenger erases it when it is answered.
    first_message BLOB,
    -- Of a messenger: the ratchet, and since when it has kept the oldest key of a missing message.
    ratchet_sealed BLOB,
    skipped_s     INTEGER,
    -- The session that the peer has begun at the same time, and since when a replaced session is unused.
    crossed       BLOB,
    retired_ms    INTEGER,
    -- This device was paired again since the peer has last used the session.
    predates_pairing INTEGER NOT NULL DEFAULT 0,
    created_ms    INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX session_opk ON session (peer_user, peer_device, opk);
CREATE INDEX session_skipped ON session (skipped_s) WHERE skipped_s NOT NULL;
CREATE INDEX session_retired ON session (retired_ms) WHERE retired_ms NOT NULL AND NOT ended;
CREATE INDEX session_ended ON session (created_ms) WHERE ended;

-- The trust record of each user, in JSON. The other columns only repeat what queries search for.
CREATE TABLE trust (
    user            TEXT    PRIMARY KEY,
    is_known        INTEGER NOT NULL,
    is_unsynced     INTEGER NOT NULL,
    has_new_events  INTEGER NOT NULL,
    has_open_events INTEGER NOT NULL,
    -- Null while the transparency log confirms the user.
    log_checked_ms  INTEGER,
    -- The last lookup of a user whom syncs check in turn; 0 if each sync checks the user, and null if none does.
    looked_up_ms    INTEGER,
    sealed          BLOB    NOT NULL
) STRICT;

CREATE INDEX trust_unknown ON trust (user) WHERE NOT is_known;
CREATE INDEX trust_unsynced ON trust (user) WHERE is_unsynced;
CREATE INDEX trust_new_events ON trust (user) WHERE has_new_events;
CREATE INDEX trust_open_events ON trust (user) WHERE has_open_events;
CREATE INDEX trust_log_checked ON trust (log_checked_ms) WHERE log_checked_ms NOT NULL;
CREATE INDEX trust_looked_up ON trust (looked_up_ms) WHERE looked_up_ms NOT NULL;

-- What stays of a forgotten user, under a keyed hash of the name.
CREATE TABLE tombstone (
    name_hash BLOB PRIMARY KEY,
    sealed    BLOB NOT NULL
) STRICT;

-- The tables below are those of a messenger. queues/ has their queries, and says what the sealed records hold.

CREATE TABLE own_state (
    only   INTEGER PRIMARY KEY CHECK (only = 1),
    sealed BLOB    NOT NULL
) STRICT;

CREATE TABLE conversation (
    user   TEXT PRIMARY KEY,
    sealed BLOB NOT NULL
) STRICT, WITHOUT ROWID;

-- A message that this device sends. Its payload is erased when no delivery is open; a notice has none.
CREATE TABLE message (
    number         INTEGER PRIMARY KEY,
    id             BLOB    NOT NULL,
    is_notice      INTEGER NOT NULL,
    -- Of a message with content: the application's id, and a hash by which a repeated call is recognized.
    app_id         TEXT    UNIQUE,
    digest_sealed  BLOB,
    -- The time that its recipients are told. Unlike created_ms, it is never corrected.
    sent_ms        INTEGER NOT NULL,
    created_ms     INTEGER NOT NULL,
    lifetime_ms    INTEGER,
    -- The application has been given an envelope with it.
    is_sent        INTEGER NOT NULL DEFAULT 0,
    -- It comes last, so that reading the other columns skips its pages.
    payload_sealed BLOB
) STRICT;

CREATE INDEX message_id ON message (id);
CREATE INDEX message_created ON message (created_ms);

-- A message on its way to one device, or to a user whose devices are not known yet. A receipt deletes the row.
-- A failed row with an empty user stands for a recipient who was forgotten before confirming the message.
CREATE TABLE delivery (
    number        INTEGER PRIMARY KEY AUTOINCREMENT,
    message       INTEGER NOT NULL REFERENCES message (number) ON DELETE CASCADE,
    user          TEXT    NOT NULL,
    device        INTEGER,
    identity      BLOB,
    transmissions INTEGER NOT NULL DEFAULT 0,
    -- How many of the transmissions the device could not read, and the session of the last one.
    repairs       INTEGER NOT NULL DEFAULT 0,
    session       BLOB,
    first_sent_ms INTEGER,
    -- When to send it; null while it is in the outbox, and after it has failed.
    due_ms        INTEGER,
    -- Why it waits or has failed.
    reason        BLOB,
    failed        INTEGER NOT NULL DEFAULT 0,
    -- The number of its last envelope, as long as that may still be in the device's mailbox.
    in_flight     INTEGER,
    -- Its receipt is overdue, and it waits until the device answers a probe.
    is_suspended  INTEGER NOT NULL DEFAULT 0,
    -- A device of the user has confirmed the message.
    user_has_it   INTEGER NOT NULL DEFAULT 0,
    -- The user's account key has changed since the message was written.
    predates_key  INTEGER NOT NULL DEFAULT 0,
    -- The seq of the device list that the user's first receipt has named.
    receipt_list  INTEGER,
    -- The seq of the list that has added the device, if the message was sent under an earlier one.
    added_by      INTEGER
) STRICT;

CREATE INDEX delivery_message ON delivery (message);
CREATE INDEX delivery_user ON delivery (user, due_ms);
CREATE INDEX delivery_open ON delivery (user, identity, message) WHERE NOT failed;
CREATE INDEX delivery_due ON delivery (due_ms) WHERE due_ms NOT NULL;
CREATE INDEX delivery_in_flight ON delivery (user, identity, in_flight) WHERE in_flight NOT NULL;

-- Devices that have not been heard from since a receipt was overdue.
CREATE TABLE silent_device (
    user          TEXT    NOT NULL,
    identity      BLOB    NOT NULL,
    since_ms      INTEGER NOT NULL,
    next_probe_ms INTEGER NOT NULL,
    is_reported   INTEGER NOT NULL,
    PRIMARY KEY (user, identity)
) STRICT, WITHOUT ROWID;

-- Envelopes that the application has not confirmed. One without a delivery is a reply.
CREATE TABLE outbox (
    number      INTEGER PRIMARY KEY AUTOINCREMENT,
    delivery    INTEGER REFERENCES delivery (number) ON DELETE CASCADE,
    user        TEXT    NOT NULL,
    device      INTEGER NOT NULL,
    identity    BLOB    NOT NULL,
    -- Null until the application asks for its page.
    envelope    BLOB,
    -- It announces the removal of a device, and is sent even if its recipient is not trusted.
    is_removal  INTEGER NOT NULL DEFAULT 0
) STRICT;

CREATE INDEX outbox_delivery ON outbox (delivery);

-- Messages that have arrived from trusted devices, so that none is shown twice.
CREATE TABLE arrival (
    user         TEXT    NOT NULL,
    device       INTEGER NOT NULL,
    identity     BLOB    NOT NULL,
    id           BLOB    NOT NULL,
    transmission INTEGER NOT NULL,
    -- 0: decrypted; 1: resend requested; 2: reported as unreadable.
    state        INTEGER NOT NULL,
    -- The reply that the sender is owed. 1: a receipt; 2: a resend request.
    owed         INTEGER,
    session      BLOB,
    sent_ms      INTEGER NOT NULL,
    arrived_ms   INTEGER NOT NULL,
    -- While its sender may still wait for the receipt: when it was written, by the sender's clock.
    unsettled_ms INTEGER,
    PRIMARY KEY (user, identity, id)
) STRICT, WITHOUT ROWID;

CREATE INDEX arrival_owed ON arrival (user) WHERE owed NOT NULL;
CREATE INDEX arrival_unsettled ON arrival (user, identity, unsettled_ms) WHERE unsettled_ms NOT NULL;
CREATE INDEX arrival_age ON arrival (state, arrived_ms);

-- Envelopes whose sender can be neither trusted nor refused yet.
CREATE TABLE held (
    number          INTEGER PRIMARY KEY AUTOINCREMENT,
    user            TEXT    NOT NULL,
    has_payload     INTEGER NOT NULL,
    is_from_contact INTEGER NOT NULL,
    has_untried_key INTEGER NOT NULL,
    needs_lookup    INTEGER NOT NULL,
    reason          BLOB    NOT NULL,
    arrived_ms      INTEGER NOT NULL,
    due_ms          INTEGER NOT NULL,
    envelope        BLOB    NOT NULL
) STRICT;

CREATE INDEX held_user ON held (user, due_ms);

-- What the application has not acknowledged, except for the events in the trust records.
CREATE TABLE inbox (
    number       INTEGER PRIMARY KEY AUTOINCREMENT,
    -- It is a report that anybody can cause, so only a limited number of these is kept.
    is_capped    INTEGER NOT NULL,
    sealed       BLOB    NOT NULL
) STRICT;

-- Each store numbers its queues from another start. So an application that confirms an item to the wrong messenger erases
-- nothing there.
INSERT INTO sqlite_sequence (name, seq)
VALUES ('outbox', abs(random() >> 2)), ('inbox', abs(random() >> 2));
