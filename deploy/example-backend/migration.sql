-- The tables that a backend for libsignal already has.

CREATE TABLE users (user_id text PRIMARY KEY);

CREATE TABLE devices (
  user_id text REFERENCES users,
  device_id bigint,
  registration_id bigint NOT NULL,
  identity_key bytea NOT NULL,
  signed_prekey jsonb NOT NULL,
  last_resort jsonb NOT NULL,
  PRIMARY KEY (user_id, device_id)
);

CREATE TABLE prekeys (
  position bigserial PRIMARY KEY,
  user_id text NOT NULL,
  device_id bigint NOT NULL,
  kind text NOT NULL,
  prekey jsonb NOT NULL,
  FOREIGN KEY (user_id, device_id) REFERENCES devices ON DELETE CASCADE
);
CREATE INDEX ON prekeys (user_id, device_id, kind, position);

-- What the migration adds.

ALTER TABLE users ADD in_oncekey boolean NOT NULL DEFAULT false;

-- A user belongs in Oncekey if the user's bucket, from 0 to 99, is below the percentage.
CREATE TABLE rollout (
  percent int NOT NULL CHECK (percent BETWEEN 0 AND 100),
  is_finished boolean NOT NULL,
  CONSTRAINT no_way_back_after_finish CHECK (percent = 100 OR NOT is_finished)
);
INSERT INTO rollout VALUES (0, false);
CREATE FUNCTION bucket(user_id text) RETURNS int LANGUAGE sql IMMUTABLE
  RETURN ('x' || left(md5(user_id), 7))::bit(28)::int % 100;

-- The SHA-256 of each one-time prekey that was uploaded, and the store that it went to.
CREATE TABLE seen_prekeys (
  user_id text REFERENCES users,
  hash bytea,
  to_oncekey boolean NOT NULL,
  PRIMARY KEY (user_id, hash)
);

-- The removed devices, which Oncekey may have from an earlier move.
CREATE TABLE removals (
  user_id text REFERENCES users,
  device_id bigint,
  PRIMARY KEY (user_id, device_id)
);
