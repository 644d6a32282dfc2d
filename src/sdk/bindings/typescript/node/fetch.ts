// The `fetch` that the library calls in Node.js. The built-in one sends all requests over the same
// connections, which would let a node link anonymous requests to identified ones.

import { X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import * as http from "node:http";
import * as https from "node:https";
import { Readable } from "node:stream";
import * as tls from "node:tls";

import type { Failure } from "../error.js";
import { connectThrough, proxyFor } from "./proxy.js";

/** What `src/http/fetch.rs` passes. There are no cookies, caches or redirects to turn off. */
interface Options {
  method: string;
  headers: Headers;
  body?: Uint8Array;
  signal: AbortSignal;
  /** Only requests with the same object share connections. */
  connections: { idle: number; timeoutMs: number };
}

/**
 * The usual locations of a system's CA certificates. Node.js reads the system's store by itself
 * only from version 22.15 on.
 */
const STORES = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/** Each `connections` object has its own agent for each node, keyed by the node's origin. */
const pools = new WeakMap<object, Map<string, http.Agent>>();
let systemTrust: tls.SecureContext | undefined;
/**
 * The option `caCertificate`. It replaces the system's authorities for nodes, but not for a proxy.
 */
let configuredTrust: tls.SecureContext | undefined;

function readIfPresent(file: string | undefined): string[] {
  try {
    return file ? [readFileSync(file, "utf8")] : [];
  } catch {
    return [];
  }
}

function systemAuthorities(): string[] {
  // `SSL_CERT_FILE` replaces all other stores. If the file is missing, perhaps because of a typo,
  // we do not fall back to authorities that the user has not chosen.
  if (process.env.SSL_CERT_FILE) return readIfPresent(process.env.SSL_CERT_FILE);

  const { getCACertificates } = tls as { getCACertificates?: (store: string) => string[] };
  const store = getCACertificates?.("system") ?? STORES.flatMap(readIfPresent);
  return [...tls.rootCertificates, ...store];
}

function systemContext(): tls.SecureContext {
  systemTrust ??= tls.createSecureContext({
    ca: [...systemAuthorities(), ...readIfPresent(process.env.NODE_EXTRA_CA_CERTS)],
  });
  return systemTrust;
}

function newAgent(node: URL, { idle, timeoutMs }: Options["connections"]): http.Agent {
  // Cache no TLS sessions, because resuming one would let the node link a connection to an earlier
  // one.
  const settings = { keepAlive: true, maxFreeSockets: idle, timeout: timeoutMs, maxCachedSessions: 0 };
  const agent =
    node.protocol === "https:"
      ? new https.Agent({ ...settings, secureContext: configuredTrust ?? systemContext() })
      : new http.Agent(settings);

  const proxy = proxyFor(node);
  if (proxy) connectThrough(agent, proxy, node, systemContext);
  return agent;
}

/**
 * Trusts only the authorities in `pem` for nodes. Other messengers have their own workers, and are
 * not affected.
 */
export function trustOnly(pem: string): void {
  try {
    // Validate the PEM first. Given an empty string, Node.js would trust its default authorities.
    new X509Certificate(pem);
  } catch {
    throw { type: "InvalidArgument", detail: "the CA certificate is invalid: it must be in PEM" } satisfies Failure;
  }
  configuredTrust = tls.createSecureContext({ ca: pem });
}

export async function fetch(url: string, { method, headers, body, signal, connections }: Options) {
  const node = new URL(url);
  const client = node.protocol === "https:" ? https : http;
  const agents = pools.get(connections) ?? new Map<string, http.Agent>();
  const agent = agents.get(node.origin) ?? newAgent(node, connections);
  agents.set(node.origin, agent);
  pools.set(connections, agents);

  // Node.js would send the body of a DELETE without its length.
  if (body) headers.set("content-length", `${body.length}`);
  const reply = await new Promise<http.IncomingMessage>((resolve, reject) => {
    const request = client.request(url, { method, headers: Object.fromEntries(headers), agent }, resolve);
    // We handle the signal ourselves. If it were passed as an option, aborting after a complete
    // reply would also close the connection.
    signal.addEventListener("abort", () => request.destroy());
    request.on("error", reject).end(body);
  });

  const fields = Object.entries(reply.headers).map(([name, value]) => [name, `${value}`] as const);
  return { status: reply.statusCode, headers: new Map(fields), body: Readable.toWeb(reply) };
}
