// The bodies of docs/reference/openapi.json. Keys and signatures are base64url; requests may also
// use base64.

export type Problem = {
  status: number;
  code: string;
  detail: string;
  pointer?: string;
  time?: number;
  last_write?: number;
};
export type IdentityKey = { kind: string; key: string };
export type PreKey = { id: number; key: string; signature?: string };
export type NewPreKey = Omit<PreKey, "id"> & { id?: number };
export type AccessKey = { time: number; hash: string };
/**
 * A part of a publish that was left out, and the time of the later write that has decided it. Only
 * a cluster with the cluster version 1 leaves parts out.
 */
export type Superseded = { pointer: string; time: number };
export type Published = { added: number; skipped: number; superseded: Superseded[]; pools: Pool[] };

export interface PoolKeys {
  kind: string;
  one_time_prekeys?: NewPreKey[];
  last_resort?: NewPreKey;
  replace?: boolean;
  /** Hands out the last quarter slowly. Set it only for an app that refills at `low_watermark`. */
  rationed?: boolean;
}

export interface Pool {
  kind: string;
  count: number;
  low_watermark: number;
  last_resort_id?: number;
  /** Inclusive ranges. Only a count that lists `ids` has them. */
  ids?: [number, number][];
  /** Only a count that lists `reusable_keys` has it. */
  last_resort?: PreKey;
}

export interface Keys {
  /** The epoch in which the keys were made. It spares them from being skipped after a restore. */
  epoch?: number;
  identity_key?: IdentityKey;
  replace_identity_key?: boolean;
  registration_id?: number;
  signed_prekey?: PreKey;
  pools?: PoolKeys[];
}

export interface Counts {
  identity_key: IdentityKey;
  registration_id?: number;
  signed_prekey_id?: number;
  /** Only a count that lists `reusable_keys` has it. */
  signed_prekey?: PreKey;
  signed_prekey_age_ms?: number;
  pools: Pool[];
  access_key?: AccessKey;
  /** As in {@link Fetched}. */
  as_of?: number | null;
}

/** The number of a device, or its name. Only opaque keys and KeyPackages allow a name. */
export type DeviceId = number | string;

export interface Bundle {
  /** Only a placeholder if the device has a name. */
  device: number;
  device_name?: string;
  identity_key: IdentityKey;
  installation: number;
  registration_id?: number;
  signed_prekey?: PreKey;
  /** A sender uses `prekey ?? last_resort`. Only a backend gets the `count` of keys that are left. */
  one_time_prekeys: { kind: string; status: string; prekey?: PreKey; last_resort?: PreKey; count?: number }[];
}

/**
 * `as_of` is set if the call has allowed a stale reply, and no node had a quorum. Changes after that
 * time, in Unix milliseconds, are missing.
 */
export type Fetched = { bundles: Bundle[]; unknown_devices?: DeviceId[]; as_of?: number | null };
export type User = { devices: Device[]; as_of?: number | null };
/**
 * `installation` changes when the device is reinstalled, which invalidates your sessions with it.
 */
export type Device = {
  device: number;
  device_name?: string;
  identity_key: IdentityKey;
  authentication_key?: string;
  installation: number;
  last_active: number;
};
export type Result = { user: string; fetched?: Fetched; found?: User; problem?: Problem };
