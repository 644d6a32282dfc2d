"""Makes keys in libsignal's format, with the highest ids that it allows."""

import base64
import itertools
import os

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

PRIME = 2**255 - 19
ID_MAX = 2**32 - 1


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def curve_key():
    return b"\x05" + X25519PrivateKey.generate().public_key().public_bytes_raw()


def kyber_key():
    # The mask keeps every coefficient below the modulus.
    return b"\x08" + bytes(byte & 0x77 for byte in os.urandom(1568))


class Device:
    def __init__(self, user):
        self.user = user
        self.id = 2**31 - 1
        self.prekey_ids = itertools.count(ID_MAX, -1)
        # libsignal publishes the Montgomery form of the key, and puts the Edwards sign into each
        # signature.
        self.secret = Ed25519PrivateKey.generate()
        self.sign_bit, y = divmod(int.from_bytes(self.secret.public_key().public_bytes_raw(), "little"), 2**255)
        self.identity_key = b"\x05" + ((1 + y) * pow(1 - y, -1, PRIME) % PRIME).to_bytes(32, "little")

    def prekey(self, key):
        return {"id": next(self.prekey_ids), "key": encode(key)}

    def signed(self, key):
        signature = bytearray(self.secret.sign(key))
        signature[63] |= self.sign_bit << 7
        return {**self.prekey(key), "signature": encode(signature)}

    def new_keys(self, count):
        curve_prekeys = [self.prekey(curve_key()) for _ in range(count)]
        kyber_prekeys = [self.signed(kyber_key()) for _ in range(count)]
        return {
            "identity_key": {"kind": "curve25519", "key": encode(self.identity_key)},
            "registration_id": ID_MAX,
            "signed_prekey": self.signed(curve_key()),
            "pools": [
                {"kind": "x25519", "one_time_prekeys": curve_prekeys},
                {"kind": "ml-kem-1024", "one_time_prekeys": kyber_prekeys, "last_resort": self.signed(kyber_key())},
            ],
        }
