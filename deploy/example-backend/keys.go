package main

import (
	"context"
	"encoding/base64"
	"errors"
	"strings"
	"time"
)

// Store keeps the devices and their keys. A write has the time at which the backend took the
// request, so however late it arrives, it undoes no later one. That time must come from time.Now.
type Store interface {
	Publish(ctx context.Context, device Address, keys Keys, at time.Time) error
	Count(ctx context.Context, device Address) (Inventory, error)
	Fetch(ctx context.Context, sender Address, user string, devices []uint32) ([]Bundle, error)
	Remove(ctx context.Context, device Address, at time.Time) error
	Devices(ctx context.Context, user string) ([]Device, error)
}

var errNotFound = errors.New("there is no such user or device")

func ignoreNotFound(err error) error {
	if errors.Is(err, errNotFound) {
		return nil
	}
	return err
}

type object = map[string]any

type Address struct {
	User     string
	DeviceID uint32
}

// Kind is a kind of one-time prekey, named as in Oncekey.
type Kind string

const (
	Curve Kind = "x25519"
	Kyber Kind = "ml-kem-1024"
)

// Prekey is a public key as libsignal serializes it.
type Prekey struct {
	ID        uint32 `json:"id"`
	Key       Bytes  `json:"key"`
	Signature Bytes  `json:"signature,omitempty"`
}

// Bytes reads both the base64 of the apps and the base64url of Oncekey. It is written as base64,
// which Oncekey accepts too.
type Bytes []byte

var toBase64URL = strings.NewReplacer("+", "-", "/", "_", "=", "")

func (b *Bytes) UnmarshalText(text []byte) (err error) {
	*b, err = base64.RawURLEncoding.DecodeString(toBase64URL.Replace(string(text)))
	return err
}

// Keys is what an app sends. It names its installation only in a registration, and the backend
// adds that to an upload. What an upload leaves out stays as it is.
type Keys struct {
	Installation
	IsRegistration bool     `json:"-"`
	SignedPrekey   *Prekey  `json:"signedPreKey"`
	LastResort     *Prekey  `json:"pqLastResortPreKey"`
	Curve          []Prekey `json:"preKeys"`
	Kyber          []Prekey `json:"pqPreKeys"`
}

// The remaining types are Oncekey's replies.

type Device struct {
	ID             uint32              `json:"device"`
	RegistrationID uint32              `json:"registration_id"`
	IdentityKey    struct{ Key Bytes } `json:"identity_key"`
	SignedPrekey   *Prekey             `json:"signed_prekey"`
}

type Inventory struct {
	Device
	Pools Pools `json:"pools"`
}

type Bundle struct {
	Device
	Pools   Pools `json:"one_time_prekeys"`
	IsStale bool  `json:"-"` // No quorum has confirmed it, so its device may be gone.
}

// Pool describes a device's one-time prekeys of one kind.
type Pool struct {
	Kind       Kind    `json:"kind"`
	Count      int     `json:"count"`
	Prekey     *Prekey `json:"prekey"` // The key that a fetch has taken, if any.
	LastResort *Prekey `json:"last_resort"`
}

type Pools []Pool

// Of returns an empty pool for a kind that is not listed.
func (pools Pools) Of(kind Kind) Pool {
	for _, pool := range pools {
		if pool.Kind == kind {
			return pool
		}
	}
	return Pool{Kind: kind}
}
