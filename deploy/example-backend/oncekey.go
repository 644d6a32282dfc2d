package main

import (
	"context"
	"fmt"
	"net/url"
	"time"
)

// Oncekey is the Store of all keys.
type Oncekey struct{ client *Client }

// Publish registers a device, or changes its keys.
func (o Oncekey) Publish(ctx context.Context, device Address, keys Keys, at time.Time) error {
	var reply struct {
		Skipped int
		Pools   Pools
	}
	err := o.client.Write(ctx, at, func(at int64) Call {
		call := publishCall(device, keys, at)
		call.Reply = &reply
		return call
	})

	// The keys of a first upload after a restore are skipped, so the app must upload once more.
	if reply.Skipped > 0 && min(reply.Pools.Of(Curve).Count, reply.Pools.Of(Kyber).Count) == 0 {
		wake(device)
	}
	return err
}

// As in Signal, new one-time prekeys replace the waiting ones of their kind, and a registration
// empties both pools.
func publishCall(device Address, keys Keys, at int64) Call {
	pool := func(kind Kind, prekeys []Prekey, lastResort *Prekey) object {
		replace := len(prekeys) > 0 || keys.IsRegistration
		return object{"kind": kind, "one_time_prekeys": prekeys, "replace": replace, "last_resort": lastResort}
	}
	body := object{
		"time":                 at,
		"identity_key":         object{"kind": "curve25519", "key": keys.IdentityKey},
		"registration_id":      keys.RegistrationID,
		"replace_identity_key": keys.IsRegistration, // The backend has verified who owns the account.
		"signed_prekey":        keys.SignedPrekey,
		"pools":                []object{pool(Curve, keys.Curve, nil), pool(Kyber, keys.Kyber, keys.LastResort)},
	}
	return Call{Method: "POST", Path: devicePath(device) + "/keys", Body: body}
}

// Count also returns the signed and the last-resort prekey, for the key check.
func (o Oncekey) Count(ctx context.Context, device Address) (Inventory, error) {
	var reply Inventory
	err := o.client.Do(ctx, Call{Method: "GET", Path: devicePath(device) + "/keys?list=reusable_keys", Reply: &reply})
	return reply, err
}

// Fetch takes a prekey of each kind from the given devices, or from all if devices is nil.
// Without a quorum, the bundles are stale and have no one-time prekeys, but still start sessions.
func (o Oncekey) Fetch(ctx context.Context, sender Address, user string, devices []uint32) ([]Bundle, error) {
	var reply struct {
		Bundles []Bundle
		AsOf    *int64 `json:"as_of"`
	}
	err := o.client.Do(ctx, Call{
		Method:     "POST",
		Path:       userPath(user) + "/bundles?allow=stale",
		Body:       object{"kinds": []Kind{Curve, Kyber}, "devices": devices},
		OnBehalfOf: &sender,
		Reply:      &reply,
	})
	for i := range reply.Bundles {
		reply.Bundles[i].IsStale = reply.AsOf != nil
	}
	return reply.Bundles, err
}

// Remove removes the device that had the address at the given time, and none that was linked later.
func (o Oncekey) Remove(ctx context.Context, device Address, at time.Time) error {
	return o.client.Write(ctx, at, func(at int64) Call {
		return Call{Method: "DELETE", Path: fmt.Sprintf("%s?time=%d", devicePath(device), at)}
	})
}

func (o Oncekey) Devices(ctx context.Context, user string) ([]Device, error) {
	var reply struct{ Devices []Device }
	err := o.client.Do(ctx, Call{Method: "GET", Path: userPath(user), Reply: &reply})
	return reply.Devices, ignoreNotFound(err)
}

func userPath(user string) string {
	return "/v1/users/" + url.PathEscape(user)
}

func devicePath(device Address) string {
	return fmt.Sprintf("%s/devices/%d", userPath(device.User), device.DeviceID)
}
