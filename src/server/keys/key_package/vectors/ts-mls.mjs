// KeyPackages made by ts-mls, and some with valid signatures that must be refused all the same.
//
//     npm install --no-save ts-mls@1.6.4 @noble/curves@2.0.1 @hpke/chacha20poly1305@1.8.0
//     node ts-mls.mjs > ts-mls.json
import { p256, p384 } from '@noble/curves/nist.js';
import { ciphersuites, defaultCapabilities, encodeMlsMessage, generateKeyPackageWithKey,
  getCiphersuiteFromName, getCiphersuiteImpl } from 'ts-mls';
import { signKeyPackage } from 'ts-mls/keyPackage.js';

const base64url = (bytes) => Buffer.from(bytes).toString('base64url');
const encode = (keyPackage) =>
  base64url(encodeMlsMessage({ keyPackage, wireformat: 'mls_key_package', version: 'mls10' }));
const lifetime = { notBefore: 1_790_000_000n, notAfter: 1_797_776_000n };
const lastResort = { extensionType: 10, extensionData: new Uint8Array() };
const basic = { credentialType: 'basic', identity: Buffer.from('bob/1') };
const x509 = { credentialType: 'x509', certificates: [Buffer.from('leaf'), Buffer.from('root')] };

// The keys that ts-mls generates for these are compressed, against RFC 9420, section 5.1.1.
const curves = { 2: p256, 7: p384 };

async function generate(suite, credential, extensions) {
  const name = Object.keys(ciphersuites).find((name) => ciphersuites[name] === suite);
  const crypto = await getCiphersuiteImpl(getCiphersuiteFromName(name));
  const keys = await crypto.signature.keygen();
  if (suite in curves) keys.publicKey = curves[suite].getPublicKey(keys.signKey, false);
  const { publicPackage } = await generateKeyPackageWithKey(
    credential, defaultCapabilities(), lifetime, extensions, keys, crypto);
  return { crypto, keyPackage: publicPackage, signKey: keys.signKey };
}

const valid = [];
for (const [suite, credential, extensions] of
  [[1, basic, []], [2, basic, [lastResort]], [3, x509, []], [7, basic, []]]) {
  const { keyPackage } = await generate(suite, credential, extensions);
  valid.push({
    message: encode(keyPackage),
    suite,
    signature_key: base64url(keyPackage.leafNode.signaturePublicKey),
    not_before: Number(lifetime.notBefore),
    not_after: Number(lifetime.notAfter),
    is_last_resort: extensions.length > 0,
  });
}

const { crypto, keyPackage, signKey } = await generate(1, basic, []);
const sign = async (change) =>
  encode(await signKeyPackage({ ...keyPackage, ...change }, signKey, crypto.signature));
const { leafNode } = keyPackage;
const refused = {
  same_keys: await sign({ initKey: leafNode.hpkePublicKey }),
  long_init_key: await sign({ initKey: new Uint8Array(33) }),
  leaf_signature: await sign({ leafNode: { ...leafNode, signature: keyPackage.signature } }),
};
console.log(JSON.stringify({ valid, refused }, null, 1));
