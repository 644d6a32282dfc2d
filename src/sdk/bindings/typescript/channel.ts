// Calls between the application's thread and the worker. They go both ways, since the worker asks
// for tokens.

export type Packet =
  { id: number; method: string; values: unknown[] } | { id: number; outcome: "resolve" | "reject"; value: unknown };

export class Channel {
  readonly #waiting = new Map<number, Record<"resolve" | "reject", (value: unknown) => void>>();
  #lastId = 0;

  constructor(
    private readonly post: (packet: Packet) => void,
    private readonly handle: (method: string, values: unknown[]) => Promise<unknown>,
  ) {}

  get isWaiting(): boolean {
    return this.#waiting.size > 0;
  }

  call(method: string, values: unknown[]): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const id = ++this.#lastId;
      this.post({ id, method, values });
      this.#waiting.set(id, { resolve, reject });
    });
  }

  receive(packet: Packet): void {
    const { id } = packet;
    if ("method" in packet) {
      this.handle(packet.method, packet.values).then(
        (value) => this.post({ id, outcome: "resolve", value }),
        (value) => this.post({ id, outcome: "reject", value }),
      );
    } else {
      this.#waiting.get(id)?.[packet.outcome](packet.value);
      this.#waiting.delete(id);
    }
  }

  /** Rejects the pending calls, because the other side is gone. */
  abandon(reason: unknown): void {
    for (const { reject } of this.#waiting.values()) reject(reason);
    this.#waiting.clear();
  }
}
