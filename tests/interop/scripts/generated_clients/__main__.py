"""Clients from OpenAPI Generator make the four calls against real clusters.

Every request and reply must fit the description, and the client must decode all of each reply.

Run `python3 tests/interop/scripts/generated_clients` in the root of the repository. It needs the program
(ONCEKEY=…, else target/debug/oncekey), Go, Java, and the packages that `cargo xtask setup-all` installs.
"""

import json
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import description
from clients import Go, Python
from cluster import BACKEND_KEY, cluster, oncekey
from device import Device, encode
from proxy import Proxy, from_later_version

KINDS = ["x25519", "ml-kem-1024"]


def known_fields(value):
    """Leaves out what a client may drop: fields that are null, and those of a later version."""
    if isinstance(value, list):
        return [known_fields(item) for item in value]
    if isinstance(value, dict):
        return {name: known_fields(field) for name, field in value.items() if field is not None and name != "later"}
    return value


def new_key():
    return str(uuid.uuid4())


def now_ms():
    return time.time_ns() // 1_000_000


class Backend:
    def __init__(self, client, address, rewrite=lambda reply: reply):
        self.client = client
        self.proxy = Proxy(address, rewrite)

    def call(self, operation, status=200, **arguments):
        """Checks one call, and returns the reply as the node has sent it."""
        decoded = self.client.call(url=self.proxy.url, backend_key=BACKEND_KEY, operation=operation, **arguments)
        exchange = self.proxy.last_exchange
        assert exchange.status == status, f"{self.client.name}, {operation}: {exchange.reply}"
        description.validate_exchange(operation, exchange)

        sent = self.proxy.rewrite(exchange.reply)
        assert known_fields(decoded) == known_fields(sent), f"{self.client.name} has decoded\n{sent}\nas\n{decoded}"
        return exchange.reply

    def publish(self, device, keys, status=200):
        body = {**keys, "time": now_ms()}
        return self.call("publish_keys", status, user=device.user, device=device.id, publish_keys=body)

    def count(self, device, status=200):
        return self.call("count_keys", status, user=device.user, device=device.id)

    def fetch(self, device, status=200, idempotency_key=None, allow=None, **options):
        body = {"kinds": KINDS, **options}
        key = idempotency_key or new_key()
        return self.call("fetch", status, user=device.user, idempotency_key=key, allow=allow, fetch=body)

    def remove(self, device, status=204):
        return self.call("remove", status, user=device.user, device=device.id, time=now_ms())


def prekeys(fetched):
    return fetched["bundles"][0]["one_time_prekeys"]


def four_calls(backend, device):
    keys = device.new_keys(100)
    assert backend.publish(device, keys)["added"] == 200
    assert backend.publish(device, {"pools": keys["pools"]})["skipped"] == 200

    idempotency_key = new_key()
    oldest = [pool["one_time_prekeys"][0]["id"] for pool in keys["pools"]]
    for is_retry in [False, True]:
        fetched = backend.fetch(device, idempotency_key=idempotency_key)
        assert (fetched["user"], fetched["repeated"]) == (device.user, is_retry), fetched
        assert [issued["prekey"]["id"] for issued in prekeys(fetched)] == oldest, fetched
    assert [pool["count"] for pool in backend.count(device)["pools"]] == [99, 99]
    assert [issued["count"] for issued in prekeys(backend.fetch(device))] == [98, 98]

    backend.remove(device)
    backend.count(device, status=404)
    backend.fetch(device, status=404)


def refusals_and_other_calls(backend, device):
    backend.publish(device, description.request_content("publish_keys")["example"])
    assert backend.publish(device, device.new_keys(1), status=409)["code"] == "identity_key_changed"

    pool = {"kind": "x25519", "one_time_prekeys": [{"id": 0, "key": encode(bytes(33))}]}
    assert backend.publish(device, {"pools": [pool]}, status=422)["pointer"] == "/pools/0/one_time_prekeys/0/key"

    assert len(backend.call("user", user=device.user)["devices"]) == 1
    users = {"users": [{"user": device.user}, {"user": "nobody"}]}
    known, unknown = backend.call("fetch_many", idempotency_key=new_key(), fetch_many=users)["results"]
    assert prekeys(known["fetched"])[0]["status"] == "issued", known
    assert unknown["problem"]["code"] == "unknown_user", unknown


def healthy(client, node):
    for rewrite in [lambda reply: reply, from_later_version]:
        backend = Backend(client, node.public, rewrite)
        four_calls(backend, Device(f"@bob:example.org/+1 é?%{new_key()}"))
        refusals_and_other_calls(backend, Device(new_key()))
        Backend(client, node.admin, rewrite).call("cluster")


def without_quorum(client, node, device):
    def backend():
        return Backend(client, node.public)

    # Each call waits for a timeout, so they run at the same time.
    with ThreadPoolExecutor() as pool:
        fetched = pool.submit(backend().fetch, device, allow="stale")
        refusals = [
            pool.submit(backend().fetch, device, status=503),
            pool.submit(backend().publish, device, device.new_keys(1), status=503),
            pool.submit(backend().count, device, status=503),
            pool.submit(backend().remove, device, status=503),
        ]
    assert fetched.result()["as_of"] > 2**32
    assert {prekey["status"] for prekey in prekeys(fetched.result())} == {"unavailable"}
    assert {refusal.result()["code"] for refusal in refusals} <= {"no_quorum", "timeout"}


def restored(client, node, device):
    backend = Backend(client, node.public)
    assert all(pool["count"] == 0 for pool in backend.count(device)["pools"])
    assert int(backend.proxy.last_exchange.headers["oncekey-epoch"]) > 2**32
    curve, kyber = prekeys(backend.fetch(device))
    assert curve["status"] == kyber["status"] == "exhausted"
    assert "last_resort" in kyber, kyber
    assert backend.fetch(device, status=409, require_opk=True)["code"] == "one_time_prekey_required"

    # The old cluster may have handed out the keys of a pool's first upload.
    for uploader in [device, Device(new_key())]:
        assert backend.publish(uploader, uploader.new_keys(10))["added"] == 0
        four_calls(backend, uploader)


def check_served_description(node):
    admin = HTTPConnection(node.admin, timeout=60)
    admin.request("GET", "/openapi.json")
    # The paths differ, because an admin listener on loopback needs no credentials.
    served = json.load(admin.getresponse())
    assert served["components"] == description.DOCUMENT["components"], "the node serves other schemas"


def main(folder):
    description.validate_examples()
    clients = [Go(folder / "go"), Python(folder / "python")]
    devices = {client: Device(client.name) for client in clients}
    operator_key = folder / "operator.jwk"
    oncekey("backup", "key", "--out", operator_key)

    with cluster(folder / "first", size=3) as (node, *others):
        node.wait_for_health()
        check_served_description(node)
        for client, device in devices.items():
            Backend(client, node.public).publish(device, device.new_keys(10))
            healthy(client, node)
        oncekey("backup", "--admin", node.admin_url, "--key", operator_key, "--to", folder / "backups")

        for other in others:
            other.kill()
        for client, device in devices.items():
            without_quorum(client, node, device)

    with cluster(folder / "second", size=1, settings='cluster.starts_from = "backup"') as (node,):
        oncekey("restore", "--yes", "--admin", node.admin_url, "--key", operator_key, "--from", folder / "backups")
        node.wait_for_health()
        for client, device in devices.items():
            restored(client, node, device)
    print("The generated clients for Go and Python work.")


with tempfile.TemporaryDirectory() as temporary:
    main(Path(temporary))
