package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"slices"
)

func init() {
	run = runWithMigration
}

func runWithMigration(oncekey Oncekey, args []string) error {
	db, err := sql.Open("postgres", "") // The driver reads PGHOST and the other variables of psql.
	if err != nil {
		return err
	}
	defer db.Close()
	db.SetMaxOpenConns(16)
	db.SetMaxIdleConns(16)
	migration := Migration{db, oncekey}

	switch {
	case len(args) == 2 && args[0] == "serve":
		return serve(migration, args[1])
	case len(args) == 1 && args[0] == "finish":
		return migration.finish(context.Background())
	}
	return errors.New("usage: backend serve ADDRESS | devices | finish")
}

// finish gives Oncekey all devices and the one-time prekeys that are left, and lets it serve alone.
// It can be killed at any point and run again.
func (m Migration) finish(ctx context.Context) error {
	rollout, err := m.rollout(ctx)
	if err != nil {
		return err
	}
	if !rollout.usesOncekey() {
		return errors.New("uploads still go to the table; set rollout.cluster first")
	}

	var id string
	var refused int
	for {
		row := m.db.QueryRowContext(ctx, `SELECT user_id FROM users WHERE user_id > $1 ORDER BY user_id LIMIT 1`, id)
		if err = row.Scan(&id); err != nil {
			break
		}
		if err = m.copyDevices(ctx, id, nil); err == nil {
			err = m.movePrekeys(ctx, id)
		}
		if concernsOneUser(err) {
			refused++
			fmt.Printf("%q: %v\n", id, err)
		} else if err != nil {
			break
		}
	}
	if !errors.Is(err, sql.ErrNoRows) {
		return fmt.Errorf("the copy has stopped; run it again: %w", err)
	}
	if refused > 0 {
		return fmt.Errorf("Oncekey refused keys of the %d users above, so the table goes on serving", refused)
	}

	row := m.db.QueryRowContext(ctx, `UPDATE rollout SET is_finished = true WHERE cluster = $1 RETURNING true`, rollout.Cluster)
	if err = row.Scan(new(bool)); errors.Is(err, sql.ErrNoRows) {
		return errors.New("rollout.cluster has changed meanwhile, so the table goes on serving")
	}
	return err
}

// movePrekeys publishes a user's one-time prekeys only after their deletion has been committed, and
// never puts them back. So a failure can lose them, but cannot leave a key in both stores.
func (m Migration) movePrekeys(ctx context.Context, id string) error {
	uploads := map[Address]Keys{}
	user, err := m.withUser(ctx, id, func(table Table, _ LockedUser) error {
		rows, err := table.Devices(ctx, id)
		if err != nil {
			return err
		}
		for _, row := range rows {
			device, keys := Address{id, row.ID}, Keys{Installation: Installation{row.IdentityKey.Key, row.RegistrationID}}
			if keys.Curve, err = table.Drain(ctx, device, Curve); err != nil {
				return err
			}
			if keys.Kyber, err = table.Drain(ctx, device, Kyber); err != nil {
				return err
			}
			if len(keys.Curve)+len(keys.Kyber) > 0 {
				uploads[device] = keys
			}
		}
		return nil
	})
	if err != nil {
		return err
	}

	var failures []error
	for device, keys := range uploads {
		err := m.oncekey.client.Do(ctx, publishCall(device, keys, user.LockedAt.UnixMilli()))

		// If a write of the app has overtaken this one, the app is awake and refills.
		var problem *Problem
		isOvertaken := errors.As(err, &problem) && problem.Code == "stale_write"
		if ignoreNotFound(err) != nil && !isOvertaken {
			failures = append(failures, fmt.Errorf("device %d may have to refill: %w", device.DeviceID, err))
		}
	}
	return errors.Join(failures...)
}

// concernsOneUser reports whether Oncekey works, but has refused the ids or keys in a request.
func concernsOneUser(err error) bool {
	refusals := []int{
		http.StatusBadRequest, http.StatusConflict, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity,
	}
	return slices.Contains(refusals, statusOf(err))
}
