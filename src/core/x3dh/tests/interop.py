"""The peer of interop.rs: the ratchet of the package DoubleRatchet, and HPKE of the package cryptography.

This file adds only what docs/reference/message-format.md says beyond their specifications: labels and encodings.
A request is a line with a command and its arguments in hex; the reply is a line with the result in hex.
"""

import asyncio
import hashlib
import hmac
import os
import struct
import sys

import doubleratchet
from cryptography.hazmat.bindings._rust import openssl
from cryptography.hazmat.primitives import hashes, hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from doubleratchet.recommended import (
    HashFunction,
    diffie_hellman_ratchet_curve25519,
    kdf_hkdf,
    kdf_separate_hmacs,
)
from nacl import bindings as sodium

HEADER = struct.Struct(">B32sII")


class RootKdf(kdf_hkdf.KDF):
    @staticmethod
    def _get_hash_function():
        return HashFunction.SHA_256

    @staticmethod
    def _get_info():
        return b"Oncekey v1 ratchet"


class ChainKdf(kdf_separate_hmacs.KDF):
    @staticmethod
    def _get_hash_function():
        return HashFunction.SHA_256


class Aead(doubleratchet.AEAD):
    @staticmethod
    async def encrypt(plaintext, key, associated_data):
        nonce = os.urandom(24)
        return nonce + sodium.crypto_aead_xchacha20poly1305_ietf_encrypt(plaintext, associated_data, nonce, key)

    @staticmethod
    async def decrypt(ciphertext, key, associated_data):
        nonce, rest = ciphertext[:24], ciphertext[24:]
        return sodium.crypto_aead_xchacha20poly1305_ietf_decrypt(rest, associated_data, nonce, key)


class Ratchet(doubleratchet.DoubleRatchet):
    @staticmethod
    def _build_associated_data(associated_data, header):
        return associated_data + HEADER.pack(1, *header)


SETTINGS = dict(
    diffie_hellman_ratchet_class=diffie_hellman_ratchet_curve25519.DiffieHellmanRatchet,
    root_chain_kdf=RootKdf,
    message_chain_kdf=ChainKdf,
    # The package takes the next chain key first, and then the message key.
    message_chain_constant=b"\x02\x01",
    dos_protection_threshold=2000,
    max_num_skipped_message_keys=2000,
    aead=Aead,
)


def encode(message):
    return HEADER.pack(1, *message.header) + message.ciphertext


def decode(message):
    version, *header = HEADER.unpack_from(message)
    assert version == 1
    return doubleratchet.EncryptedMessage(doubleratchet.Header(*header), message[HEADER.size :])


def lp(value):
    return struct.pack(">H", len(value)) + value


def hint(name, enc, value):
    return hashlib.sha256(lp(b"Oncekey v1 envelope " + name) + enc + value).digest()[:4]


class Peer:
    async def initiate(self, root, transcript, public_prekey, text):
        self.transcript = transcript
        self.ratchet, message = await Ratchet.encrypt_initial_message(
            **SETTINGS,
            shared_secret=root,
            recipient_ratchet_pub=public_prekey,
            message=text,
            associated_data=transcript,
        )
        return encode(message)

    async def respond(self, root, transcript, secret_prekey, message):
        self.transcript = transcript
        self.ratchet, text = await Ratchet.decrypt_initial_message(
            **SETTINGS,
            shared_secret=root,
            own_ratchet_priv=secret_prekey,
            message=decode(message),
            associated_data=transcript,
        )
        return text

    async def encrypt(self, text):
        return encode(await self.ratchet.encrypt_message(text, self.transcript))

    async def decrypt(self, message):
        return await self.ratchet.decrypt_message(decode(message), self.transcript)

    async def open(self, seed, user, device, envelope):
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


async def main():
    peer = Peer()
    for line in sys.stdin:
        command, *arguments = line.rstrip("\n").split(" ")
        result = await getattr(peer, command)(*map(bytes.fromhex, arguments))
        print(result.hex(), flush=True)


asyncio.run(main())
