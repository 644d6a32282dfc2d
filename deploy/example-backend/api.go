package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"
)

const (
	maxRequestBytes = 512 << 10
	maxPrekeys      = 200 // So many of each kind fit into one request to Oncekey.
	refillBelow     = 10  // An app that counts fewer one-time prekeys uploads new ones.
	primaryDevice   = 1
)

var (
	errBadRequest = errors.New("the request is malformed")
	errKeysDiffer = errors.New("the server has other keys than the app")

	errOnlyFormerDevices = errors.New("Oncekey has no quorum, and knows none of the user's current devices")
)

// Backend keeps nothing in memory, so any number of instances can run.
type Backend struct {
	store    Store
	accounts Accounts
}

// routes has the endpoints of Signal's server that touch keys. docs/backend/signal.md explains them.
func (b Backend) routes() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("PUT /v2/keys", endpoint(b.upload))
	mux.Handle("GET /v2/keys", endpoint(b.count))
	mux.Handle("POST /v2/keys/check", endpoint(b.check))
	mux.Handle("GET /v2/keys/{user}/{device}", endpoint(b.fetch))
	mux.Handle("POST /v1/registration", endpoint(b.register))
	mux.Handle("PUT /v1/devices/link", endpoint(b.link))
	mux.Handle("DELETE /v1/devices/{device}", endpoint(b.unlink))
	mux.Handle("PUT /v2/accounts/number", endpoint(b.changeNumber))
	mux.Handle("DELETE /v1/accounts/me", endpoint(b.deleteAccount))
	return http.MaxBytesHandler(mux, maxRequestBytes)
}

func (b Backend) upload(ctx context.Context, request Request) (any, error) {
	// Take the installation from the app's login, so that the keys can reach no later one.
	installation, err := b.accounts.Find(request.caller())
	if err != nil {
		return nil, err
	}

	var keys Keys
	err = request.decode(&keys)
	if err != nil || len(keys.IdentityKey) > 0 || max(len(keys.Curve), len(keys.Kyber)) > maxPrekeys {
		return nil, errBadRequest
	}
	keys.Installation = installation
	return nil, b.store.Publish(ctx, request.caller(), keys, request.Time)
}

// count fails while the store is down. An answer of zero would make all apps upload in vain.
func (b Backend) count(ctx context.Context, request Request) (any, error) {
	inventory, err := b.store.Count(ctx, request.caller())
	return object{"count": inventory.Pools.Of(Curve).Count, "pqCount": inventory.Pools.Of(Kyber).Count}, err
}

// check compares the app's digest of its reusable keys with that of the keys that senders get.
func (b Backend) check(ctx context.Context, request Request) (any, error) {
	var body struct{ Digest Bytes }
	if err := request.decode(&body); err != nil {
		return nil, err
	}
	inventory, err := b.store.Count(ctx, request.caller())
	if err != nil {
		return nil, err
	}

	digest := sha256.New()
	digest.Write(inventory.IdentityKey.Key)
	for _, prekey := range []*Prekey{inventory.SignedPrekey, inventory.Pools.Of(Kyber).LastResort} {
		if prekey == nil {
			return nil, errKeysDiffer
		}
		digest.Write(binary.BigEndian.AppendUint64(nil, uint64(prekey.ID)))
		digest.Write(prekey.Key)
	}
	if !bytes.Equal(digest.Sum(nil), body.Digest) {
		return nil, errKeysDiffer
	}
	return nil, nil
}

func (b Backend) fetch(ctx context.Context, request Request) (any, error) {
	var devices []uint32
	if request.PathValue("device") != "*" {
		id, err := parseDeviceID(request.PathValue("device"))
		if err != nil {
			return nil, err
		}
		devices = []uint32{id}
	}
	user := request.PathValue("user")
	bundles, err := b.store.Fetch(ctx, Address{request.ACI, request.DeviceID}, user, devices)
	if err != nil {
		return nil, err
	}
	if len(bundles) == 0 {
		return nil, errNotFound
	}

	// A node without a quorum may have missed a removal or a new installation.
	bundles = slices.DeleteFunc(bundles, func(bundle Bundle) bool {
		return bundle.IsStale && !b.isCurrent(user, bundle.Device)
	})
	if len(bundles) == 0 {
		return nil, errOnlyFormerDevices
	}

	var reply []object
	for _, bundle := range bundles {
		curve, kyber := bundle.Pools.Of(Curve), bundle.Pools.Of(Kyber)
		if isRunningOut(curve) || isRunningOut(kyber) {
			wake(Address{user, bundle.ID})
		}
		reply = append(reply, object{
			"deviceId":       bundle.ID,
			"registrationId": bundle.RegistrationID,
			"identityKey":    bundle.IdentityKey.Key,
			"signedPreKey":   bundle.SignedPrekey,
			"preKey":         curve.Prekey,
			"pqPreKey":       cmp.Or(kyber.Prekey, kyber.LastResort),
		})
	}
	return object{"devices": reply}, nil
}

func (b Backend) isCurrent(user string, device Device) bool {
	installation, err := b.accounts.Find(Address{user, device.ID})
	return err == nil && installation.Is(device)
}

// isRunningOut is true only if the fetch has taken a key. So nobody can wake a device again and
// again through a pool that stays empty.
func isRunningOut(pool Pool) bool {
	return pool.Prekey != nil && pool.Count < refillBelow
}

// wake only prints: replace it with a silent push notification, on which the app counts its prekeys.
func wake(device Address) {
	fmt.Printf("wake %s %d\n", url.PathEscape(device.User), device.DeviceID)
}

// register leaves the account with only the calling phone, whether or not the account existed.
func (b Backend) register(ctx context.Context, request Request) (any, error) {
	registrations, err := request.decodeRegistrations()
	if err != nil {
		return nil, err
	}
	for user, keys := range registrations {
		if err := b.setDevices(ctx, user, map[uint32]Keys{primaryDevice: keys}, request.Time); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func (b Backend) link(ctx context.Context, request Request) (any, error) {
	registrations, err := request.decodeRegistrations()
	if err != nil {
		return nil, err
	}
	for user, keys := range registrations {
		if err := b.addDevice(ctx, Address{user, request.DeviceID}, keys, request.Time); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func (b Backend) unlink(ctx context.Context, request Request) (any, error) {
	id, err := parseDeviceID(request.PathValue("device"))
	if err != nil {
		return nil, err
	}
	if err := b.removeDevice(ctx, Address{request.ACI, id}, request.Time); err != nil {
		return nil, err
	}
	return nil, b.removeDevice(ctx, Address{request.PNI, id}, request.Time)
}

// changeNumber gets new keys for all devices of the account from its phone.
func (b Backend) changeNumber(ctx context.Context, request Request) (any, error) {
	var body struct {
		PNI     string // A real backend looks this up, once it has verified the new number.
		Devices map[uint32]Keys
	}
	if err := request.decode(&body); err != nil || body.PNI == "" {
		return nil, errBadRequest
	}
	for _, keys := range body.Devices {
		if !isCompleteRegistration(keys) {
			return nil, errBadRequest
		}
	}
	if err := b.setDevices(ctx, body.PNI, body.Devices, request.Time); err != nil || body.PNI == request.PNI {
		return nil, err
	}
	return nil, b.setDevices(ctx, request.PNI, nil, request.Time)
}

// deleteAccount does not erase the users, because Oncekey would then refuse their identity keys for ever.
func (b Backend) deleteAccount(ctx context.Context, request Request) (any, error) {
	if err := b.setDevices(ctx, request.ACI, nil, request.Time); err != nil {
		return nil, err
	}
	return nil, b.setDevices(ctx, request.PNI, nil, request.Time)
}

// setDevices registers the given devices of a user, and removes all others. If it fails halfway,
// the app's retry completes it.
func (b Backend) setDevices(ctx context.Context, user string, wanted map[uint32]Keys, at time.Time) error {
	existing, err := b.store.Devices(ctx, user)
	if err != nil {
		return err
	}
	for _, device := range existing {
		if _, stays := wanted[device.ID]; stays {
			continue
		}
		if err := b.removeDevice(ctx, Address{user, device.ID}, at); err != nil {
			return err
		}
	}
	for id, keys := range wanted {
		if err := b.addDevice(ctx, Address{user, id}, keys, at); err != nil {
			return err
		}
	}
	return nil
}

func (b Backend) addDevice(ctx context.Context, device Address, keys Keys, at time.Time) error {
	keys.IsRegistration = true
	if err := b.store.Publish(ctx, device, keys, at); err != nil {
		return err
	}
	return b.accounts.Save(device, keys.Installation)
}

// removeDevice ends the login first, so that an outage of the store does not delay that.
func (b Backend) removeDevice(ctx context.Context, device Address, at time.Time) error {
	if err := b.accounts.Remove(device); err != nil {
		return err
	}
	return b.store.Remove(ctx, device, at)
}

// Request comes from a device whose account has two identities: the ACI, which is permanent, and
// the PNI of its phone number. Each is a user of its own in the Store.
type Request struct {
	*http.Request
	ACI, PNI string
	DeviceID uint32
	Time     time.Time
}

// authenticate VERIFIES NOTHING: replace it with your account system.
func authenticate(raw *http.Request) (request Request, ok bool) {
	aci, aciErr := url.PathUnescape(raw.Header.Get("X-Aci"))
	pni, pniErr := url.PathUnescape(raw.Header.Get("X-Pni"))
	id, idErr := parseDeviceID(raw.Header.Get("X-Device"))
	ok = errors.Join(aciErr, pniErr, idErr) == nil && aci != "" && pni != ""
	return Request{Request: raw, ACI: aci, PNI: pni, DeviceID: id, Time: time.Now()}, ok
}

// caller returns the calling device, under the identity that the query names.
func (r Request) caller() Address {
	if r.URL.Query().Get("identity") == "pni" {
		return Address{r.PNI, r.DeviceID}
	}
	return Address{r.ACI, r.DeviceID}
}

func (r Request) decode(body any) error {
	if json.NewDecoder(r.Body).Decode(body) != nil {
		return errBadRequest
	}
	return nil
}

// decodeRegistrations returns the keys of a new device for each of its two users.
func (r Request) decodeRegistrations() (map[string]Keys, error) {
	var body struct{ ACI, PNI Keys }
	if r.decode(&body) != nil || !isCompleteRegistration(body.ACI) || !isCompleteRegistration(body.PNI) {
		return nil, errBadRequest
	}
	return map[string]Keys{r.ACI: body.ACI, r.PNI: body.PNI}, nil
}

func isCompleteRegistration(keys Keys) bool {
	return len(keys.IdentityKey) > 0 && keys.SignedPrekey != nil && keys.LastResort != nil
}

func parseDeviceID(text string) (uint32, error) {
	id, err := strconv.ParseUint(text, 10, 31)
	if err != nil {
		return 0, errBadRequest
	}
	return uint32(id), nil
}

// endpoint returns the body of its response, or nil if there is none.
type endpoint func(ctx context.Context, request Request) (any, error)

func (handle endpoint) ServeHTTP(response http.ResponseWriter, raw *http.Request) {
	request, ok := authenticate(raw)
	if !ok {
		http.Error(response, "the request needs the headers X-Aci, X-Pni and X-Device", http.StatusUnauthorized)
		return
	}

	body, err := handle(raw.Context(), request)
	switch status := statusOf(err); {
	case errors.Is(err, errBadRequest):
		http.Error(response, err.Error(), http.StatusBadRequest)
	case errors.Is(err, errNotFound):
		http.Error(response, errNotFound.Error(), http.StatusNotFound)
	case errors.Is(err, errKeysDiffer):
		http.Error(response, err.Error(), http.StatusConflict)
	case status == http.StatusUnprocessableEntity, status == http.StatusTooManyRequests:
		http.Error(response, err.Error(), status)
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
