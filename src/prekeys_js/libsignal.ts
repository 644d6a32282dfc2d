import { Device, type DeviceOptions, type FetchOptions } from "./device.js";
import { decode, encode, unixSeconds, type Bytes } from "./encoding.js";
import { KYBER } from "./publisher.js";
import type * as wire from "./wire.js";

/** Names a private key in one of libsignal's stores. */
export interface SignalKey {
  /** A one-time prekey, a Kyber prekey or a signed prekey. Each kind has its own ids. */
  kind: "x25519" | "ml-kem-1024" | "signed";
  id: number;
  /** Whether it is a last-resort Kyber prekey, which your store must keep after a message has used it. */
  lastResort: boolean;
}

/** The next id of each kind. Last-resort and one-time Kyber prekeys share a counter. */
export type SignalIds = Record<SignalKey["kind"], number>;

type PublicKey = { key: Uint8Array; signature?: Uint8Array };

export type SignalOptions = DeviceOptions & {
  /** The public identity key, as `serialize()` returns it. */
  identityKey: Uint8Array;
  /** The registration id of libsignal, at most 16,383. */
  registrationId: number;
  /**
   * Generates a key pair, and stores it durably before it returns. It returns the public key from `serialize()`, and the
   * identity key's signature of these bytes, unless the kind is `x25519`.
   */
  makeKey(key: SignalKey): PublicKey | Promise<PublicKey>;
  /** Deletes a private key that no message can need any more. The key may be gone already, or never have been made. */
  deleteKey(key: SignalKey): unknown;
};

/** The arguments of libsignal's `PreKeyBundle.new`. libsignal checks the signatures when it starts the session. */
export interface SignalBundle {
  device: number;
  registrationId: number;
  identityKey: Bytes;
  preKey: { id: number; key: Bytes } | null;
  signedPreKey: { id: number; key: Bytes; signature: Bytes };
  /** A one-time Kyber prekey, or else the last-resort one. */
  kyberPreKey: { id: number; key: Bytes; signature: Bytes; lastResort: boolean };
}

const KINDS = ["x25519", KYBER];

/** A device whose keys libsignal generates. Creating the object sends no request. */
export class SignalDevice extends Device<SignalBundle, SignalIds, FetchOptions> {
  constructor(options: SignalOptions) {
    super(options, {
      identityKey: { kind: "curve25519", key: encode(options.identityKey) },
      registrationId: options.registrationId,
      kinds: KINDS,
      hasSignedPreKey: true,
      async make(name) {
        const { key, signature } = await options.makeKey(name as SignalKey);
        return { key: encode(key), signature: signature && encode(signature) };
      },
      delete: (name) => options.deleteKey(name as SignalKey),
    });
  }

  protected override kindsToFetch(): string[] {
    return KINDS;
  }

  protected override parse(bundle: wire.Bundle): SignalBundle | undefined {
    const signed = bundle.signed_prekey;
    if (bundle.identity_key.kind !== "curve25519" || !signed || signed.expires <= unixSeconds()) return undefined;
    const prekeyOf = (kind: string) => bundle.one_time_prekeys.find((entry) => entry.kind === kind)?.prekey;
    const curve = prekeyOf("x25519");
    const kyber = prekeyOf(KYBER);
    return {
      device: bundle.device,
      registrationId: bundle.registration_id,
      identityKey: decode(bundle.identity_key.key),
      preKey: curve ? { id: curve.id, key: decode(curve.key) } : null,
      signedPreKey: decodeSigned(signed),
      kyberPreKey: { ...decodeSigned(kyber ?? signed.kem), lastResort: !kyber },
    };
  }
}

function decodeSigned({ id, key, signature = "" }: wire.PreKey) {
  return { id, key: decode(key), signature: decode(signature) };
}
