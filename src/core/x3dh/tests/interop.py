"""The peer of interop.rs: a second implementation of the ratchet, and of opening an envelope.

It follows docs/reference/message-format.md and not the Rust code, so that the tests show whether that page suffices.
The primitives, including ML-KEM and HPKE, come from the packages cryptography and PyNaCl.
A request is a line with a command and its arguments in hex; the reply is a line with the result in hex.
"""

import copy
import hashlib
import hmac
import os
import struct
import sys
from dataclasses import dataclass

from cryptography.hazmat.bindings._rust import openssl
from cryptography.hazmat.primitives import hashes, hpke
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM1024PrivateKey, MLKEM1024PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from nacl import bindings as sodium

VERSION = 2
HEADER_BEFORE_SHARE = struct.Struct(">B32sIIH")
NONCE_BYTES = 24
NO_KEM_SECRET = bytes(32)
SKIPPED_AT_ONCE_MAX = 2000
SKIPPED_KEPT_MAX = 2000


def lp(value):
    return struct.pack(">H", len(value)) + value


@dataclass
class Header:
    ratchet_key: bytes
    previous_length: int
    number: int
    share: bytes

    def encode(self):
        fields = (VERSION, self.ratchet_key, self.previous_length, self.number, len(self.share))
        return HEADER_BEFORE_SHARE.pack(*fields) + self.share

    @staticmethod
    def decode(message):
        """Returns the header and the rest of the message."""
        version, ratchet_key, previous_length, number, share_length = HEADER_BEFORE_SHARE.unpack_from(message)
        assert version == VERSION, "the message has an unknown version"
        end = HEADER_BEFORE_SHARE.size + share_length
        assert end <= len(message), "the message ends within its share"
        share = message[HEADER_BEFORE_SHARE.size : end]
        return Header(ratchet_key, previous_length, number, share), message[end:]


@dataclass
class Chain:
    ratchet_key: bytes
    share: bytes
    chain_key: bytes
    length: int = 0

    def next_message_key(self):
        message_key = hmac.digest(self.chain_key, b"\x01", "sha256")
        self.chain_key = hmac.digest(self.chain_key, b"\x02", "sha256")
        self.length += 1
        return message_key


class Ratchet:
    """The Double Ratchet. The subclasses Alice and Bob add the ML-KEM step, because it differs between the sides."""

    def __init__(self, root_key, transcript):
        self.root_key = root_key
        self.transcript = transcript
        self.private_ratchet_key = None
        self.sending = None
        self.receiving = None
        self.previous_length = 0
        # A dict keeps the order of insertion, so its first entry is the oldest.
        self.skipped_keys = {}

    def copy(self):
        other = copy.copy(self)
        other.sending = copy.copy(self.sending)
        other.receiving = copy.copy(self.receiving)
        other.skipped_keys = dict(self.skipped_keys)
        return other

    def encrypt(self, plaintext):
        chain = self.sending
        header = Header(chain.ratchet_key, self.previous_length, chain.length, chain.share).encode()
        key = chain.next_message_key()
        nonce = os.urandom(NONCE_BYTES)
        ciphertext = sodium.crypto_aead_xchacha20poly1305_ietf_encrypt(plaintext, self.transcript + header, nonce, key)
        return header + nonce + ciphertext

    def decrypt(self, message):
        """Changes the state before the message is authenticated, so the caller must use a copy."""
        header, rest = Header.decode(message)
        nonce, ciphertext = rest[:NONCE_BYTES], rest[NONCE_BYTES:]
        key = self.take_message_key(header)
        associated_data = self.transcript + header.encode()
        return sodium.crypto_aead_xchacha20poly1305_ietf_decrypt(ciphertext, associated_data, nonce, key)

    def take_message_key(self, header):
        skipped_key = self.skipped_keys.pop((header.ratchet_key, header.number), None)
        if skipped_key is not None:
            return skipped_key
        if self.receiving is None or header.ratchet_key != self.receiving.ratchet_key:
            self.begin_receiving_chain(header)
            self.begin_sending_chain(header.ratchet_key, *self.new_share(header.share))
        assert header.number >= self.receiving.length, "the key of this message was used or erased"
        self.skip_to(header.number)
        return self.receiving.next_message_key()

    def skip_to(self, number):
        chain = self.receiving
        assert number - chain.length <= SKIPPED_AT_ONCE_MAX, "the message skips too many others"
        for skipped_number in range(chain.length, number):
            self.skipped_keys[chain.ratchet_key, skipped_number] = chain.next_message_key()
        while len(self.skipped_keys) > SKIPPED_KEPT_MAX:
            oldest = next(iter(self.skipped_keys))
            del self.skipped_keys[oldest]

    def begin_receiving_chain(self, header):
        if self.receiving is not None:
            self.skip_to(header.previous_length)
        kem_secret = self.read_share(header.share)
        chain_key = self.advance_root_key(header.ratchet_key, kem_secret, header.ratchet_key + header.share)
        self.receiving = Chain(header.ratchet_key, header.share, chain_key)

    def begin_sending_chain(self, their_ratchet_key, share, kem_secret):
        if self.sending is not None:
            self.previous_length = self.sending.length
        self.private_ratchet_key = X25519PrivateKey.generate()
        ratchet_key = self.private_ratchet_key.public_key().public_bytes_raw()
        chain_key = self.advance_root_key(their_ratchet_key, kem_secret, ratchet_key + share)
        self.sending = Chain(ratchet_key, share, chain_key)

    def advance_root_key(self, their_ratchet_key, kem_secret, new_key_and_share):
        """Returns the first chain key of the chain that begins."""
        dh_secret = self.private_ratchet_key.exchange(X25519PublicKey.from_public_bytes(their_ratchet_key))
        # HKDF-Extract is HMAC with the salt as its key.
        extracted = hmac.digest(self.root_key, dh_secret, "sha256")
        info = b"Oncekey v2 ratchet" + new_key_and_share
        keys = HKDF(hashes.SHA256(), length=64, salt=kem_secret, info=info).derive(extracted)
        self.root_key = keys[:32]
        return keys[32:]


class Alice(Ratchet):
    def __init__(self, root_key, transcript, public_prekey):
        super().__init__(root_key, transcript)
        self.begin_sending_chain(public_prekey, share=b"", kem_secret=NO_KEM_SECRET)

    def read_share(self, share):
        """Bob's share adds no secret to his own chain. `new_share` checks it before the message is accepted."""
        return NO_KEM_SECRET

    def new_share(self, their_share):
        """Returns the share and the ML-KEM secret of the next sending chain."""
        # Loading the key runs the checks of FIPS 203, section 7.2.
        encapsulation_key = MLKEM1024PublicKey.from_public_bytes(their_share)
        kem_secret, ciphertext = encapsulation_key.encapsulate()
        return ciphertext, kem_secret


class Bob(Ratchet):
    def __init__(self, root_key, transcript, secret_prekey):
        super().__init__(root_key, transcript)
        self.private_ratchet_key = X25519PrivateKey.from_private_bytes(secret_prekey)
        self.decapsulation_key = None

    def read_share(self, share):
        """Returns the ML-KEM secret of Alice's new chain."""
        if self.decapsulation_key is None:
            assert share == b"", "Alice's first chain must have an empty share"
            return NO_KEM_SECRET
        # This refuses a share of any other length than a ciphertext's, so Alice cannot omit the ML-KEM step.
        return self.decapsulation_key.decapsulate(share)

    def new_share(self, their_share):
        """Returns the share and the ML-KEM secret of the next sending chain."""
        self.decapsulation_key = MLKEM1024PrivateKey.generate()
        return self.decapsulation_key.public_key().public_bytes_raw(), NO_KEM_SECRET


def hint(name, enc, value):
    return hashlib.sha256(lp(b"Oncekey v1 envelope " + name) + enc + value).digest()[:4]


class Peer:
    def initiate(self, root, transcript, public_prekey, text):
        self.ratchet = Alice(root, transcript, public_prekey)
        return self.encrypt(text)

    def respond(self, root, transcript, secret_prekey, message):
        self.ratchet = Bob(root, transcript, secret_prekey)
        return self.decrypt(message)

    def encrypt(self, text):
        return self.ratchet.encrypt(text)

    def decrypt(self, message):
        # A message that is not authentic must change no state, so the copy replaces the ratchet only on success.
        ratchet = self.ratchet.copy()
        text = ratchet.decrypt(message)
        self.ratchet = ratchet
        return text

    def open(self, seed, user, device, envelope):
        """Returns the sender's address, the sender's identity key and the body."""
        public, secret = sodium.crypto_sign_seed_keypair(seed)
        key = X25519PrivateKey.from_private_bytes(sodium.crypto_sign_ed25519_sk_to_curve25519(secret))
        address, identity, enc = lp(user) + device, b"\x01" + public, envelope[1:33]
        hints = hint(b"address", enc, address) + hint(b"identity", enc, identity)
        header = b"\x01" + enc + hints + hint(b"check", enc, hints)
        assert envelope.startswith(header)

        # The public method `decrypt` takes no associated data.
        suite = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)
        ciphertext = enc + envelope[len(header) :]
        content = openssl.hpke._decrypt_with_aad(suite, ciphertext, key, b"Oncekey v1 envelope", header)
        end = 2 + int.from_bytes(content[:2], "big") + 4 + 33
        sender, (mac, length), rest = content[:end], struct.unpack_from(">32sI", content, end), content[end + 36 :]
        body, padding = rest[:length], rest[length:]
        assert not any(padding)

        sender_key = X25519PublicKey.from_public_bytes(sodium.crypto_sign_ed25519_pk_to_curve25519(sender[-32:]))
        mac_key = HKDF(hashes.SHA256(), 32, None, b"Oncekey v1 envelope MAC").derive(key.exchange(sender_key))
        assert mac == hmac.digest(mac_key, sender + address + identity + enc + body, "sha256")
        return sender + body


def main():
    peer = Peer()
    for line in sys.stdin:
        command, *arguments = line.rstrip("\n").split(" ")
        result = getattr(peer, command)(*map(bytes.fromhex, arguments))
        print(result.hex(), flush=True)


if __name__ == "__main__":
    main()
