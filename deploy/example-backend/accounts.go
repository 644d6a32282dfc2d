package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// Accounts stands in for your account system, which knows the devices that may log in. It is a
// folder that all instances share, with a file for each device. Back it up apart from Oncekey.
type Accounts struct{ dir string }

const draftPrefix = "draft"

// login is the content of such a file.
type login struct {
	Address
	Installation
}

// Installation tells one installation of an app from the next.
type Installation struct {
	IdentityKey    Bytes  `json:"identityKey"`
	RegistrationID uint32 `json:"registrationId"`
}

func (i Installation) Is(device Device) bool {
	return bytes.Equal(i.IdentityKey, device.IdentityKey.Key) && i.RegistrationID == device.RegistrationID
}

// Find returns errNotFound for a device that has not registered, or was removed.
func (a Accounts) Find(device Address) (installation Installation, err error) {
	text, err := os.ReadFile(a.file(device))
	if errors.Is(err, fs.ErrNotExist) {
		return installation, errNotFound
	}
	if err != nil {
		return installation, err
	}
	return installation, json.Unmarshal(text, &installation)
}

func (a Accounts) Save(device Address, installation Installation) error {
	if err := os.MkdirAll(a.dir, 0o700); err != nil {
		return err
	}

	// Other instances must never read half a file.
	draft, err := os.CreateTemp(a.dir, draftPrefix)
	if err != nil {
		return err
	}
	if err := errors.Join(json.NewEncoder(draft).Encode(login{device, installation}), draft.Close()); err != nil {
		return err
	}
	return os.Rename(draft.Name(), a.file(device))
}

func (a Accounts) Remove(device Address) error {
	if err := os.Remove(a.file(device)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// List writes all devices as the lines that `oncekey restore --devices` reads.
func (a Accounts) List(out io.Writer) error {
	files, err := os.ReadDir(a.dir)
	if err != nil {
		return err
	}

	lines := json.NewEncoder(out)
	for _, file := range files {
		text, err := os.ReadFile(filepath.Join(a.dir, file.Name()))
		if errors.Is(err, fs.ErrNotExist) || strings.HasPrefix(file.Name(), draftPrefix) {
			continue
		}
		var device login
		if err := errors.Join(err, json.Unmarshal(text, &device)); err != nil {
			return err
		}

		err = lines.Encode(object{
			"user":            device.User,
			"device":          device.DeviceID,
			"identity_key":    object{"kind": "curve25519", "key": device.IdentityKey},
			"registration_id": device.RegistrationID,
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// file has a hash in place of the user's name, which may contain a slash.
func (a Accounts) file(device Address) string {
	return filepath.Join(a.dir, fmt.Sprintf("%x-%d", sha256.Sum256([]byte(device.User)), device.DeviceID))
}
