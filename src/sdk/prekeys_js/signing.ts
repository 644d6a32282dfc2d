// Signatures of requests, for devices that have an authentication key
// (docs/reference/authentication.md, "Sign requests").

import { base64, decode, encodeUser, utf8, type Bytes } from "./encoding.js";

/** An Ed25519 key pair in base64url. */
export interface AuthenticationKey {
  public: string;
  secret: string;
}

/** Returns the headers that sign one attempt of a request. */
export type Signer = (method: string, url: URL, body: string) => Promise<Record<string, string>>;

export async function newAuthenticationKey(): Promise<AuthenticationKey> {
  const pair = (await crypto.subtle.generateKey("Ed25519", true, ["sign"])) as CryptoKeyPair;
  const { x, d } = await crypto.subtle.exportKey("jwk", pair.privateKey);
  return { public: x!, secret: d! };
}

/**
 * What the identity key signs to vouch for the authentication key (docs/reference/signatures.md,
 * "Keys and what they sign").
 */
export function endorsement(user: string, device: number, identityKey: string, key: AuthenticationKey): Bytes {
  const prefixed = (bytes: Uint8Array) => [bytes.length >> 8, bytes.length & 0xff, ...bytes];
  return Uint8Array.from([
    ...prefixed(utf8("Oncekey v1 AK")),
    ...prefixed(utf8(user)),
    ...[24, 16, 8, 0].map((shift) => (device >>> shift) & 0xff),
    // The type byte of libsignal is not signed.
    ...prefixed(decode(identityKey).slice(-32)),
    ...prefixed(decode(key.public)),
  ]);
}

/** Signs requests with HTTP Message Signatures (RFC 9421). Each signature is valid for a minute. */
export function signer(user: string, device: number, key: AuthenticationKey): Signer {
  return async (method, url, body) => {
    const digest = `sha-256=:${base64(new Uint8Array(await crypto.subtle.digest("SHA-256", utf8(body))))}:`;
    const components = Object.entries({
      "@method": method,
      "@authority": url.host,
      "@path": url.pathname,
      "@query": url.search || "?",
      "content-digest": digest,
    });

    const now = Math.floor(Date.now() / 1000);
    const parameters =
      `(${components.map(([name]) => `"${name}"`).join(" ")});created=${now};expires=${now + 60};` +
      `keyid="${encodeUser(user)}/${device}";alg="ed25519";tag="oncekey"`;
    const lines = [...components, ["@signature-params", parameters]].map(([name, value]) => `"${name}": ${value}`);

    const jwk = { kty: "OKP", crv: "Ed25519", x: key.public, d: key.secret };
    const secret = await crypto.subtle.importKey("jwk", jwk, "Ed25519", false, ["sign"]);
    const signature = new Uint8Array(await crypto.subtle.sign("Ed25519", secret, utf8(lines.join("\n"))));
    return {
      "content-digest": digest,
      "signature-input": `oncekey=${parameters}`,
      signature: `oncekey=:${base64(signature)}:`,
    };
  };
}
