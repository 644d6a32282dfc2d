// The rounds of in_memory.rs, with libsignal.
import * as signal from "@signalapp/libsignal-client";

function device(name) {
  const identity = signal.IdentityKeyPair.generate();
  const [one, signed, kem] = [signal.PrivateKey.generate(), signal.PrivateKey.generate(), signal.KEMKeyPair.generate()];
  const [signature, kemSignature] = [signed, kem].map((key) =>
    identity.privateKey.sign(key.getPublicKey().serialize()),
  );
  const records = [
    signal.PreKeyRecord.new(1, one.getPublicKey(), one),
    signal.SignedPreKeyRecord.new(1, 0, signed.getPublicKey(), signed, signature),
    signal.KyberPreKeyRecord.new(1, 0, kem, kemSignature),
  ];
  let session = null;
  return {
    address: signal.ProtocolAddress.new(name, 1),
    bundle: signal.PreKeyBundle.new(
      1,
      1,
      1,
      one.getPublicKey(),
      1,
      signed.getPublicKey(),
      signature,
      identity.publicKey,
      1,
      kem.getPublicKey(),
      kemSignature,
    ),
    getIdentityKeyPair: async () => identity,
    getLocalRegistrationId: async () => 1,
    isTrustedIdentity: async () => true,
    saveIdentity: async () => signal.IdentityChange.NewOrUnchanged,
    getSession: async () => session,
    saveSession: async (_, record) => {
      session = record;
    },
    getPreKey: async () => records[0],
    getSignedPreKey: async () => records[1],
    getKyberPreKey: async () => records[2],
    removePreKey: async () => {},
    markKyberPreKeyUsed: async () => {},
  };
}

const encrypt = async (from, to) =>
  (await signal.signalEncrypt(Buffer.alloc(100), to.address, from.address, from, from)).serialize();
const decrypt = (to, from, bytes) =>
  signal.signalDecrypt(signal.SignalMessage.deserialize(bytes), from.address, to.address, to, to);

async function measure(round, send, receive) {
  const start = performance.now();
  const bytes = await send();
  const sent = performance.now();
  await receive(bytes);
  round.receive_ms.push(performance.now() - sent);
  round.send_ms.push(sent - start);
  round.bytes = bytes.length;
}

const [first, later] = [0, 1].map(() => ({ send_ms: [], receive_ms: [] }));
for (let left = Number(process.argv.at(-1)); left > 0; left--) {
  const [alice, bob] = [device("alice"), device("bob")];
  await measure(
    first,
    async () => {
      await signal.processPreKeyBundle(bob.bundle, bob.address, alice.address, alice, alice);
      return encrypt(alice, bob);
    },
    (bytes) =>
      signal.signalDecryptPreKey(
        signal.PreKeySignalMessage.deserialize(bytes),
        alice.address,
        bob.address,
        bob,
        bob,
        bob,
        bob,
        bob,
      ),
  );
  await decrypt(alice, bob, await encrypt(bob, alice));
  await measure(
    later,
    () => encrypt(alice, bob),
    (bytes) => decrypt(bob, alice, bytes),
  );
}
console.log(JSON.stringify([first, later]));
