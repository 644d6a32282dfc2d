// Node.js trusts the configured or the system's authorities, uses a proxy, and an error says why a
// node cannot be reached.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { connect } from "node:net";
import { pipeline } from "node:stream";

import { open } from "./scenes.mjs";

const { NODE, CA, TOKEN_ann } = process.env;

async function sync(node, options) {
  const chat = await open({ folder: ".", prefix: "", nodes: [node] }, "ann/1", { tokens: () => TOKEN_ann, ...options });
  return chat.sync().finally(() => chat.close());
}

// Some failures are retried until the deadline. The others keep the default, because a busy machine
// is slow at TLS.
const BRIEFLY = { deadline: 3000 };

function failsWith(networkError, node, options) {
  return assert.rejects(sync(node, options), { type: "Unavailable", networkError });
}

await failsWith("UnknownAuthority", NODE);
const portal = createServer((_, response) => response.writeHead(302, { location: "/login" }).end());
await once(portal.listen(0, "127.0.0.1"), "listening");
const address = `127.0.0.1:${portal.address().port}`;
await failsWith("CaptivePortal", address);
await once(portal.close(), "close");
// Another test may get the portal's port, but the system never hands out port 1.
await failsWith("ConnectionRefused", "127.0.0.1:1", BRIEFLY);
await assert.rejects(sync(NODE, { caCertificate: "" }), { type: "InvalidArgument" });
await sync(NODE, { caCertificate: CA });

writeFileSync("system.pem", CA);
process.env.SSL_CERT_FILE = "system.pem";
await sync(NODE);

// Only the proxy can resolve this name, so the node's certificate has come through its tunnel.
const proxy = createServer().on("connect", (_, client) => {
  const { port, hostname } = new URL(NODE);
  client.write("HTTP/1.1 200 OK\r\n\r\n");
  pipeline(client, connect(port, hostname), client, () => client.destroy());
});
await once(proxy.listen(0, "127.0.0.1"), "listening");
process.env.HTTPS_PROXY = `http://127.0.0.1:${proxy.address().port}`;
await failsWith("WrongHostName", "https://node.invalid:443");
proxy.close();
await failsWith("Proxy", "https://node.invalid:443", BRIEFLY);
console.log("checked");
