// Prints a file for `oncekey import`, to measure it: libsignal devices with 100 X25519 and 100 Kyber prekeys each.
//
//   node cluster/devices.mjs 1000 > devices.jsonl
//
// It needs the packages that `cargo xtask setup` installs.

import { randomInt, randomUUID } from 'node:crypto';
import { pipeline } from 'node:stream/promises';
import * as signal from '../target/clients/node_modules/@signalapp/libsignal-client/dist/index.js';

const encode = (bytes) => Buffer.from(bytes).toString('base64url');
const curve = () => signal.PrivateKey.generate().getPublicKey().serialize();
const kyber = () => signal.KEMKeyPair.generate().getPublicKey().serialize();

function device() {
  const identity = signal.IdentityKeyPair.generate();
  const unsigned = (id, key) => ({ id, key: encode(key) });
  const signed = (id, key) => ({ ...unsigned(id, key), signature: encode(identity.privateKey.sign(key)) });
  const first = randomInt(1, 2 ** 23);
  const pool = (kind, make) => ({ kind, one_time_prekeys: Array.from({ length: 100 }, (_, i) => make(first + i)) });
  const created = Math.floor(Date.now() / 1000);
  return {
    user: randomUUID(),
    device: 1,
    registration_id: randomInt(1, 16_381),
    identity_key: { kind: 'curve25519', key: encode(identity.publicKey.serialize()) },
    signed_prekey: { ...signed(first, curve()), created, expires: created + 90 * 86_400, kem: signed(first - 1, kyber()) },
    pools: [pool('x25519', (id) => unsigned(id, curve())), pool('ml-kem-1024', (id) => signed(id, kyber()))],
  };
}

await pipeline(function* () {
  for (let left = Number(process.argv[2]); left > 0; left--) yield `${JSON.stringify(device())}\n`;
}, process.stdout);
