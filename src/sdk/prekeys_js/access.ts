// Repairs a user's access key after the cluster was restored from a backup.
//
// A restore must not bring back an access key that was rotated out. So every device remembers the
// key hashes that it has seen, and any device can upload the current hash again without knowing the
// key itself.

import type { AccessKey } from "./wire.js";

/**
 * Whether the cluster's `stored` key is at least as new as the newest key that this device has
 * `seen`.
 */
export function isNewest(seen: AccessKey[], stored?: AccessKey): stored is AccessKey {
  return stored != null && stored.version >= (seen.at(-1)?.version ?? 0);
}

/**
 * Adds a key to those `seen`, newest last. It keeps only 32 earlier keys, because a backup is
 * unlikely to have an older one.
 */
export function remember(seen: AccessKey[], { version, hash }: AccessKey): AccessKey[] {
  return [...seen.filter((key) => key.hash !== hash).slice(-32), { version, hash }];
}

/**
 * Returns the key to upload again, if the cluster has no key or one that was rotated out. A key
 * that this device has never seen is left alone, because it may have been made after the restore.
 */
export function lostKey(seen: AccessKey[], stored?: AccessKey): AccessKey | undefined {
  return !stored || seen.slice(0, -1).some(({ hash }) => hash === stored.hash) ? seen.at(-1) : undefined;
}
