// An OpenID provider, which signs access tokens for Oncekey with RS256. It prints its issuer, and
// then answers each line of standard input with one line:
//
//   user N NAME    logs the user in on device N, with an authorization code and PKCE, and
//                  prints the access token
//   program SCOPE  prints an access token from client credentials
//   rotate         replaces the signing key, under the same id
//
// A user's token has the device, as text, in the claim https://keys.example/device.
// ONCEKEY_AUDIENCE is the audience.

import { createHash, generateKeyPairSync, randomBytes } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import Provider from "oidc-provider";

const resource = process.env.ONCEKEY_AUDIENCE;
const redirect_uri = "https://app.example/callback";
const programScopes = "oncekey:erase";
const secret = randomBytes(32).toString("hex");
console.info = console.error; // Standard output is for the answers.

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}`;

function key(use, alg) {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  return { ...privateKey.export({ format: "jwk" }), kid: use, use, alg };
}

function serveWithNewKeys() {
  const provider = new Provider(issuer, {
    jwks: { keys: [key("enc", "RSA-OAEP"), key("sig", "RS256")] },
    cookies: { keys: [secret] },
    ttl: { AccessToken: 3600, ClientCredentials: 3600, Grant: 3600, Interaction: 3600, Session: 3600 },
    clients: [
      { client_id: "app", token_endpoint_auth_method: "none", redirect_uris: [redirect_uri] },
      { client_id: "program", client_secret: secret, grant_types: ["client_credentials"], response_types: [] },
    ],
    findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId }) }),
    extraTokenClaims: ({ oidc }, token) => (token.accountId ? { "https://keys.example/device": oidc.body.device } : {}),
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      encryption: { enabled: true },
      resourceIndicators: {
        getResourceServerInfo: (_, __, { clientId }) => ({
          scope: clientId === "app" ? "chat" : programScopes,
          accessTokenFormat: "jwt",
        }),
      },
    },
  });
  const serve = provider.callback();
  server
    .removeAllListeners("request")
    .on("request", (request, response) =>
      request.url.startsWith("/interaction/") ? logIn(provider, request, response) : serve(request, response),
    );
}

// The page for logging in, which accepts any user name.
async function logIn(provider, request, response) {
  const {
    params: { login_hint: accountId },
  } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: "app" });
  grant.addResourceScope(resource, "chat");
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  await provider.interactionFinished(request, response, result);
}

async function accessToken(parameters, headers) {
  const body = new URLSearchParams({ resource, ...parameters });
  const reply = await (await fetch(`${issuer}/token`, { method: "POST", headers, body })).json();
  if (!reply.access_token) throw new Error(JSON.stringify(reply));
  return reply.access_token;
}

async function user(argument) {
  const [device, login_hint] = argument.split(/ (.*)/);
  const code_verifier = randomBytes(32).toString("base64url");
  const code_challenge = createHash("sha256").update(code_verifier).digest("base64url");
  const client = { client_id: "app", redirect_uri };
  const query = { response_type: "code", scope: "chat", code_challenge, code_challenge_method: "S256" };
  let url = new URL(`${issuer}/auth?${new URLSearchParams({ ...client, ...query, resource, login_hint })}`);
  const cookies = [];
  while (url.origin === issuer) {
    const response = await fetch(url, { redirect: "manual", headers: { cookie: cookies.join("; ") } });
    if (!response.headers.has("location")) throw new Error(await response.text());
    cookies.unshift(...response.headers.getSetCookie().map((cookie) => cookie.split(";")[0]));
    url = new URL(response.headers.get("location"), url);
  }
  const code = url.searchParams.get("code");
  return accessToken({ ...client, grant_type: "authorization_code", code, code_verifier, device });
}

function program(scope) {
  const authorization = `Basic ${btoa(`program:${secret}`)}`;
  return accessToken({ grant_type: "client_credentials", scope }, { authorization });
}

serveWithNewKeys();
console.log(issuer);
for await (const line of createInterface({ input: process.stdin })) {
  const [command, argument] = line.split(/ (.*)/);
  console.log(await { user, program, rotate: serveWithNewKeys }[command](argument));
}
process.exit();
