import type { ReadOptions } from "./client.js";
import { Device, type DeviceOptions } from "./device.js";
import { decode, encode, type Bytes } from "./encoding.js";
import type { Key } from "./publisher.js";
import type * as wire from "./wire.js";

/**
 * Names a KeyPackage. A last-resort one must be marked as such, and kept after a Welcome has used
 * it.
 */
export type MlsKey = { suite: number; id: number; lastResort: boolean };
/**
 * `keyPackage` is an encoded MLSMessage. Check that its credential names the user whom you have
 * asked for. If a backend has given the device a name, `device` is only a placeholder.
 */
export type MlsBundle = { device: number; deviceName?: string; keyPackage: Bytes; lastResort: boolean };

export type MlsOptions = DeviceOptions & {
  /**
   * The public key that signs all KeyPackages. `docs/reference/publishing.md` lists the kinds, such
   * as `ed25519`.
   */
  signatureKey: { kind: string; key: Uint8Array };
  /**
   * The numbers of up to eight cipher suites. A fetch asks for the first, unless it names a
   * `suite`.
   */
  suites: readonly [number, ...number[]];
  /**
   * Generates a KeyPackage with this lifetime in Unix seconds, and stores it durably. Returns it as
   * an MLSMessage.
   */
  makeKey(key: MlsKey & { notBefore: number; notAfter: number }): Uint8Array | Promise<Uint8Array>;
  /**
   * Deletes private keys that no Welcome can need any more. They may be gone already, or never have
   * been made.
   */
  deleteKey(key: MlsKey): unknown;
};

/** A device whose KeyPackages an MLS library generates. Creating the object sends no request. */
export class MlsDevice extends Device<MlsBundle, ReadOptions & { suite?: number }> {
  constructor(options: MlsOptions) {
    const kinds = [...new Set(options.suites)].map((suite) => `mls-${suite}`);
    const mlsKey = ({ kind, id, lastResort }: Key) => ({ suite: Number(kind.replace("mls-", "")), id, lastResort });
    super(options, {
      identity: { identity_key: { kind: options.signatureKey.kind, key: encode(options.signatureKey.key) } },
      kinds,
      reusable: kinds.map((kind) => ({ kind, lastResort: true })),
      oneTimeKeysExpire: true,
      async make(key) {
        // As in OpenMLS, the lifetime is twelve weeks, and allows for clocks that are an hour
        // behind.
        const now = Math.floor(Date.now() / 1000);
        const message = await options.makeKey({ ...mlsKey(key), notBefore: now - 3600, notAfter: now + 84 * 86_400 });
        return { id: key.id, key: encode(message) };
      },
      delete: (key) => options.deleteKey(mlsKey(key)),
    });
  }

  protected override kindsToFetch(options?: { suite?: number }): string[] {
    return options?.suite ? [`mls-${options.suite}`] : super.kindsToFetch().slice(0, 1);
  }

  protected override parse({ device, device_name, one_time_prekeys: [taken] }: wire.Bundle): MlsBundle | undefined {
    const keyPackage = taken?.prekey ?? taken?.last_resort;
    const name = device_name === undefined ? {} : { deviceName: device_name };
    return keyPackage && { device, ...name, keyPackage: decode(keyPackage.key), lastResort: !taken?.prekey };
  }
}
