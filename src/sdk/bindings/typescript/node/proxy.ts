// Connects through the HTTP proxy that `HTTPS_PROXY` and the related variables name. We implement
// this ourselves, because Node.js has the option `proxyEnv` only from version 22.21 on, and this
// package has no dependencies.

import * as http from "node:http";
import * as https from "node:https";
import { BlockList, isIP, type Socket } from "node:net";
import * as querystring from "node:querystring";
import * as tls from "node:tls";

/** Loopback hosts bypass the proxy, which would connect to its own machine. */
const THIS_MACHINE = ["localhost", "127.0.0.1", "::1"];
/**
 * Frees the socket of a tunnel that the proxy never opens. The request itself has timed out long
 * before.
 */
const TUNNEL_TIMEOUT_MS = 60_000;

function variable(name: string): string {
  return process.env[name] ?? process.env[name.toLowerCase()] ?? "";
}

/** Whether an entry of `NO_PROXY` covers `host`. It is `*`, a domain, an address or a network. */
function covers(entry: string, host: string): boolean {
  const [name = "", prefix] = entry.trim().toLowerCase().replace(/^\./, "").split("/");
  if (prefix === undefined) return name === "*" || name === host || (name !== "" && host.endsWith(`.${name}`));

  if (!isIP(host) || isIP(host) !== isIP(name)) return false;
  const family = isIP(host) === 4 ? "ipv4" : "ipv6";
  const bits = family === "ipv4" ? 32 : 128;
  if (!/^\d+$/.test(prefix) || Number(prefix) > bits) return false;

  const network = new BlockList();
  network.addSubnet(name, Number(prefix), family);
  return network.check(host, family);
}

/** Returns the host of `url`, without the brackets around an IPv6 address. */
function hostOf(url: URL): string {
  return url.hostname.replace(/[[\]]/g, "");
}

function failure(message: string): Error {
  return Object.assign(new Error(message), { code: "ERR_PROXY_TUNNEL" });
}

/** The proxy that the environment names for `node`, if any. */
export function proxyFor(node: URL): URL | undefined {
  const proxy = variable(node.protocol === "https:" ? "HTTPS_PROXY" : "HTTP_PROXY") || variable("ALL_PROXY");
  const host = hostOf(node);
  const exempt = [...THIS_MACHINE, ...variable("NO_PROXY").split(",")];
  if (!proxy || exempt.some((entry) => covers(entry, host))) return undefined;

  const url = proxy.includes("://") ? proxy : `http://${proxy}`;
  if (!/^https?:/.test(url) || !URL.canParse(url)) throw failure("it must be a URL with the scheme http or https");
  return new URL(url);
}

function openTunnel(proxy: URL, target: string, proxyTrust: () => tls.SecureContext): Promise<Socket> {
  return new Promise((resolve, reject) => {
    const options = {
      method: "CONNECT",
      path: target,
      headers: { host: target },
      agent: false,
      timeout: TUNNEL_TIMEOUT_MS,
    };

    // Set the server name explicitly. Otherwise Node.js would check the proxy's certificate against
    // the header `host`, which names the node.
    const servername = isIP(hostOf(proxy)) ? "" : proxy.hostname;
    const secure = proxy.protocol === "https:" && { ...options, servername, secureContext: proxyTrust() };
    const request = secure ? https.request(proxy.origin, secure) : http.request(proxy.origin, options);
    if (proxy.username) {
      // Unlike `decodeURIComponent`, this accepts a `%` that begins no escape.
      const credentials = Buffer.from(querystring.unescape(`${proxy.username}:${proxy.password}`));
      request.setHeader("proxy-authorization", `Basic ${credentials.toString("base64")}`);
    }

    request.on("connect", ({ statusCode }, socket) => {
      if (statusCode === 200) return resolve(socket.setTimeout(0));
      socket.destroy();
      reject(failure(`${proxy.origin}: status ${statusCode}`));
    });
    request.on("timeout", () => request.destroy());
    request.on("error", (error) => reject(failure(`${proxy.origin}: ${error.message}`)));
    request.end();
  });
}

/**
 * Gives each connection of `agent` to `node` a tunnel of its own, so that the proxy cannot mix
 * their requests.
 */
export function connectThrough(agent: http.Agent, proxy: URL, node: URL, proxyTrust: () => tls.SecureContext): void {
  const createConnection = (options: tls.ConnectionOptions, done: (error: Error | null, socket?: Socket) => void) => {
    openTunnel(proxy, `${node.hostname}:${options.port}`, proxyTrust)
      .then((socket) => (node.protocol === "https:" ? tls.connect({ ...options, socket }) : socket))
      .then((socket) => done(null, socket), done);
  };
  Object.assign(agent, { createConnection });
}
