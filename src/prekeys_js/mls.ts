import { Device, type DeviceOptions, type FetchOptions } from "./device.js";
import { decode, encode, type Bytes } from "./encoding.js";
import type { KeyName } from "./publisher.js";
import type * as wire from "./wire.js";

/** The algorithm of a signature key. `docs/reference/publishing.md` lists the cipher suites of each. */
export type SignatureKind = "ed25519" | "p256" | "p384" | "p521" | "ed448" | "ml-dsa-44" | "ml-dsa-65" | "ml-dsa-87";

/** Names a KeyPackage of this device. */
export interface MlsKey {
  /** The number of its cipher suite. Each has its own ids. */
  suite: number;
  id: number;
  /** Whether it must be marked as a last resort, and kept after a Welcome has used it. */
  lastResort: boolean;
}

/** The next id of each cipher suite, such as `{ 'mls-1': 51 }`. */
export type MlsIds = Record<`mls-${number}`, number>;

export type MlsOptions = DeviceOptions & {
  /** The public key that signs all KeyPackages of the device, exactly as they contain it. */
  signatureKey: { kind: SignatureKind; key: Uint8Array };
  /** The numbers of the cipher suites for which the device publishes KeyPackages, at most eight. */
  suites: readonly [number, ...number[]];
  /**
   * Generates a KeyPackage with this lifetime, in Unix seconds, and stores its private keys durably before it returns.
   * It returns the KeyPackage as an encoded MLSMessage.
   */
  makeKey(key: MlsKey & { notBefore: number; notAfter: number }): Uint8Array | Promise<Uint8Array>;
  /** Deletes private keys that no Welcome can need any more. They may be gone already, or never have been made. */
  deleteKey(key: MlsKey): unknown;
};

export interface MlsFetchOptions extends FetchOptions {
  /** The cipher suite of the group. The default is the first of the device's own `suites`. */
  suite?: number;
}

export interface MlsBundle {
  device: number;
  /** An encoded MLSMessage. Check that its credential names the user whom you have asked for. */
  keyPackage: Bytes;
  /** Whether others may get the same KeyPackage. */
  lastResort: boolean;
}

const PREFIX = "mls-";

/** A device whose KeyPackages an MLS library generates. Creating the object sends no request. */
export class MlsDevice extends Device<MlsBundle, MlsIds, MlsFetchOptions> {
  readonly #suite: number;

  constructor(options: MlsOptions) {
    if (!options.suites?.length) throw new TypeError("`suites` must have at least one cipher suite");
    const mlsKey = ({ kind, id, lastResort }: KeyName) => ({
      suite: Number(kind.slice(PREFIX.length)),
      id,
      lastResort,
    });
    super(options, {
      identityKey: { kind: options.signatureKey.kind, key: encode(options.signatureKey.key) },
      kinds: [...new Set(options.suites)].map((suite) => PREFIX + suite),
      hasSignedPreKey: false,
      make: async (name, lifetime) => ({ key: encode(await options.makeKey({ ...mlsKey(name), ...lifetime })) }),
      delete: (name) => options.deleteKey(mlsKey(name)),
    });
    this.#suite = options.suites[0];
  }

  protected override kindsToFetch(options?: MlsFetchOptions): string[] {
    return [PREFIX + (options?.suite ?? this.#suite)];
  }

  protected override parse({ device, one_time_prekeys: [taken] }: wire.Bundle): MlsBundle | undefined {
    if (!taken?.prekey) return undefined;
    return { device, keyPackage: decode(taken.prekey.key), lastResort: taken.status !== "issued" };
  }
}
