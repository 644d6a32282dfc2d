// Signed prekeys of Curve25519 identities, made by libsignal. Four of the eight signatures have the
// sign bit in byte 63.
//
//     npm install --no-save @signalapp/libsignal-client && node libsignal.mjs > libsignal.json
import { PrivateKey } from "@signalapp/libsignal-client";

const hex = (bytes) => Buffer.from(bytes).toString("hex");
const vectors = [[], []];
while (vectors.flat().length < 8) {
  const identity = PrivateKey.generate();
  const prekey = PrivateKey.generate().getPublicKey();
  const signature = identity.sign(prekey.serialize());
  const ofSign = vectors[signature[63] >> 7];
  if (ofSign.length === 4) continue;
  ofSign.push({
    identity: hex(identity.getPublicKey().getPublicKeyBytes()),
    signed_prekey: hex(prekey.getPublicKeyBytes()),
    signature: hex(signature),
  });
}
console.log(JSON.stringify(vectors.flat(), null, 1));
