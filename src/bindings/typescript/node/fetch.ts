// The `fetch` that the library calls in Node.js. The built-in one sends all requests over the same connections, which would
// show a node who has asked with an access key.

import * as http from "node:http";
import * as https from "node:https";
import { Readable } from "node:stream";

/** What `src/client/transport/http/fetch.rs` passes. There are no cookies, caches or redirects to turn off. */
interface Options {
  method: string;
  headers: Headers;
  body?: Uint8Array;
  signal: AbortSignal;
  /** Only requests with the same object share connections. */
  connections: { idle: number; timeoutMs: number };
}

const plain = { client: http, pools: new WeakMap<object, http.Agent>() };
const secure = { client: https, pools: new WeakMap<object, http.Agent>() };

export async function fetch(url: string, { method, headers, body, signal, connections }: Options) {
  const { client, pools } = url.startsWith("https:") ? secure : plain;
  // A resumed TLS session would link a connection to an earlier one.
  const settings = { keepAlive: true, maxFreeSockets: connections.idle, timeout: connections.timeoutMs, maxCachedSessions: 0 };
  const agent = pools.get(connections) ?? new client.Agent(settings);
  pools.set(connections, agent);
  // Node.js would send the body of a DELETE without its length.
  if (body) headers.set("content-length", `${body.length}`);
  const reply = await new Promise<http.IncomingMessage>((resolve, reject) => {
    const request = client.request(url, { method, headers: Object.fromEntries(headers), agent }, resolve);
    // As an option, the signal would also close the connection after a complete reply.
    signal.addEventListener("abort", () => request.destroy());
    request.on("error", reject).end(body);
  });
  const fields = Object.entries(reply.headers).map(([name, value]) => [name, `${value}`] as const);
  return { status: reply.statusCode, headers: new Map(fields), body: Readable.toWeb(reply) };
}
