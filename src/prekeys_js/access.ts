// Sets the access key of the device's user, and keeps a restore from bringing back one that was rotated out.
//
// The cluster has only a hash of the key, and so does the state. Every device remembers the hashes that it has seen, so any
// of them can put the current one back, without knowing the key.

import { encode, utf8 } from "./encoding.js";
import { isRefusal } from "./errors.js";
import type { Outbox } from "./outbox.js";
import type * as wire from "./wire.js";

/** A backup is unlikely to be older than this many rotations. */
const OLD_HASHES_MAX = 32;
/** The cluster refuses a version that is more than this above the stored one. */
const JUMP_MAX = 2 ** 16;

/** Puts a new random key in place of the `stored` one, and returns it in base64url. */
export async function rotateAccessKey(outbox: Outbox, stored: wire.AccessKey | undefined): Promise<string> {
  const key = crypto.getRandomValues(new Uint8Array(16));
  const hashed = Uint8Array.from([...utf8("Oncekey v1 access key"), ...key, ...utf8(outbox.context.user)]);
  const hash = encode(new Uint8Array(await crypto.subtle.digest("SHA-256", hashed)));
  // After a restore, other devices still know the version from before.
  const version = Math.max(stored?.version ?? 0, outbox.state.accessKey?.version ?? 0) + 1;
  if (stored) remember(outbox, stored);
  await put(outbox, { version, hash }, stored);
  return encode(key);
}

/** Records a newer `stored` key, or puts the known one back if the cluster has lost it. */
export async function keepAccessKey(outbox: Outbox, stored: wire.AccessKey | undefined): Promise<void> {
  const known = outbox.state.accessKey;
  if (stored && stored.version >= (known?.version ?? 0)) return remember(outbox, stored);
  // A key that this device has never seen may have been made after the restore, to exclude somebody.
  if (!known || (stored && !known.replaced.includes(stored.hash))) return;
  await put(outbox, known, stored).catch((error) => {
    // Another device was faster, or is responsible for the key.
    if (!isRefusal(error, "stale_access_key", "device_not_listed")) throw error;
  });
}

async function put(outbox: Outbox, key: wire.AccessKey, stored: wire.AccessKey | undefined): Promise<void> {
  const next = { version: Math.min(key.version, (stored?.version ?? 0) + JUMP_MAX), hash: key.hash };
  await outbox.call("PUT", "/access-key", JSON.stringify({ ...next, registration: outbox.state.registration }));
  remember(outbox, next);
  await outbox.save();
}

function remember({ state }: Outbox, { version, hash }: wire.AccessKey): void {
  const seen = state.accessKey ? [...state.accessKey.replaced, state.accessKey.hash] : [];
  state.accessKey = { version, hash, replaced: seen.filter((other) => other !== hash).slice(-OLD_HASHES_MAX) };
}
