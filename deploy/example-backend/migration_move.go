package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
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
	case len(args) == 2 && args[0] == "move":
		percent, err := strconv.Atoi(args[1])
		if err != nil || percent < 0 || percent > 100 {
			return errors.New("the percentage must be a whole number from 0 to 100")
		}
		return migration.move(context.Background(), percent)
	case len(args) == 1 && args[0] == "finish":
		return migration.finish(context.Background())
	}
	return errors.New("usage: backend serve ADDRESS | devices | move PERCENT | finish")
}

// move puts percent of the users into Oncekey and the others into the table, one user at a time.
// It can be killed at any point and run again. Runs that overlap all follow the latest percentage.
func (m Migration) move(ctx context.Context, percent int) error {
	if _, err := m.db.ExecContext(ctx, `UPDATE rollout SET percent = $1`, percent); err != nil {
		return err
	}

	var id string
	var moved, refused int
	for {
		var inOncekey bool
		err := m.db.QueryRowContext(ctx, `
			SELECT user_id, in_oncekey FROM users
			WHERE user_id > $1 AND in_oncekey <> (bucket(user_id) < (SELECT percent FROM rollout))
			ORDER BY user_id LIMIT 1`, id).Scan(&id, &inOncekey)
		if errors.Is(err, sql.ErrNoRows) {
			break
		}
		if err != nil {
			return err
		}

		if inOncekey {
			err = m.moveBack(ctx, id)
		} else {
			err = m.moveToOncekey(ctx, id)
		}
		switch {
		case err == nil:
			moved++
		case concernsOneUser(err):
			refused++
			fmt.Printf("%q: %v\n", id, err)
		default:
			return fmt.Errorf("the move stopped after %d users; run it again: %w", moved, err)
		}
	}

	fmt.Printf("users moved: %d\n", moved)
	if refused > 0 {
		return fmt.Errorf("Oncekey refused keys of the %d users above", refused)
	}
	return nil
}

func (m Migration) moveToOncekey(ctx context.Context, id string) error {
	var devices map[Address]copiedDevice
	var drained map[Address]Keys
	_, err := m.withUser(ctx, id, func(table Table, user LockedUser) (err error) {
		if user.InOncekey {
			return nil
		}
		// Step 1: Copy the devices. The lock keeps the copy exact until the switch.
		devices, err = m.copyDevices(ctx, table, user)
		if err != nil {
			return fmt.Errorf("the user stays in the table: %w", err)
		}

		// Step 2: Switch the user, and delete the one-time prekeys from the table.
		var switched bool
		err = table.db.QueryRowContext(ctx, `
			UPDATE users SET in_oncekey = bucket(user_id) < (SELECT percent FROM rollout FOR SHARE)
			WHERE user_id = $1 RETURNING in_oncekey`, id).Scan(&switched)
		if err != nil || !switched {
			return err
		}
		drained, err = drainPrekeys(ctx, table, devices)
		return err
	})
	if err != nil {
		return err // The commit may have failed, so Oncekey must not get the prekeys.
	}

	// Step 3: Publish the prekeys. After an error they must not return to the table, because
	// Oncekey may have them, or may still get them. The lock has ended, so a refusal as stale is
	// final: the app may have uploaded newer ones.
	var failures []error
	for device, keys := range drained {
		if err := m.oncekey.client.Do(ctx, publishCall(device, keys, devices[device].at)); err != nil {
			failures = append(failures, fmt.Errorf("the user has moved, but device %d must refill: %w", device.DeviceID, err))
		}
	}
	return errors.Join(failures...)
}

type copiedDevice struct {
	Installation
	at int64 // The time with which Oncekey has accepted its registration.
}

// copyDevices gives Oncekey exactly the table's devices, with empty pools, and returns them. Prekeys
// from an earlier move must go, because the app may have deleted their private keys since.
func (m Migration) copyDevices(ctx context.Context, table Table, user LockedUser) (map[Address]copiedDevice, error) {
	// A removal also refuses the registration that a killed move may still have in the network.
	removed, err := queryAll(ctx, table.db, oneColumn[uint32], `
		SELECT device_id FROM removals WHERE user_id = $1
		EXCEPT SELECT device_id FROM devices WHERE user_id = $1`, user.ID)
	if err != nil {
		return nil, err
	}
	for _, id := range removed {
		if err := m.oncekey.Remove(ctx, Address{user.ID, id}, user.LockedAt); err != nil {
			return nil, err
		}
	}

	rows, err := table.Devices(ctx, user.ID)
	if err != nil {
		return nil, err
	}
	devices := map[Address]copiedDevice{}
	for _, row := range rows {
		device := Address{user.ID, row.ID}
		keys := Keys{
			Installation:   Installation{row.IdentityKey.Key, row.RegistrationID},
			IsRegistration: true,
			SignedPrekey:   row.SignedPrekey,
			LastResort:     row.LastResort,
		}
		err := m.oncekey.client.Write(ctx, user.LockedAt, func(at int64) Call {
			devices[device] = copiedDevice{keys.Installation, at}
			return publishCall(device, keys, at)
		})
		if err != nil {
			return nil, fmt.Errorf("device %d: %w", row.ID, err)
		}
	}
	return devices, nil
}

// drainPrekeys deletes the one-time prekeys of the devices, and returns them.
func drainPrekeys(ctx context.Context, table Table, devices map[Address]copiedDevice) (map[Address]Keys, error) {
	drain := func(device Address, kind Kind) ([]Prekey, error) {
		return queryAll(ctx, table.db, oneColumn[Prekey], `
			WITH drained AS (DELETE FROM prekeys WHERE (user_id, device_id, kind) = ($1, $2, $3) RETURNING *)
			SELECT prekey FROM drained ORDER BY position`, device.User, device.DeviceID, kind)
	}
	drained := map[Address]Keys{}
	for device, copied := range devices {
		curve, err := drain(device, Curve)
		if err != nil {
			return nil, err
		}
		kyber, err := drain(device, Kyber)
		if err != nil {
			return nil, err
		}
		drained[device] = Keys{Installation: copied.Installation, Curve: curve, Kyber: kyber}
	}
	return drained, nil
}

// moveBack does not need Oncekey. The apps find their pools in the table empty, and refill them.
func (m Migration) moveBack(ctx context.Context, id string) error {
	_, err := m.db.ExecContext(ctx, `
		UPDATE users SET in_oncekey = false
		WHERE user_id = $1 AND bucket(user_id) >= (SELECT percent FROM rollout FOR SHARE)`, id)
	return err
}

// finish closes the way back. After it, instances may run that leave the table's copy outdated.
func (m Migration) finish(ctx context.Context) error {
	err := m.db.QueryRowContext(ctx, `
		UPDATE rollout SET is_finished = true
		WHERE percent = 100 AND NOT EXISTS (SELECT FROM users WHERE NOT in_oncekey) RETURNING true`).Scan(new(bool))
	if errors.Is(err, sql.ErrNoRows) {
		return errors.New("not all users have moved; run `backend move 100` until it succeeds")
	}
	return err
}

// concernsOneUser reports whether Oncekey works, but has refused the ids or keys in a request.
func concernsOneUser(err error) bool {
	refusals := []int{
		http.StatusBadRequest, http.StatusConflict, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity,
	}
	return errors.Is(err, errNotFound) || slices.Contains(refusals, statusOf(err))
}
