// Repairs a user's access key after the cluster was restored from a backup.
//
// A restore must not bring back an access key that was rotated out. So every device remembers the
// hash of the latest key that it has seen, and can upload it again without knowing the key itself.
//
// Such an upload has a new time. If its device has missed a rotation, an old key then looks like
// the latest one. Only the device that has made the rotation knows better, and corrects that.

import type { AccessKey } from "./wire.js";

/** What a device knows of its user's access keys. */
export type AccessKeys = {
  latest?: AccessKey;
  /** The hashes of the keys that this device has made or rotated out, oldest first. */
  rotations: string[];
};

/** Returns the hash to upload again, if the cluster has no key or one that was rotated out. */
export function lostHash({ latest, rotations }: AccessKeys, stored?: AccessKey): string | undefined {
  if (stored && stored.hash === latest?.hash) return undefined;
  if (!stored || stored.time < (latest?.time ?? 0)) return latest?.hash;
  return rotations.slice(0, -1).includes(stored.hash) ? rotations.at(-1) : undefined;
}

/**
 * Records that this device has rotated out the keys `replaced`, and made the one with this `hash`.
 * It keeps only 32 hashes, because a backup or another device is unlikely to have an older key.
 */
export function addRotation(known: AccessKeys, replaced: (AccessKey | undefined)[], hash: string): void {
  const hashes = new Set([...known.rotations, ...replaced.flatMap((key) => key?.hash ?? []), hash]);
  known.rotations = [...hashes].slice(-32);
}
