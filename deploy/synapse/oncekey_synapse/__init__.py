"""A module for Synapse that keeps one-time and fallback keys in Oncekey.

Synapse has no interface for that, so the module replaces private methods of its store. Each new
method also calls the old one: new keys go to Oncekey, claims empty Synapse's table first, and a
count is the sum. So no key has to move, and what Oncekey cannot take stays in the table.
"""

import hashlib
import inspect
import json
import logging
from collections import Counter
from collections.abc import Collection, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any

import synapse
from synapse.module_api import JsonDict, ModuleApi
from synapse.module_api.errors import ConfigError
from synapse.storage.databases.main import DataStore
from synapse.util.async_helpers import concurrently_execute
from synapse.util.caches.descriptors import cached
from synapse.util.iterutils import batch_iter

from .cluster import Cluster, OncekeyError, device_name, path_of
from .keys import ALGORITHM, compact, encode, from_prekey, to_prekey
from .removals import Removals, sql

logger = logging.getLogger(__name__)

VERSION = "1.167"
# The methods of the store that this module replaces, with their parameters.
REPLACED = {
    "add_e2e_one_time_keys": "user_id device_id time_now new_keys",
    "set_e2e_fallback_keys": "user_id device_id fallback_keys",
    "count_e2e_one_time_keys": "user_id device_id",
    "count_bulk_e2e_one_time_keys_for_as": "user_ids",
    "claim_e2e_one_time_keys": "query_list",
    "claim_e2e_fallback_keys": "query_list",
    "delete_devices": "user_id device_ids",
}
# A client that hears of too few keys makes new ones, and may drop the private keys of waiting ones.
COUNT_IN_OUTAGE = 50
CHECK_EVERY_MS = 5000

Device = tuple[str, str]  # The ids of the user and of the device.
Claim = tuple[str, str, str, int]  # A device, an algorithm, and the number of keys.


def original(name: str) -> Any:
    """Synapse's own method of the store, without the cache that it may have."""
    method = inspect.getattr_static(DataStore, name, None)
    return getattr(method, "orig", method)


class Oncekey:
    @staticmethod
    def parse_config(config: JsonDict) -> Cluster:
        if not synapse.__version__.startswith(VERSION + "."):
            raise ConfigError(f"Oncekey's module fits Synapse {VERSION}, not {synapse.__version__}")
        for name, parameters in REPLACED.items():
            method = original(name)
            if not method or list(inspect.signature(method).parameters)[1:] != parameters.split():
                raise ConfigError(f"Oncekey's module does not fit this Synapse, whose {name} differs")
        return Cluster(**config)

    def __init__(self, cluster: Cluster, api: ModuleApi):
        self.api = api
        self.cluster = cluster
        self.removals = Removals(api, cluster, on_sent=lambda user: self.invalidate_counts([(user,)]))
        self.epoch = 0
        self.guessed_counts: set[Device] = set()

        # Synapse's caches need these two.
        self.server_name = api.server_name
        self.clock = api._clock

        self.store: Any = api._store
        self.table = SimpleNamespace(**{name: partial(original(name), self.store) for name in REPLACED})
        for name in REPLACED:
            setattr(self.store, name, getattr(self, name))

        api.register_third_party_rules_callbacks(on_user_deactivation_status_changed=self.erase)
        api.run_as_background_process("oncekey", self.removals.create_table)
        api.looping_background_call(self.check, CHECK_EVERY_MS, run_on_all_instances=True)

    async def check(self) -> None:
        """Catches up after an outage or a restore of Oncekey."""
        try:
            epoch = (await self.cluster.call("GET", "/healthz"))["epoch"]
        except OncekeyError:
            return

        if epoch != self.epoch:
            self.epoch = epoch
            self.count_e2e_one_time_keys.invalidate_all()
        while self.guessed_counts:
            self.count_e2e_one_time_keys.invalidate(self.guessed_counts.pop())
        if self.api.should_run_background_tasks():
            await self.removals.send()

    async def add_e2e_one_time_keys(
        self, user_id: str, device_id: str, time_now: int, new_keys: Iterable[tuple[str, str, str]]
    ) -> None:
        rest: list[tuple[str, str, str]] = []
        fitting: list[tuple[str, str, str]] = []
        prekeys = {}
        for algorithm, key_id, text in new_keys:
            if prekey := to_prekey(f"{algorithm}:{key_id}", json.loads(text)):
                prekeys[prekey["id"]] = prekey
            (fitting if prekey else rest).append((algorithm, key_id, text))

        if fitting and not await self.publish(user_id, device_id, {"one_time_prekeys": list(prekeys.values())}):
            rest += fitting
        if rest:
            await self.table.add_e2e_one_time_keys(user_id, device_id, time_now, rest)

    async def set_e2e_fallback_keys(self, user_id: str, device_id: str, fallback_keys: JsonDict) -> None:
        for name, signed in fallback_keys.items():
            if prekey := to_prekey(name, signed):
                # The id says when the key was uploaded, for claim_e2e_fallback_keys.
                prekey["id"] = self.api.get_current_time_msec() // 1000
                await self.publish(user_id, device_id, {"last_resort": prekey})

        # The table's copy notes whether the key was used, and serves claims in an outage.
        await self.table.set_e2e_fallback_keys(user_id, device_id, fallback_keys)

    async def publish(self, user: str, device: str, pool: JsonDict) -> bool:
        """Returns False if Oncekey does not admit the device."""
        if not await self.removals.send(user):
            raise OncekeyError("an earlier logout is still queued")

        # A device that gets other identity keys has lost the private keys of its waiting ones.
        query = "SELECT key_json FROM e2e_device_keys_json WHERE user_id = ? AND device_id = ?"
        identity = [json.loads(row[0]).get("keys") for row in await sql(self.api, query, user, device)]
        digest = hashlib.sha256(compact([device, identity])).digest()
        body = {
            "time": self.api.get_current_time_msec(),
            "identity_key": {"kind": "opaque", "key": encode(digest)},
            "replace_identity_key": True,  # Synapse has checked that the device is logged in.
            "pools": [{"kind": "x25519", **pool}],
        }

        try:
            await self.cluster.call("POST", path_of(user, device) + "/keys", body)
            return True
        except OncekeyError as error:
            if error.reason not in ("too_many_devices", "user_erased"):
                raise
            return False
        finally:
            await self.invalidate_counts([(user, device)])

    @cached(max_entries=10000, tree=True)
    async def count_e2e_one_time_keys(self, user_id: str, device_id: str) -> dict[str, int]:
        """Synapse invalidates this cache by its name, on all workers."""
        counts: dict[str, int] = await self.table.count_e2e_one_time_keys(user_id, device_id)
        pool = await self.read_pool(user_id, device_id)
        if pool is None:
            self.guessed_counts.add((user_id, device_id))
            return counts | {ALGORITHM: COUNT_IN_OUTAGE}

        # matrix-nio ignores a count of zero, and would never refill a pool that a restore has emptied.
        is_emptied = pool.get("last_write", 0) < self.epoch
        counts[ALGORITHM] = max(counts[ALGORITHM] + pool.get("count", 0), int(is_emptied))
        return counts

    async def count_bulk_e2e_one_time_keys_for_as(self, user_ids: Collection[str]) -> JsonDict:
        users: JsonDict = await self.table.count_bulk_e2e_one_time_keys_for_as(user_ids)
        for user, devices in users.items():
            for device in devices:
                devices[device] = await self.store.count_e2e_one_time_keys(user, device)
        return users

    async def read_pool(self, user: str, device: str) -> JsonDict | None:
        """Returns None in an outage, and an empty pool for a device that Oncekey does not have."""
        if self.cluster.is_down:
            return None
        try:
            reply = await self.cluster.call("GET", path_of(user, device) + "/keys?list=reusable_keys")
            return {"epoch": reply["epoch"], "last_write": reply["last_write"], **reply["pools"][0]}
        except OncekeyError as error:
            return {} if error.reason == "unknown_device" else None

    async def claim_e2e_one_time_keys(self, query_list: Collection[Claim]) -> tuple[JsonDict, list[Claim]]:
        claimed, missing = await self.table.claim_e2e_one_time_keys(query_list)
        wanted = Counter({(user, device): n for user, device, alg, n in missing if alg == ALGORITHM})
        served: list[Device] = []

        async def fetch(devices: tuple[Device, ...]) -> None:
            for (user, device), prekey in (await self.fetch(devices)).items():
                claimed.setdefault(user, {}).setdefault(device, {}).update(from_prekey(prekey))
                wanted[user, device] -= 1
                served.append((user, device))

        # A fetch takes one key of each device, and names at most 32 devices of a user.
        pending = list(+wanted)
        while pending:
            served_before = len(served)
            await concurrently_execute(fetch, batch_iter(pending, 32), limit=8)
            pending = [device for device in served[served_before:] if wanted[device] > 0]
        await self.invalidate_counts(set(served))

        others = [claim for claim in missing if claim[2] != ALGORITHM]
        return claimed, others + [(*device, ALGORITHM, count) for device, count in (+wanted).items()]

    async def fetch(self, devices: Iterable[Device]) -> dict[Device, JsonDict]:
        """Takes a key of each device that has one. It names no sender, so no rate limit applies."""
        ids: dict[str, dict[str, str]] = {}
        for user, device in devices:
            ids.setdefault(user, {})[device_name(device)] = device
        users = [{"user": user, "devices": list(names)} for user, names in ids.items()]

        try:
            reply = await self.cluster.call("POST", "/v1/bundles", {"users": users, "skip_unknown_devices": True})
        except OncekeyError:
            return {}  # The claim goes on with fallback keys.

        prekeys = {}
        for result in reply["results"]:
            for bundle in result.get("fetched", {}).get("bundles", []):
                name = bundle.get("device_name") or str(bundle["device"])
                if prekey := bundle["one_time_prekeys"][0].get("prekey"):
                    prekeys[result["user"], ids[result["user"]][name]] = prekey
        return prekeys

    async def claim_e2e_fallback_keys(self, query_list: Iterable[tuple[str, str, str, bool]]) -> JsonDict:
        claimed: JsonDict = await self.table.claim_e2e_fallback_keys(query_list)

        async def replace_copy(copy: tuple[str, str, str]) -> None:
            user, device, name = copy
            pool = await self.read_pool(user, device) or {}
            # A key from before a restore of Oncekey may be older than the table's copy.
            if "last_resort" in pool and pool["last_resort_id"] > pool["epoch"] // 1000:
                del claimed[user][device][name]
                claimed[user][device].update(from_prekey(pool["last_resort"]))

        copies = [
            (user, device, name)
            for user, devices in claimed.items()
            for device, keys in devices.items()
            for name, signed in keys.items()
            if to_prekey(name, signed)
        ]
        await concurrently_execute(replace_copy, copies, limit=8)
        return claimed

    async def invalidate_counts(self, devices: Collection[tuple[str, ...]]) -> None:
        """Takes pairs of a user and a device, or a user alone for all devices."""
        if devices:
            invalidate = self.store._invalidate_cache_and_stream_bulk
            await self.store.db_pool.runInteraction(
                "oncekey", invalidate, self.count_e2e_one_time_keys, devices, db_autocommit=True
            )

    async def delete_devices(self, user_id: str, device_ids: Collection[str]) -> None:
        for device in device_ids:
            await self.removals.add(user_id, device)
        await self.table.delete_devices(user_id, device_ids)

        # Synapse revokes the tokens next, which must not wait for Oncekey.
        self.api.run_as_background_process("oncekey", self.removals.send, user_id)

    async def erase(self, user_id: str, deactivated: bool, by_admin: bool) -> None:
        if deactivated:
            await self.removals.add(user_id, None)
            self.api.run_as_background_process("oncekey", self.removals.send, user_id)
