"""Runs docs/backend/synapse.md against the clusters of tests/interop/synapse.rs."""

import asyncio
import json
import re
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from urllib.parse import quote

import nio
from device import ALGORITHM, Device, each
from homeserver import Homeserver, block, psql, until


async def ask(*words):
    print("ask", json.dumps(words))
    return await asyncio.to_thread(input)


async def are_removals_sent():
    return psql("SELECT count(*) FROM oncekey_removals") == "0"


class Chatter:
    """A user of matrix-nio, which has real keys and no fallback key."""

    async def start(self, server, name, process):
        self.server, self.process = server, process
        self.device = await Device.register(server, name)
        self.client = nio.AsyncClient("http://example.org", store_path=str(server.folder))
        self.client.client_session = server.session(process)
        self.client.restore_login(self.device.user, self.device.id, self.device.token)
        await self.sync()
        return self

    async def sync(self):
        """Does what `sync_forever` does in one round, and returns the room events."""
        reply = await self.client.sync(timeout=0)
        assert isinstance(reply, nio.SyncResponse), reply
        if self.client.should_upload_keys:
            await self.client.keys_upload()
        if self.client.should_query_keys:
            await self.client.keys_query()
        return [event for room in reply.rooms.join.values() for event in room.timeline.events]

    async def write_to(self, other):
        """Begins an encrypted chat, whose message `other` must be able to read."""
        encryption = {"type": "m.room.encryption", "content": {"algorithm": "m.megolm.v1.aes-sha2"}}
        body = {"invite": [other.device.user], "initial_state": [encryption]}
        room = (await self.device.call("POST", "/v3/createRoom", body))["room_id"]
        await other.device.call("POST", f"/v3/join/{quote(room)}", {})
        await other.sync()

        async def knows_device():
            await self.sync()
            is_member = room in self.client.rooms and other.device.user in self.client.rooms[room].users
            return is_member and list(self.client.device_store.active_user_devices(other.device.user))

        await until("the other device", knows_device)
        content = {"msgtype": "m.text", "body": f"Hello in {room}"}
        await self.client.room_send(room, "m.room.message", content, ignore_unverified_devices=True)

        async def has_read():
            events = await other.sync()
            assert not any(isinstance(event, nio.MegolmEvent) for event in events), "unable to decrypt"
            return any(event.decrypted and getattr(event, "body", "") == content["body"] for event in events)

        await until("the message", has_read)


class Steps:
    def __init__(self, server, setting):
        self.server, self.cluster, self.with_tls = server, setting["plain"], setting["tls"]
        self.chatters = []
        self.users = 0

    async def user(self, device_id=None):
        self.users += 1
        return await Device.register(self.server, f"user{self.users}", device_id)

    async def chatter(self, process):
        self.chatters.append(await Chatter().start(self.server, f"chatter{len(self.chatters)}", process))
        return self.chatters[-1]

    async def restart(self, cluster, **options):
        await self.server.stop()
        await self.server.start(cluster, **options)

    def oncekey(self, device, path=""):
        """Reads something of the device's user from Oncekey, or returns None after 404."""
        node = self.cluster["admins" if path == "/diagnosis" else "endpoints"][0]
        url = f"{node}/v1/users/{quote(device.user, safe='')}{path}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {self.cluster['key']}"})
        try:
            return json.load(urllib.request.urlopen(request))
        except urllib.error.HTTPError as error:
            assert error.code == 404, error.read()
            return None

    def requests(self):
        pages = [urllib.request.urlopen(f"{admin}/metrics").read().decode() for admin in self.cluster["admins"]]
        return sum(map(float, re.findall(r"^oncekey_backend_requests_total\S* (\S+)", "".join(pages), re.M)))

    async def synapse_alone_hands_out_a_key_again(self):
        await self.server.start(None, processes=["main"])
        self.alice, self.veteran = await self.user(), await self.user()
        key = self.veteran.new_keys(1)
        for _ in range(2):
            await self.veteran.upload(key)
            assert await self.alice.claim(self.veteran) == key

        self.old_keys = self.veteran.new_keys(2)
        await self.veteran.upload(self.old_keys)
        self.old_chatter = await self.chatter("main")

    async def claims_empty_the_table_first_and_a_count_is_the_sum(self):
        await self.restart(self.cluster)
        new = self.veteran.new_keys(2)
        assert await self.veteran.upload(self.old_keys | new) == 4
        assert self.oncekey(self.veteran, f"/devices/{self.veteran.id}/keys")["pools"][0]["count"] == 2

        claimed = [await self.alice.claim(self.veteran, "worker") for _ in range(5)]
        assert claimed[0] | claimed[1] == self.old_keys
        assert claimed[2:] == [*each(new), None]

    async def clients_exchange_encrypted_messages(self):
        first, second = await self.chatter("main"), await self.chatter("main")
        await first.write_to(second)
        await second.write_to(first)
        await first.write_to(self.old_chatter)
        assert self.oncekey(second.device)["devices"][0]["device_name"] == second.device.id

    async def a_repeated_or_overlapping_upload_adds_each_key_once(self):
        bob = await self.user()
        first, second, third = (bob.new_keys(2) for _ in range(3))
        assert [await bob.upload(first | second) for _ in range(3)] == [4, 4, 4]
        assert await bob.upload(second | third, at="worker") == 6
        claimed = [await self.alice.claim(bob) for _ in range(7)]
        assert claimed == [*each(first | second | third), None], "in the order of their upload"

    async def a_key_that_was_handed_out_does_not_return_under_any_id(self):
        bob = await self.user()
        key = bob.new_keys(1)
        await bob.upload(key)
        assert await self.alice.claim(bob) == key
        assert await bob.upload(key) == 0
        assert await bob.upload({f"{ALGORITHM}:other": next(iter(key.values()))}) == 0
        assert await self.alice.claim(bob) is None

    async def a_device_without_a_fallback_key_serves_one_sender_many_times(self):
        bob = await self.user()
        keys = bob.new_keys(23)
        await bob.upload(keys)
        assert [await self.alice.claim(bob) for _ in range(20)] == each(keys)[:20]

        wanted = {"one_time_keys": {bob.user: {bob.id: [ALGORITHM] * 4}}}
        reply = await self.alice.call("POST", "/unstable/org.matrix.msc3983/keys/claim", wanted)
        assert each(reply["one_time_keys"][bob.user][bob.id]) == each(keys)[20:]

    async def a_fallback_key_serves_an_empty_pool_and_then_counts_as_used(self):
        bob = await self.user()
        key, fallback = bob.new_keys(1), await bob.upload_fallback()
        await bob.upload(key)
        assert self.oncekey(bob, f"/devices/{bob.id}/keys")["pools"][0]["last_resort_id"]

        assert await self.alice.claim(bob) == key
        assert await bob.has_unused_fallback()
        assert [await self.alice.claim(bob) for _ in range(2)] == [fallback, fallback]
        assert not await bob.has_unused_fallback()

        rotated = await bob.upload_fallback()
        assert await bob.has_unused_fallback()
        assert await self.alice.claim(bob) == rotated

    async def every_device_is_served_whatever_its_id_and_however_many_there_are(self):
        devices = [await self.user("7")]
        for device_id in ["07", "..", "a/b c", "e\u0301", "\u00e9", "x" * 100, *[None] * 28]:
            devices.append(await devices[0].log_in(device_id))
        keys = {device.id: device.new_keys(1) for device in devices}
        for device in devices:
            assert await device.upload(keys[device.id]) == 1

        assert len(self.oncekey(devices[0])["devices"]) == 32
        assert await self.alice.claim_all(devices) == {devices[0].user: keys}
        assert await self.alice.claim_all(devices) == {}

    async def keys_that_do_not_fit_stay_in_the_table(self):
        bob = await self.user()
        unsigned, large = {"curve25519:1": "key"}, bob.new_keys(1, comment="x" * 600)
        assert await bob.upload(unsigned | large) == 1
        assert self.oncekey(bob) is None
        assert await self.alice.claim(bob, algorithm="curve25519") == unsigned
        assert await self.alice.claim(bob) == large

    async def a_device_with_other_identity_keys_loses_its_waiting_keys(self):
        bob = await self.user()
        for identity in ["first", "second"]:
            device_keys = {"user_id": bob.user, "device_id": bob.id, "algorithms": [], "signatures": {}}
            device_keys["keys"] = {f"ed25519:{bob.id}": identity}
            key = bob.new_keys(1)
            assert await bob.upload(key, device_keys=device_keys) == 1
        assert await self.alice.claim(bob) == key

    async def an_idle_sync_sends_no_request_and_a_worker_sees_every_change(self):
        bob = await self.user()
        await bob.upload(bob.new_keys(5))
        await until("the count", lambda: bob.counts(5))
        await self.alice.claim(bob)
        await until("the count after a claim", lambda: bob.counts(4))

        before = self.requests()
        for _ in range(20):
            assert await bob.counts(4)
        assert self.requests() == before

    async def a_leader_dies_under_claims_and_each_gets_a_key_of_its_own(self):
        bob = await self.user()
        keys = bob.new_keys(120)
        await bob.upload(keys)
        claimed = []

        async def claim(process):
            for _ in range(30):
                claimed.append(await self.alice.claim(bob, process))
                if len(claimed) == 40:
                    await ask("kill the leader of", bob.user)

        await asyncio.gather(*map(claim, ["main", "worker"] * 2))
        assert sorted(map(json.dumps, claimed)) == sorted(map(json.dumps, each(keys)))
        await ask("start all nodes")

    async def without_a_quorum_sync_works_and_removals_wait(self):
        bob, leaver = await self.user(), await self.user()
        tablet, bot = await bob.log_in(), await bob.log_in("BOT")
        for device in [bob, tablet, bot, leaver]:
            await device.upload(device.new_keys(3))
        fallback = await bob.upload_fallback()
        await until("the count", lambda: bob.counts(3))

        await ask("kill all nodes but one")
        assert await bob.counts(3)
        assert await tablet.counts(50)
        print("claiming and uploading")
        upload = {"one_time_keys": leaver.new_keys(1)}
        claimed, _ = await asyncio.gather(
            self.alice.claim(bob), leaver.call("POST", "/v3/keys/upload", upload, expect=503)
        )
        assert claimed == fallback

        for device in [tablet, bot]:
            await device.call("POST", "/v3/logout", {})
        await leaver.call("POST", "/v3/account/deactivate", {"auth": leaver.password()})
        await self.restart(self.cluster)
        assert await bob.counts(50)
        await ask("start all nodes")

        # The bot logs in with the same id, and must lose its old keys but not its new one.
        bot = await bob.log_in("BOT")
        key = bot.new_keys(1)
        await bot.upload(key)

        await until("the removals", are_removals_sent)
        assert {device["device_name"] for device in self.oncekey(bob)["devices"]} == {bob.id, "BOT"}
        assert self.oncekey(leaver, "/diagnosis") is None, "only an erasure leaves no diagnosis"
        assert [await self.alice.claim(bot) for _ in range(2)] == [key, None]

        # A claim that has got no answer may still have taken a key.
        left = self.oncekey(bob, f"/devices/{bob.id}/keys")["pools"][0]["count"]
        await until("the true count", lambda: bob.counts(left))

    async def a_rollback_of_synapses_database_brings_back_no_key(self):
        bob = await self.user()
        keys = bob.new_keys(3)
        await bob.upload(keys)
        await bob.upload_fallback()
        dump = subprocess.check_output(["pg_dump", "--create", "--clean", "synapse"])

        assert [await self.alice.claim(bob) for _ in range(2)] == each(keys)[:2]
        fallback = await bob.upload_fallback()
        await self.server.stop()
        psql("DROP DATABASE synapse WITH (FORCE)", "postgres")
        subprocess.run(["psql", "-Xq", "postgres"], input=dump, check=True, capture_output=True)

        await self.server.start(self.cluster)
        assert await bob.counts(1)
        assert [await self.alice.claim(bob) for _ in range(2)] == [each(keys)[2], fallback]

    async def after_a_restore_of_oncekey_clients_refill_and_no_key_returns(self):
        bob, reader = await self.user(), await self.chatter("main")
        await bob.upload(bob.new_keys(1))
        await bob.upload_fallback()
        tablet, leaver = await bob.log_in(), await self.user()
        for device in [tablet, leaver]:
            await device.upload(device.new_keys(1))
        await ask("back up")
        await tablet.call("POST", "/v3/logout", {})
        await leaver.call("POST", "/v3/account/deactivate", {"auth": leaver.password()})
        await until("the removals", are_removals_sent)
        keys, fallback = bob.new_keys(4), await bob.upload_fallback()
        await bob.upload(keys)
        for _ in range(2):
            await self.alice.claim(bob)
        await until("the count", lambda: bob.counts(3))

        (self.server.folder / "devices.jsonl").write_text(psql(block("sql", 0)))
        await ask("restore with", str(self.server.folder / "devices.jsonl"))
        psql(block("sql", 1))
        await until("the erasures", are_removals_sent)
        assert len(self.oncekey(bob)["devices"]) == 1 and self.oncekey(leaver, "/diagnosis") is None

        await until("the call for a refill", lambda: bob.counts(1))
        assert await bob.upload(keys) == 0
        assert await self.alice.claim(bob) == fallback

        async def has_refilled():
            await reader.sync()
            return self.oncekey(reader.device, f"/devices/{reader.device.id}/keys")["pools"][0]["count"]

        await until("the refill", has_refilled)
        writer = await self.chatter("main")
        await writer.sync()
        await writer.write_to(reader)

    async def the_module_reaches_nodes_with_a_private_ca(self):
        await self.restart(self.with_tls, processes=["main"])
        bob = await self.user()
        key = bob.new_keys(1)
        await bob.upload(key)
        assert await self.alice.claim(bob) == key
        assert await bob.upload(key) == 0

    async def a_synapse_that_does_not_fit_refuses_to_start(self):
        await self.server.stop()
        changes = {
            "fits Synapse 1.167, not 1.168.0": "synapse.__version__ = '1.168.0'",
            "delete_devices differs": "synapse.app.homeserver.DataStore.delete_devices = lambda self, ids: 0",
        }
        for error, change in changes.items():
            print("starting another Synapse")
            program = f"import synapse.app.homeserver; {change}; synapse.app.homeserver.main()"
            options = {"cwd": self.server.folder, "env": self.server.environment, "timeout": 50}
            ended = subprocess.run(
                [sys.executable, "-c", program, "-c", "main.yaml"], capture_output=True, text=True, **options
            )
            assert ended.returncode != 0 and error in ended.stderr, ended.stderr

    async def the_log_has_no_backend_key_and_no_failure_of_the_module(self):
        log = self.server.log()
        assert "has failed with no_quorum" in log
        assert self.cluster["key"] not in log
        assert "oncekey_synapse/" not in log, "a traceback goes through the module"
        assert "already registered" not in log and "logcontext" not in log.lower()


async def main():
    setting = json.loads(await ask("setting"))
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        server = Homeserver(folder)
        steps = Steps(server, setting)
        names = list(vars(Steps))
        try:
            for name in names[names.index("synapse_alone_hands_out_a_key_again") :]:
                if not name.startswith("__"):
                    await getattr(steps, name)()
                    print("ok:", name.replace("_", " "))
        except BaseException:
            print(*[line for line in server.log().splitlines() if " INFO " not in line][-60:], sep="\n")
            raise
        finally:
            await server.stop()
            for chatter in steps.chatters:
                await chatter.client.close()


asyncio.run(main())
