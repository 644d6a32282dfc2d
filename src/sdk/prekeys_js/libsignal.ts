import type { ReadOptions } from "./client.js";
import { Device, type DeviceOptions } from "./device.js";
import { decode, encode, type Bytes } from "./encoding.js";
import type * as wire from "./wire.js";

/**
 * Names a private key in one of libsignal's stores. Keep a last-resort key after a message has used
 * it.
 */
export type SignalKey = { kind: "x25519" | "ml-kem-1024" | "signed"; id: number; lastResort: boolean };
type PublicKey = { key: Uint8Array; signature?: Uint8Array };

export type SignalOptions = DeviceOptions & {
  /** The public identity key, as `serialize()` returns it. */
  identityKey: Uint8Array;
  registrationId: number;
  /** Set it to `false` if your libsignal has only X3DH. */
  kyber?: boolean;
  /**
   * Generates a key pair and stores it durably. Returns the serialized public key, signed unless it
   * is `x25519`.
   */
  makeKey(key: SignalKey): PublicKey | Promise<PublicKey>;
  /**
   * Deletes a private key that no message can need any more. The key may be gone already, or never
   * have been made.
   */
  deleteKey(key: SignalKey): unknown;
};

/**
 * The arguments of libsignal's `PreKeyBundle.new`. libsignal checks the signatures when it starts
 * the session.
 */
export interface SignalBundle {
  device: number;
  registrationId: number;
  identityKey: Bytes;
  preKey: { id: number; key: Bytes } | null;
  signedPreKey: { id: number; key: Bytes; signature: Bytes };
  /** A one-time Kyber prekey, or else the last-resort one. A device that uses X3DH has neither. */
  kyberPreKey: { id: number; key: Bytes; signature: Bytes; lastResort: boolean } | null;
}

const KYBER = "ml-kem-1024";

/** A device whose keys libsignal generates. Creating the object sends no request. */
export class SignalDevice extends Device<SignalBundle, ReadOptions> {
  constructor(options: SignalOptions) {
    const identity_key = { kind: "curve25519", key: encode(options.identityKey) };
    const signed = { kind: "signed", lastResort: false };
    super(options, {
      identity: { identity_key, registration_id: options.registrationId },
      kinds: options.kyber === false ? ["x25519"] : ["x25519", KYBER],
      reusable: options.kyber === false ? [signed] : [signed, { kind: KYBER, lastResort: true }],
      oneTimeKeysExpire: false,
      async make(name: SignalKey) {
        const { key, signature } = await options.makeKey(name);
        return { id: name.id, key: encode(key), signature: signature && encode(signature) };
      },
      delete: (name: SignalKey) => options.deleteKey(name),
    });
  }

  protected override parse(bundle: wire.Bundle): SignalBundle | undefined {
    const { signed_prekey: signed, registration_id: registrationId } = bundle;
    if (bundle.identity_key.kind !== "curve25519" || !signed || registrationId === undefined) return undefined;

    const takenOf = (kind: string) => bundle.one_time_prekeys.find((entry) => entry.kind === kind);
    const curve = takenOf("x25519")?.prekey;
    const takenKyber = takenOf(KYBER);
    const kyber = takenKyber?.prekey ?? takenKyber?.last_resort;
    return {
      device: bundle.device,
      registrationId,
      identityKey: decode(bundle.identity_key.key),
      preKey: curve ? { id: curve.id, key: decode(curve.key) } : null,
      signedPreKey: decodeSigned(signed),
      kyberPreKey: kyber ? { ...decodeSigned(kyber), lastResort: !takenKyber?.prekey } : null,
    };
  }
}

function decodeSigned({ id, key, signature = "" }: wire.PreKey) {
  return { id, key: decode(key), signature: decode(signature) };
}
