package main

import (
	"context"
	"fmt"
	"net/url"
	"time"
)

// Oncekey is the new Store. It has no state.
type Oncekey struct{ client *Client }

type object = map[string]any

// Update adds one-time prekeys to the pools of a device, or replaces the pools with them.
type Update struct {
	Pools   Pools
	Replace bool
	// When the backend read the device from its database. However late the update arrives, it
	// undoes no later one.
	Time time.Time
}

// Publish always sends the device's other keys too. So it also registers a device that is new,
// was reinstalled, or was lost in a restore.
func (o Oncekey) Publish(ctx context.Context, device Device, update Update) error {
	pools, replace := update.Pools, update.Replace
	body := object{
		"time":                 update.Time.UnixMilli(),
		"identity_key":         object{"kind": "curve25519", "key": device.IdentityKey},
		"replace_identity_key": true, // The backend has already accepted this identity key.
		"registration_id":      device.RegistrationID,
		"signed_prekey":        device.SignedPrekey,
		"pools": []object{
			{"kind": Curve, "one_time_prekeys": pools[Curve], "replace": replace},
			{"kind": Kyber, "one_time_prekeys": pools[Kyber], "replace": replace, "last_resort": device.LastResort},
		},
	}
	err := o.client.Do(ctx, Call{Method: "POST", Path: devicePath(device.Address) + "/keys", Body: body})
	return ignoreStale(err)
}

// Count finds no prekeys if Oncekey lacks this installation, which makes the app upload some.
func (o Oncekey) Count(ctx context.Context, device Device) (map[Kind]int, error) {
	var reply struct {
		installation
		Pools []struct {
			Kind  Kind
			Count int
		}
	}
	err := o.client.Do(ctx, Call{Method: "GET", Path: devicePath(device.Address) + "/keys", Reply: &reply})
	if err != nil {
		return nil, ignoreUnknown(err)
	}

	counts := map[Kind]int{}
	if device.isInstallation(reply.IdentityKey.Key, reply.RegistrationID) {
		for _, pool := range reply.Pools {
			counts[pool.Kind] = pool.Count
		}
	}
	return counts, nil
}

func (o Oncekey) Take(ctx context.Context, sender string, user User) (Taken, error) {
	var reply struct{ Bundles []oncekeyBundle }
	path := "/v1/users/" + url.PathEscape(user.ID) + "/bundles"
	call := Call{Method: "POST", Path: path, OnBehalfOf: sender, Body: object{"kinds": kinds}, Reply: &reply}
	if err := o.client.Do(ctx, call); err != nil {
		return nil, ignoreUnknown(err)
	}

	taken := Taken{}
	for _, bundle := range reply.Bundles {
		// After a lost request or a restore, Oncekey may have an earlier installation.
		if !user.Devices[bundle.Device].isInstallation(bundle.IdentityKey.Key, bundle.RegistrationID) {
			continue
		}
		for _, entry := range bundle.OneTimePrekeys {
			if prekey := entry.Prekey; entry.Status == "issued" {
				taken[PoolID{bundle.Device, entry.Kind}] = &Prekey{prekey.ID, prekey.Key, prekey.Signature}
			}
		}
	}
	return taken, nil
}

// Remove removes the device that had the address at the given time, and none that was linked later.
func (o Oncekey) Remove(ctx context.Context, address Address, at time.Time) error {
	path := fmt.Sprintf("%s?time=%d", devicePath(address), at.UnixMilli())
	return ignoreStale(o.client.Do(ctx, Call{Method: "DELETE", Path: path}))
}

func devicePath(address Address) string {
	return fmt.Sprintf("/v1/users/%s/devices/%d", url.PathEscape(address.User), address.DeviceID)
}

type installation struct {
	IdentityKey    struct{ Key base64URL } `json:"identity_key"`
	RegistrationID uint32                  `json:"registration_id"`
}

type oncekeyBundle struct {
	installation
	Device         uint32
	OneTimePrekeys []struct {
		Kind   Kind
		Status string
		Prekey struct {
			ID             uint32
			Key, Signature base64URL
		}
	} `json:"one_time_prekeys"`
}
