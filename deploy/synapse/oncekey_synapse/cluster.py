"""Calls Oncekey's HTTP API, and tries the next node if one fails."""

import hashlib
import io
import json
import logging
import re
import secrets
from collections import deque
from itertools import cycle, islice
from pathlib import Path
from typing import Any
from urllib.parse import quote

from synapse.logging.context import make_deferred_yieldable
from synapse.module_api import JsonDict
from synapse.module_api.errors import SynapseError
from twisted.internet import defer, reactor, ssl
from twisted.web import client
from twisted.web.http_headers import Headers

logger = logging.getLogger(__name__)

# A node answers within five seconds, also without a quorum. It needs more across continents.
ATTEMPT_TIMEOUT_S = 7
ATTEMPTS = 3


class OncekeyError(SynapseError):
    """A Matrix client gets 503 for it, and so repeats its request."""

    def __init__(self, reason: str):
        super().__init__(503, f"The key server has failed with {reason}; try again later")
        self.reason = reason


def device_name(device: str) -> str:
    """Oncekey's name for a device. An unusual id is hashed, because Oncekey might refuse it."""
    if re.fullmatch(r"[\w+/=-]{1,64}", device, re.ASCII):
        return device
    return "~" + hashlib.sha256(device.encode()).hexdigest()[:63]


def path_of(user: str, device: str | None = None) -> str:
    devices = "" if device is None else f"/devices/{quote(device_name(device), safe='')}"
    return f"/v1/users/{quote(user, safe='')}{devices}"


class Cluster:
    def __init__(self, endpoints: list[str], backend_key_file: str, ca_file: str | None = None):
        self.endpoints = deque(endpoint.rstrip("/") for endpoint in endpoints)
        self.authorization = "Bearer " + Path(backend_key_file).read_text("utf-8-sig").strip()
        self.is_down = False  # Whether the last call has found no quorum.

        roots = None
        if ca_file is not None:
            blocks = re.findall(b"-----BEGIN.+?-----END.+?-----", Path(ca_file).read_bytes(), re.S)
            roots = ssl.trustRootFromCertificates(list(map(ssl.Certificate.loadPEM, blocks)))
        pool = client.HTTPConnectionPool(reactor)
        pool.maxPersistentPerHost = 32
        pool.cachedConnectionTimeout = 120  # A node closes an idle connection after 130 seconds.
        self.agent = client.Agent(reactor, client.BrowserLikePolicyForHTTPS(roots), pool=pool)

    async def call(self, method: str, path: str, body: JsonDict | None = None) -> JsonDict:
        """Returns the reply, or raises OncekeyError with Oncekey's error code as its reason."""
        headers = Headers({"Authorization": [self.authorization], "Content-Type": ["application/json"]})
        headers.addRawHeader("Idempotency-Key", secrets.token_urlsafe(16))

        results: dict[str, JsonDict] = {}
        for endpoint in islice(cycle(list(self.endpoints)), max(ATTEMPTS, len(self.endpoints))):
            reply = await self.attempt(method, endpoint + path, headers, body)

            # Each user of a claim may be in another shard, and has an outcome of its own.
            for result in reply.get("results", []):
                if "fetched" not in results.get(result["user"], {}):
                    results[result["user"]] = result
            outcomes = [result.get("problem", {}) for result in results.values()] or [reply]
            failures = [outcome for outcome in outcomes if outcome.get("status", 0) >= 500]
            if not failures:
                break

            logger.warning("%s has failed with %s: %s", endpoint, failures[0]["code"], failures[0]["detail"])
            if self.endpoints[0] == endpoint:
                self.endpoints.rotate(-1)  # Later calls begin with the next node.

        self.is_down = len(failures) == len(outcomes)
        if results:
            return {"results": list(results.values())}
        if "code" not in reply:
            return reply
        if not failures and reply["status"] != 404:
            logger.warning("Oncekey has refused a request: %s", reply["detail"])
        raise OncekeyError(reply["code"])

    async def attempt(self, method: str, url: str, headers: Headers, body: JsonDict | None) -> JsonDict:
        """Returns the reply, or a problem like Oncekey's if there is none."""
        sending = defer.ensureDeferred(self.send(method, url, headers, body))
        try:
            return await make_deferred_yieldable(sending.addTimeout(ATTEMPT_TIMEOUT_S, reactor))
        except defer.CancelledError:
            raise
        except Exception as error:
            return {"status": 503, "code": "unreachable", "detail": repr(error)}

    async def send(self, method: str, url: str, headers: Headers, body: JsonDict | None) -> JsonDict:
        content: Any = None if body is None else client.FileBodyProducer(io.BytesIO(json.dumps(body).encode()))
        response = await self.agent.request(method.encode(), url.encode(), headers, content)
        reply: JsonDict = json.loads(await client.readBody(response) or "{}")
        if response.code >= 300 and "code" not in reply:
            raise ValueError(f"a proxy has answered with {response.code}")
        return reply | {"epoch": int(response.headers.getRawHeaders("Oncekey-Epoch", ["0"])[0])}
