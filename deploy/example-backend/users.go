package main

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/lib/pq"
)

var errNoSignedPrekey = errors.New("a new installation must upload a new signed prekey")

// querier is a database or a transaction.
type querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// readUser returns a User without devices if there is no such user.
func readUser(ctx context.Context, db querier, id string) (User, error) {
	rows, err := db.QueryContext(ctx, `
		SELECT in_oncekey, device_id, registration_id, identity_key, signed_prekey, last_resort
		FROM users JOIN devices USING (user_id) WHERE user_id = $1`, id)
	if err != nil {
		return User{}, err
	}
	defer rows.Close()

	user := User{ID: id, Devices: map[uint32]Device{}}
	for rows.Next() {
		device := Device{Address: Address{User: id}}
		err := rows.Scan(&user.InOncekey, &device.DeviceID, &device.RegistrationID,
			&device.IdentityKey, &device.SignedPrekey, &device.LastResort)
		if err != nil {
			return User{}, err
		}
		user.Devices[device.DeviceID] = device
	}
	return user, rows.Err()
}

// withUser runs change in a transaction that locks the user's row, and commits it. The lock orders
// the uploads, removals and moves of one user across all instances of the backend.
//
// Never call Oncekey from change: it would get keys that a rollback returns to the table, and
// its outage would tie up the connections to PostgreSQL.
func withUser(ctx context.Context, db *sql.DB, id string, change func(*sql.Tx, User) error) error {
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return err
	}
	defer tx.Rollback()

	var inOncekey bool
	row := tx.QueryRowContext(ctx, `SELECT in_oncekey FROM users WHERE user_id = $1 FOR UPDATE`, id)
	if err := row.Scan(&inOncekey); err != nil {
		return err
	}
	user, err := readUser(ctx, tx, id)
	if err != nil {
		return err
	}
	user.InOncekey = inOncekey // readUser does not know it for a user without devices.

	if err := change(tx, user); err != nil {
		return err
	}
	return tx.Commit()
}

// signUp creates the user if necessary. A change of the percentage waits for the shared lock,
// so the move that follows it sees every user who was placed by the old percentage.
func signUp(ctx context.Context, db *sql.DB, id string) error {
	_, err := db.ExecContext(ctx, `
		INSERT INTO users (user_id, in_oncekey)
		SELECT $1, bucket($1) < percent FROM rollout
		WHERE NOT EXISTS (SELECT FROM users WHERE user_id = $1) FOR SHARE
		ON CONFLICT DO NOTHING`, id)
	return err
}

// saveDevice stores the keys of an upload that are not one-time prekeys, and returns the device
// as it is afterwards. It skips known prekeys, so a late retry undoes no rotation or reinstall.
func saveDevice(ctx context.Context, tx *sql.Tx, user User, upload Device) (Device, error) {
	device := user.Devices[upload.DeviceID]
	if !device.isInstallation(upload.IdentityKey, upload.RegistrationID) {
		if err := deleteDevice(ctx, tx, upload.Address); err != nil {
			return Device{}, err
		}
		device = Device{Address: upload.Address, IdentityKey: upload.IdentityKey, RegistrationID: upload.RegistrationID}
	}

	signedPrekey, err := keepIfUnseen(ctx, tx, user.ID, upload.SignedPrekey)
	if err != nil {
		return Device{}, err
	}
	lastResort, err := keepIfUnseen(ctx, tx, user.ID, upload.LastResort)
	if err != nil {
		return Device{}, err
	}
	device.SignedPrekey = cmp.Or(signedPrekey, device.SignedPrekey)
	device.LastResort = cmp.Or(lastResort, device.LastResort)
	if device.SignedPrekey == nil {
		return Device{}, errNoSignedPrekey
	}

	_, err = tx.ExecContext(ctx, `
		INSERT INTO devices (user_id, device_id, registration_id, identity_key, signed_prekey, last_resort)
		VALUES ($1, $2, $3, $4, $5, $6)
		ON CONFLICT (user_id, device_id) DO UPDATE SET signed_prekey = $5, last_resort = $6`,
		user.ID, device.DeviceID, device.RegistrationID, device.IdentityKey, device.SignedPrekey, device.LastResort)
	return device, err
}

// deleteDevice also deletes the device's rows in the table prekeys.
func deleteDevice(ctx context.Context, tx *sql.Tx, address Address) error {
	_, err := tx.ExecContext(ctx, `DELETE FROM devices WHERE user_id = $1 AND device_id = $2`,
		address.User, address.DeviceID)
	return err
}

// keepUnseen records the hashes of prekeys, and returns those that the user has not uploaded before.
// An app may repeat an upload after a move, and neither store knows what the other has handed out.
func keepUnseen(ctx context.Context, tx *sql.Tx, user string, prekeys []Prekey) ([]Prekey, error) {
	var keys pq.ByteaArray
	for _, prekey := range prekeys {
		keys = append(keys, prekey.Key)
	}

	var indexes pq.Int64Array
	err := tx.QueryRowContext(ctx, `
		WITH uploaded AS (
			SELECT sha256(key) AS hash, min(ordinality) - 1 AS index
			FROM unnest($2::bytea[]) WITH ORDINALITY AS key GROUP BY hash
		), unseen AS (
			INSERT INTO seen_prekeys (user_id, hash) SELECT $1, hash FROM uploaded
			ON CONFLICT DO NOTHING RETURNING hash
		)
		SELECT array_agg(index ORDER BY index) FROM uploaded JOIN unseen USING (hash)`,
		user, keys).Scan(&indexes)

	var unseen []Prekey
	for _, index := range indexes {
		unseen = append(unseen, prekeys[index])
	}
	return unseen, err
}

// keepIfUnseen is keepUnseen for one optional prekey.
func keepIfUnseen(ctx context.Context, tx *sql.Tx, user string, prekey *Prekey) (*Prekey, error) {
	if prekey == nil {
		return nil, nil
	}
	unseen, err := keepUnseen(ctx, tx, user, []Prekey{*prekey})
	if len(unseen) == 0 {
		return nil, err
	}
	return prekey, err
}

// Value encodes a prekey for a jsonb column.
func (p Prekey) Value() (driver.Value, error) {
	encoded, err := json.Marshal(p)
	return string(encoded), err
}

// Scan decodes a prekey from a jsonb column.
func (p *Prekey) Scan(column any) error {
	encoded, ok := column.([]byte)
	if !ok {
		return fmt.Errorf("a prekey must be stored as jsonb, not as %T", column)
	}
	return json.Unmarshal(encoded, p)
}
