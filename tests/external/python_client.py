"""Publishes and fetches keys with the client that python_client.sh has generated."""

import base64
import json
import struct
import sys
import time

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from oncekey_client import AuthenticatedClient, Client, models
from oncekey_client.api.clients import add_one_time_prekeys, fetch, fetch_many, register, remove, status, user
from oncekey_client.api.operators import cluster, openapi

public, admin, bob_token, alice_token = sys.argv[1:]
operator = Client(admin, timeout=60, raise_on_unexpected_status=True)
bob, alice = (
    AuthenticatedClient(url, token, timeout=60, raise_on_unexpected_status=True)
    for url, token in [(public, bob_token), (public, alice_token)]
)
BOB, identity, now = "@bob:example.org", Ed25519PrivateKey.generate(), int(time.time())
identity_key = identity.public_key().public_bytes_raw()


def text(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def signed_key(label, fields):
    """Returns a new prekey and its signature, as docs/reference/signatures.md describes them."""
    key = X25519PrivateKey.generate().public_key().public_bytes_raw()
    lp = lambda data: struct.pack(">H", len(data)) + data
    message = lp(label) + lp(BOB.encode()) + struct.pack(">I", 1) + lp(identity_key) + fields + lp(key)
    return {"key": text(key), "signature": text(identity.sign(message))}


def prekey(number):
    return models.OneTimePreKey(id=number, **signed_key(b"Oncekey v1 OPK", struct.pack(">I", number)))


signed = signed_key(b"Oncekey v1 SPK", struct.pack(">IQQH", 1, now, now + 86400, 1))
registered = register.sync(BOB, 1, client=bob, body=models.Register(
    seq=1,
    identity_key=models.IdentityKey(kind=models.IdentityKind.ED25519, key=text(identity_key)),
    signed_prekey=models.SignedPreKey(id=1, created=now, expires=now + 86400, **signed),
))
assert isinstance(registered, models.Registered), registered

keys = [prekey(number) for number in (1, 2, 3)]
upload = models.AddOneTimePreKeys(seq=2, registration=registered.registration, one_time_prekeys=keys)
assert add_one_time_prekeys.sync(BOB, 1, client=bob, body=upload).count == 3
assert status.sync(BOB, 1, client=bob).ids == [[1, 3]]
assert [it.device for it in user.sync(BOB, client=alice).devices] == [1]

for is_retry in (False, True):
    fetched = fetch.sync(BOB, client=alice, body=models.Fetch(), idempotency_key="first")
    assert (fetched.bundles[0].one_time_prekeys[0].prekey, fetched.repeated) == (keys[0], is_retry), fetched

users = models.FetchMany(users=[models.UserFetch(user=BOB), models.UserFetch(user="nobody")])
known, unknown = fetch_many.sync(client=alice, body=users, idempotency_key="second").results
assert known.fetched.bundles[0].one_time_prekeys[0].prekey == keys[1], known
assert unknown.problem.code == models.Code.UNKNOWN_USER, unknown

upload.seq, upload.one_time_prekeys = 3, [models.OneTimePreKey(id=4, key=text(bytes(32)), signature=text(bytes(64)))]
problem = add_one_time_prekeys.sync(BOB, 1, client=bob, body=upload)
assert (problem.code, problem.pointer) == (models.Code.INVALID_KEY, "/one_time_prekeys/0/key"), problem

# The generated function waits for the end of a response, so an application streams events with its HTTP client.
with bob.get_httpx_client().stream("GET", "/v1/events", params={"user": BOB, "device": 1}) as stream:
    fields = (line.split(": ", 1)[1] for line in stream.iter_lines() if line.startswith(("event: ", "data: ")))
    event = models.PoolLow.from_dict({"event": next(fields), "data": json.loads(next(fields))})
assert (event.data.kind, event.data.count) == ("x25519", 1), event

assert len(cluster.sync(client=operator).nodes) == 1
# The paths differ, because an admin listener on loopback needs no credentials.
with open("docs/reference/openapi.json") as file:
    served = openapi.sync(client=operator).to_dict()
    assert served["components"] == json.load(file)["components"], "the node serves other schemas"

assert remove.sync_detailed(BOB, 1, client=bob, seq=4, registration=registered.registration).status_code == 204
print("the generated client works")
