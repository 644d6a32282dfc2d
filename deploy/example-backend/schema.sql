-- The tables that a backend for libsignal already has.

CREATE TABLE users (user_id text PRIMARY KEY);

CREATE TABLE devices (
  user_id text REFERENCES users,
  device_id bigint,
  registration_id bigint NOT NULL,
  identity_key bytea NOT NULL,
  signed_prekey jsonb NOT NULL,
  last_resort jsonb,  -- An app that uses X3DH has none.
  PRIMARY KEY (user_id, device_id)
);

CREATE TABLE prekeys (
  position bigserial PRIMARY KEY,
  user_id text NOT NULL,
  device_id bigint NOT NULL,
  kind text NOT NULL,
  key_id bigint NOT NULL,
  public_key bytea NOT NULL,
  signature bytea,
  UNIQUE (user_id, device_id, kind, key_id),
  FOREIGN KEY (user_id, device_id) REFERENCES devices ON DELETE CASCADE
);

-- What the migration adds.

ALTER TABLE users ADD in_oncekey boolean NOT NULL DEFAULT false;

-- A user belongs in Oncekey if the user's bucket, from 0 to 99, is below the percentage.
CREATE TABLE rollout (percent int NOT NULL CHECK (percent BETWEEN 0 AND 100));
INSERT INTO rollout VALUES (0);
CREATE FUNCTION bucket(user_id text) RETURNS int LANGUAGE sql IMMUTABLE
  RETURN ('x' || left(md5(user_id), 7))::bit(28)::int % 100;

-- The SHA-256 of each prekey that the backend has accepted.
CREATE TABLE seen_prekeys (
  user_id text REFERENCES users ON DELETE CASCADE,
  hash bytea,
  seen_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (user_id, hash)
);

CREATE TABLE removals (
  user_id text NOT NULL,
  device_id bigint NOT NULL,
  removed_at timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX ON removals (user_id, device_id);
