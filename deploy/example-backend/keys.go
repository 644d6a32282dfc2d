package main

import (
	"bytes"
	"context"
)

// Kind is a kind of one-time prekey, named as in Oncekey.
type Kind string

const (
	Curve Kind = "x25519"
	Kyber Kind = "ml-kem-1024"
)

var kinds = []Kind{Curve, Kyber}

// maxPrekeys of each kind fit into one request to Oncekey, which may have 512 KiB.
const maxPrekeys = 200

// Prekey is a public key as libsignal serializes it.
type Prekey struct {
	ID        uint32 `json:"id"`
	Key       []byte `json:"key"`
	Signature []byte `json:"signature,omitempty"`
}

// Pools holds one-time prekeys of one device.
type Pools map[Kind][]Prekey

type Address struct {
	User     string `json:"-"`
	DeviceID uint32 `json:"deviceId"`
}

// Device has the keys that every sender gets. They stay in PostgreSQL.
type Device struct {
	Address
	RegistrationID uint32  `json:"registrationId"`
	IdentityKey    []byte  `json:"identityKey"`
	SignedPrekey   *Prekey `json:"signedPreKey"`
	LastResort     *Prekey `json:"pqLastResortPreKey,omitempty"`
}

// isInstallation reports whether the values are those of the app that is installed now.
// That app cannot decrypt with the prekeys of an earlier installation.
func (d Device) isInstallation(identityKey []byte, registrationID uint32) bool {
	return bytes.Equal(d.IdentityKey, identityKey) && d.RegistrationID == registrationID
}

// Taken has the one-time prekeys for one sender.
type Taken map[PoolID]*Prekey

type PoolID struct {
	DeviceID uint32
	Kind     Kind
}

// Store hands out one-time prekeys. It is either the Table or Oncekey.
type Store interface {
	Count(ctx context.Context, device Device) (map[Kind]int, error)
	// Take removes one prekey of each kind, if there is one, from each device of the user.
	Take(ctx context.Context, sender string, user User) (Taken, error)
}

type User struct {
	ID        string
	InOncekey bool
	Devices   map[uint32]Device
}
