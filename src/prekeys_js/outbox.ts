// Sends the saved writes of a device, and updates its state after each reply.

import { readOne } from "./directory.js";
import { encodeUser } from "./encoding.js";
import { DeviceGoneError, RefusedError, StateError, isRefusal } from "./errors.js";
import type { Nodes, Request } from "./nodes.js";
import { signer } from "./signing.js";
import { abandonWrites, acknowledge, continueAbove, retire, type State } from "./state.js";
import type { Storage } from "./storage.js";

/** A device, and how it reaches its cluster and its storage. */
export interface DeviceContext {
  nodes: Nodes;
  storage: Storage;
  /** The name of its state in the storage, and of its lock. */
  name: string;
  user: string;
  device: number;
}

/** Use it only while holding the lock of the device. */
export class Outbox {
  constructor(
    readonly context: DeviceContext,
    readonly state: State,
    readonly signal?: AbortSignal,
  ) {}

  async save(): Promise<void> {
    await this.context.storage.set(this.context.name, JSON.stringify(this.state));
  }

  /**
   * Sends the writes that are saved. If the cluster refuses the content of one, that one and all later ones are given
   * up. After any other error they stay, because an earlier attempt may have taken effect.
   */
  async flush(): Promise<void> {
    const { state } = this;
    while (state.writes.length > 0) {
      const write = state.writes[0]!;
      try {
        const reply = await this.call<{ registration?: number }>(write.method, write.path, write.body);
        if (state.registration === undefined) {
          // A registration ends the one before it, with all its keys.
          retire(state, state.published.splice(0));
          state.registration = reply.registration;
        }
        acknowledge(state, write);
      } catch (error) {
        // Another registration, or an import, has come first.
        if (error instanceof DeviceGoneError && error.reason === "replaced" && state.registration === undefined) {
          abandonWrites(state);
          await this.save();
          throw new StateError("already_registered");
        }
        if (!(error instanceof RefusedError) || [401, 403].includes(error.problem.status)) throw error;
        // The cluster remembers the `seq` of a removed device, so that a late registration does not bring it back.
        if (error.code === "stale_seq" && state.registration === undefined) {
          state.seq = Math.max(state.seq, error.problem.seq ?? 0);
          throw new DeviceGoneError("removed");
        }
        this.#giveUp(error);
        await this.save();
        throw error;
      }
      await this.save();
    }
  }

  #giveUp({ code, problem: { kind, highest } }: RefusedError): void {
    abandonWrites(this.state);
    if (kind !== undefined && highest !== undefined) continueAbove(this.state, kind, highest);
    // After `stale_seq`, somebody else has written. After `prekey_id_used`, a new private key may have overwritten
    // one with the same id. Either way, the cluster may have keys that this device cannot use.
    if (code === "stale_seq" || code === "prekey_id_used") this.state.renewed = {};
  }

  /** Sends a request about this device. `path` is what follows the path of the device. */
  async call<T>(method: Request["method"], path: string, body?: string): Promise<T> {
    const { nodes, user, device } = this.context;
    const request = { method, path: `/v1/users/${encodeUser(user)}/devices/${device}${path}`, body };
    const signer = signerOf(this.context, this.state);
    const isEmpty = method === "DELETE" || path === "/access-key";
    const field = isEmpty ? undefined : method === "GET" || path === "" ? "pool" : "count";
    try {
      return (await nodes.call<T>({ ...request, signer, signal: this.signal }, field)).body;
    } catch (error) {
      if (isRefusal(error, "unknown_device", "unknown_user")) throw this.gone("removed", error.epoch);
      if (isRefusal(error, "user_erased")) throw new DeviceGoneError("erased");
      if (isRefusal(error, "registration_changed")) throw this.gone("replaced", error.epoch);
      if (isRefusal(error, "request_signature_invalid") && (await this.#hasOtherKey())) {
        throw this.gone("replaced", error.epoch);
      }
      throw error;
    }
  }

  /** Reports to the operator that the cluster was rolled back. A failure must not stop the repair, and other devices report, too. */
  async reportRollback(): Promise<void> {
    const body = JSON.stringify({ cluster_rollback: 1 });
    const signer = signerOf(this.context, this.state);
    const request: Request = { method: "POST", path: "/v1/reports", body, signer, signal: this.signal };
    await this.context.nodes.call(request, undefined).catch(() => {});
  }

  gone(reason: "removed" | "replaced", epoch = this.state.epoch): DeviceGoneError {
    return new DeviceGoneError(epoch === this.state.epoch ? reason : "restored");
  }

  /** A signature also fails if a proxy changes the request, and then the device is not gone. */
  async #hasOtherKey(): Promise<boolean> {
    const { nodes, user, device } = this.context;
    const { devices } = (await readOne(nodes, user, this.signal)).body;
    const ownKey = this.state.authenticationKey?.public;
    return devices.some((entry) => entry.device === device && entry.authentication_key !== ownKey);
  }
}

export function signerOf({ user, device }: DeviceContext, { authenticationKey }: State): Request["signer"] {
  return authenticationKey && signer(user, device, authenticationKey);
}
