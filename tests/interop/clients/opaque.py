"""Handshakes of the package X3DH and of vodozemac through a cluster, for `../opaque.rs`.

The module `guide` is the code of docs/backend/opaque.md.
"""

import asyncio
import os
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor

import vodozemac
import x3dh
from guide import encode, fetch, olm_keys, publish, start_olm, start_x3dh, x3dh_keys

POOL = 20


def fetch_at_once(user, senders):
    """Returns the bundles that so many different senders get at the same time."""
    with ThreadPoolExecutor(senders) as threads:
        replies = threads.map(lambda _: fetch(user, str(uuid.uuid4())), range(senders))
    return [bundle for (bundle,) in replies]


def fetch_one(user):
    return fetch_at_once(user, 1)[0]


def taken(bundle):
    return bundle["one_time_prekeys"][0]


def one_time_keys(bundles):
    return {taken(bundle)["prekey"]["key"] for bundle in bundles}


def outcome(published):
    return {"added": published["added"], "skipped": published["skipped"]}


class X3dhState(x3dh.BaseState):
    @staticmethod
    def _encode_public_key(key_format, pub):
        return pub


def new_x3dh_state():
    # These are the parameters of OMEMO 2. Its keys have no type byte, unlike those of libsignal.
    return X3dhState.create(x3dh.IdentityKeyFormat.ED_25519, x3dh.HashFunction.SHA_256, b"OMEMO X3DH")


class PackageX3dh(unittest.TestCase):
    def setUp(self):
        self.user = f"{uuid.uuid4()}@example.org"
        self.bob = new_x3dh_state()
        self.bob.generate_pre_keys(POOL)
        self.assertEqual(self.upload(), {"added": POOL, "skipped": 0})

    def upload(self):
        return outcome(publish(self.user, 1, x3dh_keys(self.bob.bundle)))

    def handshake(self, bundle):
        """Checks that a new sender and Bob derive the same secret, and returns the sender's header."""
        secret, associated_data, header = asyncio.run(start_x3dh(new_x3dh_state(), bundle))
        bobs = asyncio.run(self.bob.get_shared_secret_passive(header, require_pre_key=False))
        self.assertEqual((secret, associated_data), bobs[:2])
        if header.pre_key:
            self.assertTrue(self.bob.delete_pre_key(header.pre_key))
        return header

    def test_each_sender_gets_another_key_although_bob_uploads_his_whole_bundle_again(self):
        bundles = fetch_at_once(self.user, POOL // 2)
        self.bob.generate_pre_keys(5)
        self.assertEqual(self.upload(), {"added": 5, "skipped": POOL})
        bundles += fetch_at_once(self.user, POOL // 2 + 5)

        published = self.bob.bundle.pre_keys
        self.assertEqual({self.handshake(bundle).pre_key for bundle in bundles}, published)

        without_key = fetch_one(self.user)
        self.assertEqual(taken(without_key), {"kind": "x25519", "status": "exhausted", "count": 0})
        self.assertIsNone(self.handshake(without_key).pre_key)

    def test_the_signed_prekey_rotates(self):
        before = fetch_one(self.user)
        self.bob.rotate_signed_pre_key()
        self.upload()
        self.assertEqual(self.handshake(fetch_one(self.user)).signed_pre_key, self.bob.bundle.signed_pre_key)
        self.assertEqual(self.handshake(before).signed_pre_key, self.bob.old_signed_pre_key)

    def test_only_the_sender_refuses_a_forged_signed_prekey(self):
        keys = x3dh_keys(self.bob.bundle)
        keys["signed_prekey"]["key"] = encode(new_x3dh_state().bundle.signed_pre_key)
        publish(self.user, 1, keys)
        with self.assertRaisesRegex(x3dh.KeyAgreementException, "signature"):
            self.handshake(fetch_one(self.user))


class Vodozemac(unittest.TestCase):
    def setUp(self):
        self.user = f"@{uuid.uuid4()}:example.org"
        self.bob = vodozemac.Account()
        self.bob.generate_one_time_keys(POOL)
        self.bob.generate_fallback_key()
        self.assertEqual(self.upload(), {"added": POOL, "skipped": 0})

    def upload(self):
        return outcome(publish(self.user, 1, olm_keys(self.bob)))

    def talk(self, bundle):
        """Checks that a new sender and Bob read each other's messages."""
        alice = vodozemac.Account()
        outbound = start_olm(alice, bundle)
        first = outbound.encrypt(b"Hello Bob!").to_pre_key()
        inbound, text = self.bob.create_inbound_session(alice.curve25519_key, first)
        self.assertEqual(text, b"Hello Bob!")
        self.assertEqual(outbound.decrypt(inbound.encrypt(b"Hello Alice!")), b"Hello Alice!")

    def test_each_sender_gets_another_key_although_bob_repeats_his_upload(self):
        bundles = fetch_at_once(self.user, POOL // 2)
        # Bob has crashed before he could mark his keys as published.
        self.assertEqual(self.upload(), {"added": 0, "skipped": POOL})
        bundles += fetch_at_once(self.user, POOL // 2)

        self.assertEqual(len(one_time_keys(bundles)), POOL)
        self.assertEqual(taken(fetch_one(self.user))["status"], "exhausted")
        for bundle in bundles:
            self.talk(bundle)

    def test_the_fallback_key_serves_while_the_pool_is_empty_and_rotates(self):
        self.bob.mark_keys_as_published()
        fetch_at_once(self.user, POOL)
        first, second, late = fetch_at_once(self.user, 3)
        self.assertEqual(taken(first)["last_resort"], taken(second)["last_resort"])
        self.talk(first)
        self.talk(second)

        self.bob.generate_fallback_key()
        self.upload()
        self.bob.mark_keys_as_published()
        rotated = fetch_one(self.user)
        self.assertNotEqual(taken(rotated)["last_resort"]["key"], taken(late)["last_resort"]["key"])
        self.talk(rotated)
        self.talk(late)

        # A refill has no fallback key, and must leave the current one in place.
        self.bob.generate_one_time_keys(1)
        self.assertEqual(self.upload(), {"added": 1, "skipped": 0})
        refilled = fetch_one(self.user)
        self.assertEqual(taken(refilled)["status"], "issued")
        self.talk(refilled)
        self.assertEqual(taken(fetch_one(self.user)), taken(rotated))

    def test_only_the_sender_refuses_a_forged_one_time_key(self):
        keys = olm_keys(self.bob)
        genuine = keys["pools"][0]["one_time_prekeys"][0]
        forged = {**genuine, "key": encode(os.urandom(32))}
        keys["pools"] = [{"kind": "x25519", "one_time_prekeys": [forged], "replace": True}]
        publish(self.user, 1, keys)
        with self.assertRaises(vodozemac.SignatureException):
            self.talk(fetch_one(self.user))


unittest.main()
