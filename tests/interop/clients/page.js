// What a web client does at a node on another origin. A test calls `visit` in a browser, and gets
// what the page saw.

// libsignal has generated these keys.
const KEYS = {
  identity_key: { kind: "curve25519", key: "BbDJlGhxbYENuQUiVi9hT539Hg_HLLNxy5be8EOEtrB8" },
  signed_prekey: {
    id: 7,
    key: "BV3mFgh8MWoWnFfIuAbttw6OkxKCBQ7bMiALYDjLxTJR",
    signature: "cwHDWKEOnpSNIkq6s-nulM1rTiSJL2yGZn3XZqusJsbcfxfdncHsOgVrjyQy9sUoDwQosn8TcXe8QBSsf5A6gw",
  },
};

async function visit(node, token, peer) {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const call = (method, path, body, more) =>
    fetch(node + path, { method, headers: { ...headers, ...more }, body: body && JSON.stringify(body) });
  const device = "/v1/users/alice/devices/1";

  const registered = await call("POST", `${device}/keys`, { time: Date.now(), ...KEYS });

  const bundles = `/v1/users/${encodeURIComponent(peer)}/bundles`;
  const fetched = await call("POST", bundles, {}, { "idempotency-key": "first" });
  const repeated = await call("POST", bundles, {}, { "idempotency-key": "first" });
  const refused = await call("POST", bundles, {}, { authorization: "Bearer expired", "idempotency-key": "x" });

  const events = await call("GET", "/v1/events?user=alice&device=1");
  const stream = events.body.pipeThrough(new TextDecoderStream()).getReader();
  const first = await stream.read();
  const removed = await call("DELETE", `${device}?time=${Date.now()}`);
  while (!(await stream.read()).done);

  return {
    statuses: [registered, fetched, repeated, refused, events, removed].map(({ status }) => status),
    epoch: fetched.headers.get("oncekey-epoch"),
    repeated: (await repeated.json()).repeated,
    problem: (await refused.json()).code,
    challenge: refused.headers.has("www-authenticate"),
    streamed: first.value.length > 0,
  };
}
