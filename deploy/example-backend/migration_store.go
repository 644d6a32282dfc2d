package main

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/lib/pq"
)

// Migration is the Store until the tables are dropped. New one-time prekeys go to Oncekey, a fetch
// empties the table first, and a count is the sum. All else stays in the table, which is the way back.
type Migration struct {
	db      *sql.DB
	oncekey Oncekey
}

// Rollout is the row of the table rollout, which switches all instances at once.
type Rollout struct {
	Cluster    int
	IsFinished bool
}

func (r Rollout) usesOncekey() bool {
	return r.Cluster > 0
}

func (m Migration) rollout(ctx context.Context) (rollout Rollout, err error) {
	row := m.db.QueryRowContext(ctx, `SELECT cluster, is_finished FROM rollout`)
	err = row.Scan(&rollout.Cluster, &rollout.IsFinished)
	return rollout, err
}

func (m Migration) Publish(ctx context.Context, device Address, keys Keys, _ time.Time) error {
	user, err := m.withUser(ctx, device.User, func(table Table, user LockedUser) (err error) {
		if keys.Curve, err = keepUnseen(ctx, table, user, keys.Curve); err != nil {
			return err
		}
		if keys.Kyber, err = keepUnseen(ctx, table, user, keys.Kyber); err != nil {
			return err
		}
		if user.IsFinished {
			return nil
		}
		if err := table.SaveDevice(ctx, device, keys); err != nil {
			return err
		}

		// As in Signal, new prekeys replace the waiting ones of their kind, wherever they go.
		for kind, prekeys := range map[Kind][]Prekey{Curve: keys.Curve, Kyber: keys.Kyber} {
			if len(prekeys) == 0 {
				continue
			}
			if user.usesOncekey() {
				prekeys = []Prekey{}
			}
			if err := table.ReplacePool(ctx, device, kind, prekeys); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil || !user.usesOncekey() {
		return err
	}

	// Oncekey learns of an existing device with its first upload.
	err = m.oncekey.Publish(ctx, device, keys, user.LockedAt)
	if !errors.Is(err, errNotFound) || user.IsFinished {
		return err
	}
	if err := m.copyDevices(ctx, device.User, []uint32{device.DeviceID}); err != nil {
		return err
	}
	return m.oncekey.Publish(ctx, device, keys, user.LockedAt)
}

func (m Migration) Fetch(ctx context.Context, sender Address, user string, devices []uint32) ([]Bundle, error) {
	rollout, err := m.rollout(ctx)
	if err != nil {
		return nil, err
	}
	if rollout.IsFinished {
		return m.oncekey.Fetch(ctx, sender, user, devices)
	}

	bundles, err := Table{m.db}.Fetch(ctx, user, devices)
	if err != nil || !rollout.usesOncekey() || !slices.ContainsFunc(bundles, lacksPrekey) {
		return bundles, err
	}

	// This wastes no key, because each pool is empty in one of the two stores.
	others, err := m.oncekey.Fetch(ctx, sender, user, devices)
	if ignoreNotFound(err) != nil {
		slog.Warn("a sender gets only the table's prekeys", "error", err)
	}
	for _, bundle := range bundles {
		for _, other := range others {
			fillPools(bundle, other)
		}
	}
	return bundles, nil
}

func lacksPrekey(bundle Bundle) bool {
	return slices.ContainsFunc(bundle.Pools, func(pool Pool) bool { return pool.Prekey == nil })
}

// fillPools gives bundle the one-time prekeys that it lacks, if other is of the same installation.
func fillPools(bundle, other Bundle) {
	isSameKey := bytes.Equal(bundle.IdentityKey.Key, other.IdentityKey.Key)
	if bundle.ID != other.ID || bundle.RegistrationID != other.RegistrationID || !isSameKey {
		return
	}
	for i, pool := range bundle.Pools {
		if taken := other.Pools.Of(pool.Kind); pool.Prekey == nil {
			bundle.Pools[i].Prekey, bundle.Pools[i].Count = taken.Prekey, taken.Count
		}
	}
}

func (m Migration) Count(ctx context.Context, device Address) (Inventory, error) {
	rollout, err := m.rollout(ctx)
	if err != nil {
		return Inventory{}, err
	}
	if rollout.IsFinished {
		return m.oncekey.Count(ctx, device)
	}

	inventory, err := Table{m.db}.Count(ctx, device)
	if err != nil || !rollout.usesOncekey() {
		return inventory, err
	}
	others, err := m.oncekey.Count(ctx, device)
	for i, pool := range inventory.Pools {
		inventory.Pools[i].Count += others.Pools.Of(pool.Kind).Count
	}
	return inventory, ignoreNotFound(err)
}

func (m Migration) Remove(ctx context.Context, device Address, _ time.Time) error {
	user, err := m.withUser(ctx, device.User, func(table Table, _ LockedUser) error {
		return table.Remove(ctx, device)
	})
	if err != nil || !user.usesOncekey() {
		return err
	}
	return m.oncekey.Remove(ctx, device, user.LockedAt)
}

// Devices lists those of both stores, because a write that failed may have reached only one.
func (m Migration) Devices(ctx context.Context, user string) (devices []Device, err error) {
	rollout, err := m.rollout(ctx)
	if rollout.usesOncekey() {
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

// copyDevices gives Oncekey the given devices of a user, or all if devices is nil, without their
// one-time prekeys. It holds the lock, so that no rotation of a signed prekey comes in between.
func (m Migration) copyDevices(ctx context.Context, id string, devices []uint32) error {
	_, err := m.withUser(ctx, id, func(table Table, user LockedUser) error {
		rows, err := table.Devices(ctx, id)
		if err != nil || user.IsFinished {
			return err
		}
		for _, row := range rows {
			if devices != nil && !slices.Contains(devices, row.ID) {
				continue
			}
			installation := Installation{row.IdentityKey.Key, row.RegistrationID}
			keys := Keys{Installation: installation, SignedPrekey: row.SignedPrekey, LastResort: row.LastResort}

			// If Oncekey has another installation, a registration has failed, and the app repeats it.
			if err := m.oncekey.Publish(ctx, Address{id, row.ID}, keys, user.LockedAt); ignoreNotFound(err) != nil {
				return err
			}
		}
		return nil
	})
	return err
}

type LockedUser struct {
	ID string
	Rollout
	// As the time of a write, this gives Oncekey the same order of writes as the table, as far as
	// the clocks of the instances agree.
	LockedAt time.Time
}

// withUser runs change in a transaction that locks the user's row, and commits it. The lock orders
// the writes of one user across all instances of the backend.
//
// Never send a one-time prekey to Oncekey from change: a rollback would forget that it went there.
func (m Migration) withUser(ctx context.Context, id string, change func(Table, LockedUser) error) (LockedUser, error) {
	tx, err := m.db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return LockedUser{}, err
	}
	defer tx.Rollback()

	_, err = tx.ExecContext(ctx, `INSERT INTO users VALUES ($1) ON CONFLICT (user_id) DO UPDATE SET user_id = $1`, id)
	if err != nil {
		return LockedUser{}, err
	}

	user := LockedUser{ID: id, LockedAt: time.Now()}
	row := tx.QueryRowContext(ctx, `SELECT cluster, is_finished FROM rollout`)
	if err := row.Scan(&user.Cluster, &user.IsFinished); err != nil {
		return LockedUser{}, err
	}
	if err := change(Table{tx}, user); err != nil {
		return LockedUser{}, err
	}
	return user, tx.Commit()
}

// keepUnseen records the hashes of prekeys, and leaves out those that were uploaded before. An app
// may repeat an upload after a switch, and neither store knows what the other has handed out.
// A key may go to the same cluster again, because Oncekey skips what it knows.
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
			ON CONFLICT (user_id, hash) DO UPDATE SET cluster = $3 WHERE seen.cluster = $3 AND $3 > 0
			RETURNING hash
		)
		SELECT index FROM uploaded JOIN unseen USING (hash) ORDER BY index`,
		user.ID, keys, user.Cluster)

	var unseen []Prekey
	for _, index := range indexes {
		unseen = append(unseen, prekeys[index])
	}
	return unseen, err
}
