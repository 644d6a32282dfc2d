package main

import (
	"context"
	"database/sql"
	"errors"
)

// Table is the old Store: the table prekeys.
type Table struct{ db *sql.DB }

func (t Table) Count(ctx context.Context, device Device) (map[Kind]int, error) {
	var curve, kyber int
	err := t.db.QueryRowContext(ctx, `
		SELECT count(*) FILTER (WHERE kind = $3), count(*) FILTER (WHERE kind = $4)
		FROM prekeys WHERE user_id = $1 AND device_id = $2`,
		device.User, device.DeviceID, Curve, Kyber).Scan(&curve, &kyber)
	return map[Kind]int{Curve: curve, Kyber: kyber}, err
}

func (t Table) Take(ctx context.Context, _ string, user User) (Taken, error) {
	taken := Taken{}
	for _, device := range user.Devices {
		for _, kind := range kinds {
			// One statement reads and deletes, so a row goes either to one sender or to a move.
			// The join finds nothing if the app was reinstalled after the device was read.
			row := t.db.QueryRowContext(ctx, `
				DELETE FROM prekeys WHERE position = (
					SELECT position FROM prekeys JOIN devices USING (user_id, device_id)
					WHERE (user_id, device_id, identity_key, registration_id, kind) = ($1, $2, $3, $4, $5)
					ORDER BY position LIMIT 1 FOR UPDATE OF prekeys SKIP LOCKED)
				RETURNING key_id, public_key, signature`,
				device.User, device.DeviceID, device.IdentityKey, device.RegistrationID, kind)

			var prekey Prekey
			err := row.Scan(&prekey.ID, &prekey.Key, &prekey.Signature)
			if errors.Is(err, sql.ErrNoRows) {
				continue
			}
			if err != nil {
				return nil, err
			}
			taken[PoolID{device.DeviceID, kind}] = &prekey
		}
	}
	return taken, nil
}

func insertPrekeys(ctx context.Context, tx *sql.Tx, address Address, pools Pools) error {
	for kind, prekeys := range pools {
		for _, prekey := range prekeys {
			_, err := tx.ExecContext(ctx, `
				INSERT INTO prekeys (user_id, device_id, kind, key_id, public_key, signature)
				VALUES ($1, $2, $3, $4, $5, $6)
				ON CONFLICT (user_id, device_id, kind, key_id) DO UPDATE SET public_key = $5, signature = $6`,
				address.User, address.DeviceID, kind, prekey.ID, prekey.Key, prekey.Signature)
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// drainPrekeys deletes all one-time prekeys of a device, and returns the newest ones.
func drainPrekeys(ctx context.Context, tx *sql.Tx, address Address) (Pools, error) {
	rows, err := tx.QueryContext(ctx, `
		WITH drained AS (DELETE FROM prekeys WHERE user_id = $1 AND device_id = $2 RETURNING *)
		SELECT kind, key_id, public_key, signature FROM drained ORDER BY position`,
		address.User, address.DeviceID)
	if err != nil {
		return nil, err
	}
	defer rows.Close()

	pools := Pools{}
	for rows.Next() {
		var kind Kind
		var prekey Prekey
		if err := rows.Scan(&kind, &prekey.ID, &prekey.Key, &prekey.Signature); err != nil {
			return nil, err
		}
		pools[kind] = append(pools[kind], prekey)
		if len(pools[kind]) > maxPrekeys {
			pools[kind] = pools[kind][1:]
		}
	}
	return pools, rows.Err()
}
