// Serves the page, and is the mailbox of all devices: `node server.mjs [PORT]`.
//
// It sees only envelopes, which hide their message and their sender. A real mailbox also keeps them
// on disk, and lets only their device read and delete them.

import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { dirname, extname, join } from "node:path";
import { buffer } from "node:stream/consumers";
import { fileURLToPath } from "node:url";

const NODES = process.env.ONCEKEY_ENDPOINTS?.split(",") ?? [1, 2, 3].map((node) => `http://127.0.0.1:870${node}`);
const PACKAGE = dirname(fileURLToPath(import.meta.resolve("@oncekey/messenger")));
const TYPES = { ".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".wasm": "application/wasm" };

let envelopes = [];

async function respond(request, response) {
  const [, first, ...rest] = new URL(request.url, "http://localhost").pathname.split("/");
  const [to, id] = rest;
  switch (`${request.method} ${first}`) {
    case "POST mailbox": {
      const bytes = [...(await buffer(request))];
      envelopes.push({ to, id: randomUUID(), bytes });
      return;
    }
    case "GET mailbox":
      return JSON.stringify(envelopes.filter((envelope) => envelope.to === to));
    case "DELETE mailbox":
      envelopes = envelopes.filter((envelope) => envelope.id !== id);
      return;
    case "GET nodes":
      return JSON.stringify(NODES);
    default: {
      const file = first === "messenger" ? join(PACKAGE, ...rest) : join(import.meta.dirname, first || "index.html");
      response.setHeader("content-type", TYPES[extname(file)] ?? "text/plain");
      return readFile(file);
    }
  }
}

const server = createServer((request, response) => {
  respond(request, response).then(
    (body) => response.end(body),
    () => response.writeHead(404).end(),
  );
});
server.listen(process.argv[2] ?? 5173, "127.0.0.1", () => {
  console.log(
    `With \`oncekey dev --open\` running, open this in two windows: http://localhost:${server.address().port}`,
  );
});
