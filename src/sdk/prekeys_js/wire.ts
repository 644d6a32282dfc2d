// The bodies of docs/reference/openapi.json. Keys and signatures are base64url; requests may also
// use base64.

export type Problem = { status: number; code: string; detail: string; pointer?: string; time?: number };
export type IdentityKey = { kind: string; key: string };
export type PreKey = { id: number; key: string; signature?: string };
export type NewPreKey = Omit<PreKey, "id"> & { id?: number };
export type PoolKeys = { kind: string; one_time_prekeys?: NewPreKey[]; last_resort?: NewPreKey; replace?: boolean };
export type Pool = { kind: string; count: number; low_watermark: number; last_resort?: number };
export type AccessKey = { time: number; hash: string };
/** A part of a publish that was left out, and the time of the later write that has decided it. */
export type Superseded = { pointer: string; time: number };
export type Published = { added: number; skipped: number; superseded: Superseded[]; pools: Pool[] };

export interface Keys {
  identity_key?: IdentityKey;
  replace_identity_key?: boolean;
  registration_id?: number;
  signed_prekey?: PreKey;
  pools?: PoolKeys[];
}

export interface Counts {
  identity_key: IdentityKey;
  registration_id?: number;
  signed_prekey?: number;
  signed_prekey_age_ms?: number;
  pools: Pool[];
  access_key?: AccessKey;
}

export interface Bundle {
  device: number;
  identity_key: IdentityKey;
  registration_id: number;
  signed_prekey?: PreKey & { kem?: PreKey | null };
  one_time_prekeys: { kind: string; status: string; prekey?: PreKey | null }[];
}

/**
 * `as_of` is set if no node had a quorum. Changes after that time, in Unix milliseconds, are
 * missing.
 */
export type Fetched = { bundles: Bundle[]; as_of?: number | null };
export type User = { devices: Device[]; as_of?: number | null };
/**
 * `registration` changes when the device is reinstalled, which invalidates your sessions with it.
 */
export type Device = {
  device: number;
  identity_key: IdentityKey;
  authentication_key?: string;
  registration: number;
  last_active: number;
};
export type Result = { user: string; fetched?: Fetched; found?: User; problem?: Problem };
