package main

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

const maxUploadBytes = 512 << 10

var (
	errBadUpload = errors.New("an upload must be JSON, with an identity key and at most 200 prekeys of each kind")
	errNotFound  = errors.New("there is no such user or device")
)

// Backend has no state of its own, so any number of instances can run.
type Backend struct {
	db      *sql.DB
	oncekey Oncekey
}

// routes is the API of the apps, which the migration does not change.
func (b Backend) routes() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("PUT /keys", endpoint(b.upload))
	mux.Handle("GET /keys", endpoint(b.count))
	mux.Handle("GET /keys/{user}", endpoint(b.fetch))
	mux.Handle("DELETE /devices/{device}", endpoint(b.unlink))
	return http.MaxBytesHandler(mux, maxUploadBytes)
}

// storeOf may be outdated when it returns. That is harmless, because no prekey is in both stores.
func (b Backend) storeOf(user User) Store {
	if user.InOncekey {
		return b.oncekey
	}
	return Table{b.db}
}

func (b Backend) upload(request *http.Request, caller Address) (any, error) {
	ctx := request.Context()
	device, pools, err := parseUpload(request, caller)
	if err != nil {
		return nil, err
	}
	if err := signUp(ctx, b.db, caller.User); err != nil {
		return nil, err
	}

	// Taking the time under the user's lock gives Oncekey the same order of writes as PostgreSQL,
	// as far as the clocks of the instances agree.
	var lockedAt time.Time
	var inOncekey bool
	err = withUser(ctx, b.db, caller.User, func(tx *sql.Tx, user User) (err error) {
		lockedAt = time.Now()
		inOncekey = user.InOncekey
		if device, err = saveDevice(ctx, tx, user, device); err != nil {
			return err
		}
		for _, kind := range kinds {
			if pools[kind], err = keepUnseen(ctx, tx, user.ID, pools[kind]); err != nil {
				return err
			}
		}
		if inOncekey {
			return nil
		}
		return insertPrekeys(ctx, tx, caller, pools)
	})
	if err != nil || !inOncekey {
		return nil, err
	}

	// The prekeys now count as seen, so this is their only chance, even if the app hangs up.
	// If it fails, senders can still reach the device, and its next count makes it refill.
	update := Update{Pools: pools, Time: lockedAt}
	if err := b.oncekey.Publish(context.WithoutCancel(ctx), device, update); err != nil {
		slog.Warn("the one-time prekeys of an upload may be lost", "error", err)
	}
	return nil, nil
}

func parseUpload(request *http.Request, caller Address) (Device, Pools, error) {
	var upload struct {
		Device
		Curve []Prekey `json:"preKeys"`
		Kyber []Prekey `json:"pqPreKeys"`
	}
	err := json.NewDecoder(request.Body).Decode(&upload)
	if err != nil || len(upload.IdentityKey) == 0 || max(len(upload.Curve), len(upload.Kyber)) > maxPrekeys {
		return Device{}, nil, errBadUpload
	}
	upload.Address = caller // A device uploads only its own keys.
	return upload.Device, Pools{Curve: upload.Curve, Kyber: upload.Kyber}, nil
}

// count fails while the store is down. An answer of zero would make all apps upload in vain.
func (b Backend) count(request *http.Request, caller Address) (any, error) {
	user, err := readUser(request.Context(), b.db, caller.User)
	if err != nil {
		return nil, err
	}
	device, found := user.Devices[caller.DeviceID]
	if !found {
		return nil, errNotFound
	}
	counts, err := b.storeOf(user).Count(request.Context(), device)
	return object{"count": counts[Curve], "pqCount": counts[Kyber]}, err
}

// fetch takes only the one-time prekeys from the store. PostgreSQL says which devices exist.
func (b Backend) fetch(request *http.Request, caller Address) (any, error) {
	user, err := readUser(request.Context(), b.db, request.PathValue("user"))
	if err != nil {
		return nil, err
	}
	if len(user.Devices) == 0 {
		return nil, errNotFound
	}
	taken, err := b.storeOf(user).Take(request.Context(), caller.User, user)
	if err != nil {
		slog.Warn("a sender gets no one-time prekeys", "error", err)
	}

	var bundles []object
	for id, device := range user.Devices {
		bundles = append(bundles, object{
			"deviceId":       id,
			"registrationId": device.RegistrationID,
			"identityKey":    device.IdentityKey,
			"signedPreKey":   device.SignedPrekey,
			"preKey":         taken[PoolID{id, Curve}],
			"pqPreKey":       cmp.Or(taken[PoolID{id, Kyber}], device.LastResort),
		})
	}
	return object{"devices": bundles}, nil
}

// unlink removes a device of the caller's user. Senders stop getting it even if Oncekey is down.
func (b Backend) unlink(request *http.Request, caller Address) (any, error) {
	ctx := request.Context()
	id, err := strconv.ParseUint(request.PathValue("device"), 10, 31)
	if err != nil {
		return nil, errNotFound
	}
	address := Address{User: caller.User, DeviceID: uint32(id)}

	var lockedAt time.Time
	var inOncekey bool
	err = withUser(ctx, b.db, address.User, func(tx *sql.Tx, user User) error {
		lockedAt = time.Now()
		if _, found := user.Devices[address.DeviceID]; !found {
			return nil
		}
		inOncekey = user.InOncekey
		if err := deleteDevice(ctx, tx, address); err != nil {
			return err
		}
		_, err := tx.ExecContext(ctx, `INSERT INTO removals (user_id, device_id) VALUES ($1, $2)`,
			address.User, address.DeviceID)
		return err
	})
	if err != nil || !inOncekey {
		return nil, err
	}

	if err := b.oncekey.Remove(context.WithoutCancel(ctx), address, lockedAt); err != nil {
		slog.Warn("a removed device may stay in Oncekey until repeat-removals runs", "error", err)
	}
	return nil, nil
}

// endpoint returns the body of its response, or nil if there is none.
type endpoint func(request *http.Request, caller Address) (any, error)

func (handle endpoint) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	caller, ok := authenticate(request)
	if !ok {
		http.Error(response, "the request needs the headers X-User and X-Device", http.StatusUnauthorized)
		return
	}

	body, err := handle(request, caller)
	switch {
	case errors.Is(err, errBadUpload), errors.Is(err, errNoSignedPrekey):
		http.Error(response, err.Error(), http.StatusBadRequest)
	case errors.Is(err, errNotFound), errors.Is(err, sql.ErrNoRows):
		http.Error(response, errNotFound.Error(), http.StatusNotFound)
	case err != nil:
		slog.Error("a request failed", "error", err)
		http.Error(response, "the keys are unavailable; try again later", http.StatusServiceUnavailable)
	case body == nil:
		response.WriteHeader(http.StatusNoContent)
	default:
		response.Header().Set("Content-Type", "application/json")
		response.Header().Set("Cache-Control", "no-store") // A cache would hand out a prekey twice.
		_ = json.NewEncoder(response).Encode(body)
	}
}

// authenticate VERIFIES NOTHING: replace it with your own authentication.
func authenticate(request *http.Request) (caller Address, ok bool) {
	user, err := url.PathUnescape(request.Header.Get("X-User"))
	if err != nil || user == "" {
		return Address{}, false
	}
	device, err := strconv.ParseUint(request.Header.Get("X-Device"), 10, 31)
	return Address{User: user, DeviceID: uint32(device)}, err == nil
}
