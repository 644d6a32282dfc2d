// A restore must not bring back an access key that was rotated out. So every device remembers the hashes that it has
// seen, and any of them can put the current one back without knowing the key.

import type { AccessKey } from "./wire.js";

export function isNewest(seen: AccessKey[], stored?: AccessKey): stored is AccessKey {
  return stored != null && stored.version >= (seen.at(-1)?.version ?? 0);
}

/** Adds a key to those `seen`, newest last. A backup is unlikely to be older than 32 rotations. */
export function remember(seen: AccessKey[], { version, hash }: AccessKey): AccessKey[] {
  return [...seen.filter((key) => key.hash !== hash).slice(-32), { version, hash }];
}

/** A key that this device has never seen is left alone, because it may have been made after the restore. */
export function lostKey(seen: AccessKey[], stored?: AccessKey): AccessKey | undefined {
  return !stored || seen.slice(0, -1).some(({ hash }) => hash === stored.hash) ? seen.at(-1) : undefined;
}
