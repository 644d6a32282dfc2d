package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
)

// Table stands for the code that your backend has today. It keeps devices and keys in PostgreSQL.
type Table struct{ db querier }

// querier is a database or a transaction.
type querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// queryAll returns a value for each row. The function fields says where the columns go.
func queryAll[T any](ctx context.Context, db querier, fields func(*T) []any, query string, args ...any) ([]T, error) {
	rows, err := db.QueryContext(ctx, query, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()

	var values []T
	for rows.Next() {
		var value T
		if err := rows.Scan(fields(&value)...); err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, rows.Err()
}

func oneColumn[T any](value *T) []any {
	return []any{value}
}

type deviceRow struct {
	Device
	LastResort *Prekey
}

func (t Table) Devices(ctx context.Context, user string) ([]deviceRow, error) {
	fields := func(row *deviceRow) []any {
		return []any{&row.ID, &row.RegistrationID, (*[]byte)(&row.IdentityKey.Key), &row.SignedPrekey, &row.LastResort}
	}
	return queryAll(ctx, t.db, fields, `
		SELECT device_id, registration_id, identity_key, signed_prekey, last_resort
		FROM devices WHERE user_id = $1`, user)
}

// SaveDevice stores all but the one-time prekeys.
func (t Table) SaveDevice(ctx context.Context, device Address, keys Keys) error {
	if keys.IsRegistration {
		if err := t.Remove(ctx, device); err != nil {
			return err
		}
		_, err := t.db.ExecContext(ctx, `INSERT INTO devices VALUES ($1, $2, $3, $4, $5, $6)`,
			device.User, device.DeviceID, keys.RegistrationID, []byte(keys.IdentityKey), keys.SignedPrekey, keys.LastResort)
		return err
	}

	err := t.db.QueryRowContext(ctx, `
		UPDATE devices SET signed_prekey = coalesce($3, signed_prekey), last_resort = coalesce($4, last_resort)
		WHERE user_id = $1 AND device_id = $2 RETURNING true`,
		device.User, device.DeviceID, keys.SignedPrekey, keys.LastResort).Scan(new(bool))
	if errors.Is(err, sql.ErrNoRows) {
		return errNotFound
	}
	return err
}

func (t Table) ReplacePool(ctx context.Context, device Address, kind Kind, prekeys []Prekey) error {
	encoded, err := json.Marshal(prekeys)
	if err != nil {
		return err
	}
	_, err = t.db.ExecContext(ctx, `
		WITH replaced AS (DELETE FROM prekeys WHERE (user_id, device_id, kind) = ($1, $2, $3))
		INSERT INTO prekeys (user_id, device_id, kind, prekey) SELECT $1, $2, $3, jsonb_array_elements($4)`,
		device.User, device.DeviceID, kind, string(encoded))
	return err
}

func (t Table) Count(ctx context.Context, device Address) (Inventory, error) {
	var row Device
	curve, kyber := Pool{Kind: Curve}, Pool{Kind: Kyber}
	err := t.db.QueryRowContext(ctx, `
		SELECT identity_key, signed_prekey, last_resort,
			count(*) FILTER (WHERE kind = $3), count(*) FILTER (WHERE kind = $4)
		FROM devices LEFT JOIN prekeys USING (user_id, device_id)
		WHERE user_id = $1 AND device_id = $2 GROUP BY 1, 2, 3`,
		device.User, device.DeviceID, Curve, Kyber,
	).Scan((*[]byte)(&row.IdentityKey.Key), &row.SignedPrekey, &kyber.LastResort, &curve.Count, &kyber.Count)
	if errors.Is(err, sql.ErrNoRows) {
		return Inventory{}, errNotFound
	}
	return Inventory{row, Pools{curve, kyber}}, err
}

func (t Table) Fetch(ctx context.Context, user string, devices []uint32) ([]Bundle, error) {
	rows, err := t.Devices(ctx, user)
	if err != nil {
		return nil, err
	}
	var bundles []Bundle
	for _, row := range rows {
		if devices != nil && !slices.Contains(devices, row.ID) {
			continue
		}
		pools := Pools{{Kind: Curve}, {Kind: Kyber, LastResort: row.LastResort}}
		for i := range pools {
			if err := t.take(ctx, user, row.Device, &pools[i]); err != nil {
				return nil, err
			}
		}
		bundles = append(bundles, Bundle{Device: row.Device, Pools: pools})
	}
	return bundles, nil
}

// take reads and deletes in one statement, so a row goes to only one sender.
// The join finds nothing if the app was reinstalled after the device was read.
func (t Table) take(ctx context.Context, user string, device Device, pool *Pool) error {
	err := t.db.QueryRowContext(ctx, `
		DELETE FROM prekeys WHERE position = (
			SELECT position FROM prekeys JOIN devices USING (user_id, device_id)
			WHERE (user_id, device_id, kind, identity_key, registration_id) = ($1, $2, $3, $4, $5)
			ORDER BY position LIMIT 1 FOR UPDATE OF prekeys SKIP LOCKED)
		RETURNING prekey, (SELECT count(*) - 1 FROM prekeys WHERE (user_id, device_id, kind) = ($1, $2, $3))`,
		user, device.ID, pool.Kind, []byte(device.IdentityKey.Key), device.RegistrationID).Scan(&pool.Prekey, &pool.Count)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	return err
}

// Drain deletes and returns all of a device's one-time prekeys of one kind.
func (t Table) Drain(ctx context.Context, device Address, kind Kind) ([]Prekey, error) {
	return queryAll(ctx, t.db, oneColumn[Prekey], `
		DELETE FROM prekeys WHERE (user_id, device_id, kind) = ($1, $2, $3) RETURNING prekey`,
		device.User, device.DeviceID, kind)
}

// Remove also deletes the device's one-time prekeys.
func (t Table) Remove(ctx context.Context, device Address) error {
	_, err := t.db.ExecContext(ctx, `DELETE FROM devices WHERE user_id = $1 AND device_id = $2`,
		device.User, device.DeviceID)
	return err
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
