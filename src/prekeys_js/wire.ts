// The parts of the bodies in docs/reference/openapi.json that this package uses.

import type { Problem } from "./errors.js";

export interface IdentityKey {
  kind: string;
  key: string;
}

export interface PreKey {
  id: number;
  key: string;
  signature?: string;
}

export interface SignedPreKey extends Required<PreKey> {
  created: number;
  expires: number;
  kem: Required<PreKey>;
}

export interface Bundle {
  device: number;
  identity_key: IdentityKey;
  registration_id: number;
  signed_prekey?: SignedPreKey | null;
  one_time_prekeys: { kind: string; status: string; prekey?: PreKey | null }[];
}

/** A reply has `as_of` if a node has answered from its own replica, without a quorum. */
export interface MaybeStale {
  as_of?: number | null;
}

export interface Fetched extends MaybeStale {
  bundles: Bundle[];
}

export interface Device {
  device: number;
  identity_key: IdentityKey;
  authentication_key: string;
  registration: number;
  last_active: number;
  expires?: number | null;
}

export interface User extends MaybeStale {
  devices: Device[];
}

export interface Results {
  results: { user: string; fetched?: Fetched; found?: User; problem?: Problem }[];
}

export interface AccessKey {
  version: number;
  hash: string;
}

export interface Status {
  access_key?: AccessKey;
  epoch: number;
  registration: number;
  seq: number;
  pool: { count: number; low_watermark: number; highest_accepted?: number | null; signed_prekey?: number | null };
}
