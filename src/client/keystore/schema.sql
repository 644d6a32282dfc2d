-- Columns that end in "sealed" hold sealed blobs. Times end in their unit.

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
    registration    INTEGER,
    seq             INTEGER NOT NULL DEFAULT 0,
    -- The last write that was made here; a server may have raised seq above it.
    written_seq     INTEGER NOT NULL DEFAULT 0,
    current_spk     INTEGER,
    highest_spk     INTEGER NOT NULL DEFAULT 0,
    highest_opk     INTEGER NOT NULL DEFAULT 0,
    -- Prekeys up to these ids were thrown away when the device was restored.
    discarded_spk   INTEGER NOT NULL DEFAULT 0,
    discarded_opk   INTEGER NOT NULL DEFAULT 0,
    -- The cluster's epoch, for which keys are made, and the operator's signature over it, if there is one.
    epoch           INTEGER NOT NULL DEFAULT 0,
    epoch_signature BLOB
) STRICT;

-- The write whose answer is not known.
CREATE TABLE pending_write (
    only INTEGER PRIMARY KEY CHECK (only = 1),
    seq  INTEGER NOT NULL,
    kind INTEGER NOT NULL,
    spk  INTEGER,
    body BLOB    NOT NULL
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
    used_ms INTEGER
) STRICT;

-- The same for KEM prekeys, under their ids on the servers. The secret is the seed. Both tables take their ids from
-- highest_opk.
CREATE TABLE one_time_kem_prekey (
    id     INTEGER PRIMARY KEY,
    sealed BLOB
) STRICT;

-- Handshakes that were accepted, for as long as the secret of their signed prekey is held.
CREATE TABLE handshake (
    dedup   BLOB    PRIMARY KEY,
    spk     INTEGER NOT NULL REFERENCES signed_prekey (id),
    session BLOB    NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX handshake_spk ON handshake (spk);

-- A row without keys is a session that a ratchet has continued, or that has ended. pin.rs says when the peer is
-- verified.
CREATE TABLE session (
    id            BLOB    PRIMARY KEY,
    role          INTEGER NOT NULL,
    peer_user     BLOB    NOT NULL,
    peer_device   INTEGER NOT NULL,
    peer_identity BLOB    NOT NULL,
    peer_verified INTEGER NOT NULL DEFAULT 0,
    ended         INTEGER NOT NULL DEFAULT 0 CHECK (NOT (ended AND peer_verified)),
    spk           INTEGER NOT NULL,
    opk           INTEGER,
    suite         INTEGER NOT NULL,
    sealed        BLOB,
    -- Of a session that this device started: what it sent, and the peer's signed prekey.
    first_message BLOB,
    peer_spk      BLOB,
    -- The ratchet, and how often it was saved.
    ratchet_sealed BLOB,
    ratchet_saves INTEGER NOT NULL DEFAULT 0,
    created_ms    INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX session_opk ON session (peer_user, peer_device, opk);

CREATE TABLE identity_pin (
    user      BLOB    NOT NULL,
    device    INTEGER NOT NULL,
    sealed    BLOB    NOT NULL,
    pinned_ms INTEGER NOT NULL,
    PRIMARY KEY (user, device)
) STRICT, WITHOUT ROWID;

CREATE TABLE device_list_pin (
    user        TEXT    PRIMARY KEY,
    account_sealed BLOB NOT NULL,
    list        BLOB    NOT NULL,
    signature   BLOB    NOT NULL,
    -- The cluster's epoch in which the list was shown.
    epoch       INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- What the transparency log said last about the device list of a user.
CREATE TABLE log_check (
    user       TEXT    PRIMARY KEY,
    checked_ms INTEGER NOT NULL,
    confirmed  INTEGER NOT NULL,
    sealed     BLOB    NOT NULL
) STRICT, WITHOUT ROWID;

-- Changes of trust that the user was or is to be asked about.
CREATE TABLE trust_event (
    id         INTEGER PRIMARY KEY,
    user       BLOB    NOT NULL,
    sealed     BLOB    NOT NULL,
    noticed_ms INTEGER NOT NULL,
    answer     INTEGER
) STRICT;

CREATE INDEX trust_event_user ON trust_event (user);
