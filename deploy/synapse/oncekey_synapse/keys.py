"""Converts between Matrix's signed keys and Oncekey's opaque ones."""

import base64
import json
import zlib
from typing import Any

from synapse.module_api import JsonDict

ALGORITHM = "signed_curve25519"
KEY_MAX_BYTES = 2048
SIGNATURE_MAX_BYTES = 512


def to_prekey(name: str, signed: Any) -> JsonDict | None:
    """Returns None for a key that does not fit into Oncekey, and so stays in Synapse's table."""
    algorithm, _, key_id = name.partition(":")
    if algorithm != ALGORITHM or not isinstance(signed, dict) or "key" not in signed:
        return None

    # Oncekey recognizes a used key by its bytes, so the id and the signatures go beside them.
    rest = {field: value for field, value in signed.items() if field != "key"}
    key, signature = compact(signed["key"]), compact([key_id, rest])
    if len(key) > KEY_MAX_BYTES or len(signature) > SIGNATURE_MAX_BYTES:
        return None

    # A client has one private key for each id, so a key replaces a waiting one with the same id.
    number = zlib.crc32(compact(key_id))
    return {"id": number, "key": encode(key), "signature": encode(signature)}


def from_prekey(prekey: JsonDict) -> JsonDict:
    """Returns the key as a claim has it, under its algorithm and id."""
    key_id, rest = decode(prekey["signature"])
    return {f"{ALGORITHM}:{key_id}": {"key": decode(prekey["key"]), **rest}}


def compact(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), sort_keys=True).encode()


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def decode(text: str) -> Any:
    return json.loads(base64.urlsafe_b64decode(text + "=="))
