// Requests about other users. They need only a token or an access key, and touch no state.

import { decode, encodeUser, type Bytes } from "./encoding.js";
import { RefusedError, UnavailableError, isRefusal } from "./errors.js";
import { isTemporary, type Nodes, type Reply, type Request } from "./nodes.js";
import type * as wire from "./wire.js";

/** A device of a user, as the cluster reports it. Nothing in it is signed. */
export interface DeviceInfo {
  device: number;
  /** The identity key of libsignal, or the signature key of MLS. */
  identityKey: Bytes;
  /** Changes when the device is reinstalled, which invalidates your sessions with it. */
  registration: number;
  /** When the device last uploaded a key. */
  lastActive: Date;
  /** The time from which fetches leave the device out, if the cluster expires inactive devices. */
  expires?: Date;
}

export interface UserDevices {
  /** Empty if the user is unknown. */
  devices: DeviceInfo[];
  /** Set if no node had a quorum. Changes after this time are missing. */
  asOf?: Date;
}

/** The outcome for each user of a request for many. */
export type Outcomes<T> = Map<string, T | RefusedError | UnavailableError>;

export interface Fetch {
  kinds: string[];
  idempotencyKey: string;
  devices?: number[];
  anonymous?: Request["anonymous"];
  signal?: AbortSignal;
}

const USERS_PER_REQUEST = 64;

export async function fetchOne(nodes: Nodes, user: string, fetch: Fetch): Promise<wire.Fetched> {
  const { kinds, devices, idempotencyKey, anonymous, signal } = fetch;
  const path = `/v1/users/${encodeUser(user)}/bundles`;
  const body = JSON.stringify({ kinds, devices });
  const request: Request = { method: "POST", path, body, idempotencyKey, anonymous, signal };
  return (await nodes.call<wire.Fetched>(request, "bundles")).body;
}

export function fetchMany(nodes: Nodes, users: readonly string[], fetch: Fetch): Promise<Outcomes<wire.Fetched>> {
  const { kinds, idempotencyKey, signal } = fetch;
  const request = (batch: string[]): Request => {
    const body = JSON.stringify({ kinds, users: batch.map((user) => ({ user })) });
    return { method: "POST", path: "/v1/bundles", body, idempotencyKey, signal };
  };
  return askForMany(nodes, users, request, "fetched");
}

/** A user whom the cluster does not know has no devices. */
export async function readOne(
  nodes: Nodes,
  user: string,
  signal?: AbortSignal,
  anonymous?: Request["anonymous"],
): Promise<Reply<wire.User>> {
  try {
    return await nodes.call({ method: "GET", path: `/v1/users/${encodeUser(user)}`, anonymous, signal }, "devices");
  } catch (error) {
    if (isRefusal(error, "unknown_user")) return { body: { devices: [] }, epoch: error.epoch };
    throw error;
  }
}

export async function readMany(nodes: Nodes, users: readonly string[], signal?: AbortSignal) {
  const request = (batch: string[]): Request => ({
    method: "POST",
    path: "/v1/users",
    body: JSON.stringify({ users: batch }),
    signal,
  });
  const all = new Map<string, UserDevices>();
  for (const [user, outcome] of await askForMany<"found", wire.User>(nodes, users, request, "found")) {
    if (outcome instanceof Error && !isRefusal(outcome, "unknown_user")) throw outcome;
    all.set(user, userDevices(outcome instanceof Error ? { devices: [] } : outcome));
  }
  return all;
}

/** Requests the users in batches, and retries separately for each user whose result is stale or a temporary error. */
async function askForMany<Field extends "fetched" | "found", T extends wire.Results["results"][0][Field] & {}>(
  nodes: Nodes,
  users: readonly string[],
  request: (batch: string[]) => Request,
  field: Field,
): Promise<Outcomes<T>> {
  const outcomes: Outcomes<T> = new Map();
  const rest = [...new Set(users)];
  while (rest.length > 0) {
    const batch = rest.splice(0, USERS_PER_REQUEST);
    const reply = await nodes.call<wire.Results>(request(batch), "results").catch(asOutcome);
    const settle = async (user: string) => {
      const askAlone = () => nodes.callForOne<T>(request([user]), user, field).catch(asOutcome);
      if (reply instanceof Error) return batch.length > 1 && mayBeCausedByName(reply) ? askAlone() : reply;
      const { problem, [field]: value } = reply.body.results.find((result) => result.user === user) ?? {};
      if (value && value.as_of == null) return value as T;
      if (problem && !isTemporary(problem) && problem.code !== "reply_too_large") return new RefusedError(problem);
      return askAlone();
    };
    const settled = await Promise.all(batch.map(settle));
    for (const [index, user] of batch.entries()) outcomes.set(user, settled[index]!);
  }
  return outcomes;
}

/** A node refuses the whole batch if one name is invalid, or if escaping makes the names too long for one request. */
function mayBeCausedByName(error: Error): boolean {
  return isRefusal(error, "malformed_json", "invalid_body", "body_too_large");
}

/** One user's failure must not lose the keys that were taken for the others. */
function asOutcome(error: unknown): RefusedError | UnavailableError {
  if (error instanceof RefusedError || error instanceof UnavailableError) return error;
  throw error;
}

export function userDevices({ devices, as_of }: wire.User): UserDevices {
  return { devices: devices.map(deviceInfo), asOf: as_of == null ? undefined : new Date(as_of) };
}

function deviceInfo({ device, identity_key, registration, last_active, expires }: wire.Device): DeviceInfo {
  return {
    device,
    identityKey: decode(identity_key.key),
    registration,
    lastActive: new Date(last_active * 1000),
    expires: expires == null ? undefined : new Date(expires * 1000),
  };
}
