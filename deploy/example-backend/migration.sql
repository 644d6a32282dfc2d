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

-- Uploads go to the table while `cluster` is 0. Give each cluster of Oncekey a number of its own.
CREATE TABLE rollout (
  cluster int NOT NULL CHECK (cluster >= 0),
  is_finished boolean NOT NULL,
  CONSTRAINT no_way_back_after_finish CHECK (cluster > 0 OR NOT is_finished)
);
INSERT INTO rollout VALUES (0, false);

-- The SHA-256 of each one-time prekey that was uploaded, and the cluster that it went to.
CREATE TABLE seen_prekeys (
  user_id text REFERENCES users,
  hash bytea,
  cluster int NOT NULL,
  PRIMARY KEY (user_id, hash)
);
