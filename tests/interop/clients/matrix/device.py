"""A Matrix device that sends plain requests, with keys that are only random bytes."""

import secrets

ALGORITHM = "signed_curve25519"
PASSWORD = "password"


class Device:
    def __init__(self, server, login):
        self.server = server
        self.user, self.id, self.token = login["user_id"], login["device_id"], login["access_token"]
        self.since = None

    @classmethod
    async def register(cls, server, name, device_id=None):
        body = {"username": name, "password": PASSWORD, "auth": {"type": "m.login.dummy"}}
        status, login = await server.request("main", "POST", "/v3/register", body | {"device_id": device_id})
        assert status == 200, login
        return cls(server, login)

    async def log_in(self, device_id=None):
        """Returns another device of the same user."""
        status, login = await self.server.request(
            "main", "POST", "/v3/login", self.password() | {"device_id": device_id}
        )
        assert status == 200, login
        return Device(self.server, login)

    def password(self):
        identifier = {"type": "m.id.user", "user": self.user}
        return {"type": "m.login.password", "identifier": identifier, "password": PASSWORD}

    async def call(self, method, path, body=None, at="main", expect=200):
        status, reply = await self.server.request(at, method, path, body, self.token)
        assert status == expect, f"{path} got {status} {reply}"
        return reply

    def new_keys(self, count, **fields):
        signatures = {self.user: {"ed25519:DEVICE": secrets.token_urlsafe(64)}}
        return {
            f"{ALGORITHM}:{secrets.token_hex(4)}": {
                "key": secrets.token_urlsafe(32),
                "signatures": signatures,
                **fields,
            }
            for _ in range(count)
        }

    async def upload(self, keys, at="main", **others):
        """Returns the count in the reply."""
        reply = await self.call("POST", "/v3/keys/upload", {"one_time_keys": keys, **others}, at)
        return reply["one_time_key_counts"][ALGORITHM]

    async def upload_fallback(self):
        key = self.new_keys(1, fallback=True)
        await self.upload({}, fallback_keys=key)
        return key

    async def claim_all(self, devices, at="main", algorithm=ALGORITHM):
        wanted = {}
        for device in devices:
            wanted.setdefault(device.user, {})[device.id] = algorithm
        return (await self.call("POST", "/v3/keys/claim", {"one_time_keys": wanted}, at))["one_time_keys"]

    async def claim(self, device, at="main", algorithm=ALGORITHM):
        """Returns the claimed key under its name, or None if the reply lacks the user."""
        claimed = await self.claim_all([device], at, algorithm)
        return claimed[device.user][device.id] if claimed else None

    async def sync(self, at="worker"):
        reply = await self.call("GET", "/v3/sync?timeout=0" + (f"&since={self.since}" if self.since else ""), at=at)
        self.since = reply["next_batch"]
        return reply

    async def counts(self, count, at="worker"):
        return (await self.sync(at))["device_one_time_keys_count"][ALGORITHM] == count

    async def has_unused_fallback(self):
        return ALGORITHM in (await self.sync("main"))["device_unused_fallback_key_types"]


def each(keys):
    """Splits an upload into what its claims must return, in their order."""
    return [{name: key} for name, key in keys.items()]
