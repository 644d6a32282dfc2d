package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"time"
)

// move puts percent of the users into Oncekey and the others into the table, one user at a time.
// It can be killed at any point and run again. Runs that overlap all follow the latest percentage.
func (b Backend) move(ctx context.Context, percent int) error {
	if _, err := b.db.ExecContext(ctx, `UPDATE rollout SET percent = $1`, percent); err != nil {
		return err
	}

	var id string
	var moved, refused int
	for {
		var inOncekey bool
		err := b.db.QueryRowContext(ctx, `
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
			err = b.moveBack(ctx, id)
		} else {
			err = b.moveToOncekey(ctx, id)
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

func (b Backend) moveToOncekey(ctx context.Context, id string) error {
	// Step 1: Register the devices with empty pools. If Oncekey is down or refuses one, the user
	// loses nothing. Prekeys from before a move back must go: the app may have deleted them since.
	readAt := time.Now()
	user, err := readUser(ctx, b.db, id)
	if err != nil || user.InOncekey {
		return err
	}
	for _, device := range user.Devices {
		if err := b.oncekey.Publish(ctx, device, Update{Replace: true, Time: readAt}); err != nil {
			return fmt.Errorf("the user stays in the table because of device %d: %w", device.DeviceID, err)
		}
	}

	// Step 2: Switch the user, and delete the one-time prekeys from the table, in one transaction.
	drained := map[uint32]Pools{}
	err = withUser(ctx, b.db, id, func(tx *sql.Tx, locked User) error {
		user = locked
		readAt = time.Now()
		var switched bool
		err := tx.QueryRowContext(ctx, `
			UPDATE users SET in_oncekey = bucket(user_id) < (SELECT percent FROM rollout FOR SHARE)
			WHERE user_id = $1 RETURNING in_oncekey`, id).Scan(&switched)
		if err != nil || !switched {
			return err
		}
		for deviceID, device := range user.Devices {
			if drained[deviceID], err = drainPrekeys(ctx, tx, device.Address); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err // The commit may have failed, so Oncekey must not get the prekeys.
	}

	// Step 3: Publish the prekeys. After an error they must not return to the table, because
	// Oncekey may have them, or may still get them.
	var failures []error
	for deviceID, pools := range drained {
		if err := b.oncekey.Publish(ctx, user.Devices[deviceID], Update{Pools: pools, Time: readAt}); err != nil {
			failures = append(failures, fmt.Errorf("the user has moved, but device %d must refill: %w", deviceID, err))
		}
	}
	return errors.Join(failures...)
}

// moveBack does not need Oncekey. The apps find their pools in the table empty, and refill them.
func (b Backend) moveBack(ctx context.Context, id string) error {
	_, err := b.db.ExecContext(ctx, `
		UPDATE users SET in_oncekey = false
		WHERE user_id = $1 AND bucket(user_id) >= (SELECT percent FROM rollout FOR SHARE)`, id)
	return err
}

// repeatRemovals removes the devices that Oncekey may still have after an outage, a kill,
// a move back or a restore.
func (b Backend) repeatRemovals(ctx context.Context) error {
	address := Address{}
	for {
		// Reading one row at a time skips a device that is linked again while this runs.
		readAt := time.Now()
		err := b.db.QueryRowContext(ctx, `
			SELECT user_id, device_id FROM removals LEFT JOIN devices USING (user_id, device_id)
			WHERE (user_id, device_id) > ($1, $2) AND identity_key IS NULL
			ORDER BY user_id, device_id LIMIT 1`,
			address.User, address.DeviceID).Scan(&address.User, &address.DeviceID)
		if errors.Is(err, sql.ErrNoRows) {
			return nil
		}
		if err != nil {
			return err
		}

		err = b.oncekey.Remove(ctx, address, readAt)
		if concernsOneUser(err) {
			fmt.Printf("%q: %v\n", address.User, err)
		} else if err != nil {
			return err
		}
	}
}

// concernsOneUser reports whether Oncekey works, but has refused the ids or keys in a request.
func concernsOneUser(err error) bool {
	var problem *Problem
	if !errors.As(err, &problem) {
		return false
	}
	switch problem.Status {
	case http.StatusBadRequest, http.StatusConflict, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity:
		return true
	}
	return false
}
