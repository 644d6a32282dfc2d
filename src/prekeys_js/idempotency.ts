// The idempotency keys of fetches.
//
// Nodes cannot tell the devices of one user apart, nor the holders of one access key. If two of them sent the same
// idempotency key, they would get the same one-time keys. So a device never sends the application's key, which may be a
// counter, but an HMAC of it under a secret of its own.

import { decode, encode, utf8 } from "./encoding.js";
import type { DeviceContext } from "./outbox.js";
import { withStorageLock } from "./storage.js";

const KEY_BYTES = 16;

export function randomKey(): string {
  return encode(crypto.getRandomValues(new Uint8Array(KEY_BYTES)));
}

/**
 * The key that the device sends in place of the application's `key`.
 *
 * @param accessKeyOwner The user whose access key the fetch uses, if any. It changes the result, so that the result
 * links an anonymous fetch neither to one for another user nor to one with the token.
 */
export async function deriveKey(
  context: DeviceContext,
  key: string,
  accessKeyOwner?: string,
  signal?: AbortSignal,
): Promise<string> {
  const secret = decode(await loadOrCreateSecret(context, signal));
  const hmacKey = await crypto.subtle.importKey("raw", secret, { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const hmac = await crypto.subtle.sign("HMAC", hmacKey, utf8(JSON.stringify([key, accessKeyOwner])));
  return encode(new Uint8Array(hmac, 0, KEY_BYTES));
}

/** The secret is not part of the device's state, because a fetch needs no registration and must not wait for an upload. */
async function loadOrCreateSecret({ storage, name }: DeviceContext, signal?: AbortSignal): Promise<string> {
  const entry = `${name}/idempotency`;
  const create = async () => {
    // Another tab may have had the lock first.
    const secret = (await storage.get(entry)) ?? randomKey();
    await storage.set(entry, secret);
    return secret;
  };
  return (await storage.get(entry)) ?? withStorageLock(storage, entry, signal, create);
}
