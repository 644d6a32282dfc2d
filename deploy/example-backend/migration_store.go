package main

import (
	"context"
	"database/sql"
	"log/slog"
	"time"

	"github.com/lib/pq"
)

// Migration is the Store while users move. It serves each user from the Table or from Oncekey.
//
// For a user in Oncekey, the table keeps a copy of all but the one-time prekeys, which is the way
// back. A write goes to the copy first, and succeeds only when Oncekey has it too.
type Migration struct {
	db      *sql.DB
	oncekey Oncekey
}

func (m Migration) Publish(ctx context.Context, device Address, keys Keys, _ time.Time) error {
	user, err := m.withUser(ctx, device.User, func(table Table, user LockedUser) (err error) {
		if keys.Curve, err = keepUnseen(ctx, table, user, keys.Curve); err != nil {
			return err
		}
		if keys.Kyber, err = keepUnseen(ctx, table, user, keys.Kyber); err != nil {
			return err
		}
		err = table.SaveDevice(ctx, device, keys)
		if user.InOncekey {
			return ignoreNotFound(err) // An instance without the migration may have registered it.
		}
		if err != nil {
			return err
		}
		if err := table.ReplacePool(ctx, device, Curve, keys.Curve); err != nil {
			return err
		}
		return table.ReplacePool(ctx, device, Kyber, keys.Kyber)
	})
	if err != nil || !user.InOncekey {
		return err
	}
	return m.oncekey.Publish(ctx, device, keys, user.LockedAt)
}

func (m Migration) Remove(ctx context.Context, device Address, _ time.Time) error {
	user, err := m.withUser(ctx, device.User, func(table Table, _ LockedUser) error {
		if err := table.Remove(ctx, device); err != nil {
			return err
		}
		_, err := table.db.ExecContext(ctx, `INSERT INTO removals VALUES ($1, $2) ON CONFLICT DO NOTHING`,
			device.User, device.DeviceID)
		return err
	})
	if err != nil || !user.InOncekey {
		return err
	}
	return m.oncekey.Remove(ctx, device, user.LockedAt)
}

func (m Migration) Count(ctx context.Context, device Address) (Inventory, error) {
	inOncekey, err := m.isInOncekey(ctx, device.User)
	if err != nil {
		return Inventory{}, err
	}
	if inOncekey {
		return m.oncekey.Count(ctx, device)
	}
	return Table{m.db}.Count(ctx, device)
}

func (m Migration) Fetch(ctx context.Context, sender Address, user string, devices []uint32) ([]Bundle, error) {
	inOncekey, err := m.isInOncekey(ctx, user)
	if err != nil {
		return nil, err
	}
	if inOncekey {
		bundles, err := m.oncekey.Fetch(ctx, sender, user, devices)
		if err == nil || !isRetryable(err) {
			return bundles, err
		}
		slog.Warn("a sender gets the table's copy, which has no one-time prekeys", "error", err)
	}
	return Table{m.db}.Fetch(ctx, user, devices)
}

// Devices lists those of both stores, because a write that failed may have reached only one.
func (m Migration) Devices(ctx context.Context, user string) (devices []Device, err error) {
	inOncekey, err := m.isInOncekey(ctx, user)
	if inOncekey {
		devices, err = m.oncekey.Devices(ctx, user)
	}
	if err != nil {
		return nil, err
	}
	rows, err := Table{m.db}.Devices(ctx, user)
	for _, row := range rows {
		devices = append(devices, row.Device)
	}
	return devices, err
}

// isInOncekey may be outdated when it returns. That is harmless, because no prekey is in both stores.
func (m Migration) isInOncekey(ctx context.Context, user string) (inOncekey bool, err error) {
	err = m.db.QueryRowContext(ctx, `
		SELECT coalesce((SELECT in_oncekey FROM users WHERE user_id = $1), bucket($1) < percent) FROM rollout`,
		user).Scan(&inOncekey)
	return inOncekey, err
}

type LockedUser struct {
	ID        string
	InOncekey bool
	// As the time of a write, this gives Oncekey the same order of writes as the table, as far as
	// the clocks of the instances agree.
	LockedAt time.Time
}

// withUser runs change in a transaction that locks the user's row, and commits it. The lock orders
// the writes and moves of one user across all instances of the backend.
//
// Never send a one-time prekey to Oncekey from change: a rollback would leave it in both stores.
func (m Migration) withUser(ctx context.Context, id string, change func(Table, LockedUser) error) (LockedUser, error) {
	// A change of the percentage waits for the shared lock, so the move that follows it sees every
	// new user who was placed by the old percentage.
	_, err := m.db.ExecContext(ctx, `
		INSERT INTO users (user_id, in_oncekey)
		SELECT $1, bucket($1) < percent FROM rollout
		WHERE NOT EXISTS (SELECT FROM users WHERE user_id = $1) FOR SHARE
		ON CONFLICT DO NOTHING`, id)
	if err != nil {
		return LockedUser{}, err
	}

	tx, err := m.db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return LockedUser{}, err
	}
	defer tx.Rollback()

	user := LockedUser{ID: id}
	row := tx.QueryRowContext(ctx, `SELECT in_oncekey FROM users WHERE user_id = $1 FOR UPDATE`, id)
	if err := row.Scan(&user.InOncekey); err != nil {
		return LockedUser{}, err
	}
	user.LockedAt = time.Now()
	if err := change(Table{tx}, user); err != nil {
		return LockedUser{}, err
	}
	return user, tx.Commit()
}

// keepUnseen records the hashes of prekeys, and leaves out those that were uploaded before. An app
// may repeat an upload after a move, and neither store knows what the other has handed out.
// A key that has only gone to Oncekey may go there again, because Oncekey skips what it knows.
func keepUnseen(ctx context.Context, table Table, user LockedUser, prekeys []Prekey) ([]Prekey, error) {
	var keys pq.ByteaArray
	for _, prekey := range prekeys {
		keys = append(keys, prekey.Key)
	}
	indexes, err := queryAll(ctx, table.db, oneColumn[int], `
		WITH uploaded AS (
			SELECT sha256(key) AS hash, min(ordinality) - 1 AS index
			FROM unnest($2::bytea[]) WITH ORDINALITY AS key GROUP BY hash
		), unseen AS (
			INSERT INTO seen_prekeys AS seen SELECT $1, hash, $3 FROM uploaded
			ON CONFLICT (user_id, hash) DO UPDATE SET to_oncekey = true WHERE seen.to_oncekey AND $3
			RETURNING hash
		)
		SELECT index FROM uploaded JOIN unseen USING (hash) ORDER BY index`,
		user.ID, keys, user.InOncekey)

	var unseen []Prekey
	for _, index := range indexes {
		unseen = append(unseen, prekeys[index])
	}
	return unseen, err
}
