// A chat in which each window is one device. `cargo xtask chat` starts it.

import { Messenger } from "@oncekey/messenger";
import { $, onSubmit, showLines, showProblem, showScreen, watchNodes } from "./view.js";

const POLL_MS = 300;
const RETRY_MS = 2000;

const nodes = await (await fetch("/nodes")).json();
/** The history is the application's. This one is not encrypted. */
let lines;
let chat, me, undecided, syncAt = 0;

onSubmit("login", async ({ user, device, passphrase }) => {
  me = user.normalize();
  chat = await Messenger.open(`chat/${me}/${device}`, `${me}/${device}`, { passphrase }, { nodes });
  document.title = $("me").textContent = `${me} · device ${device}`;
  lines = JSON.parse(localStorage.getItem(chat.address)) ?? {};
  draw();
  for (;;) {
    if (Date.now() >= syncAt) await sync();
    await exchange().catch(showProblem);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
});

onSubmit("write", async ({ text }) => {
  // It is stored before it is sent, so that a window that closes now sends it at its next start.
  store({ kind: "mine", peer: $("peer").value, from: chat.address, text, isUnsent: true });
  $("codes").open = false;
});

onSubmit("add-contact", async ({ code }) => {
  const peer = await chat.addContact(code.trim());
  store({ peer, text: `You have added ${peer} by contact code.` });
});

onSubmit("add-device", async ({ code }) => {
  await chat.addDevice(code.trim());
  store({ text: "You have paired a device." });
  syncSoon();
});

$("accept").onclick = () => chat.resolve(undecided, "Accept").catch(showProblem);
$("reject").onclick = () => chat.resolve(undecided, "Reject").catch(showProblem);
$("verify").onclick = () => chat.markVerified($("peer").value, $("safety-number").textContent).then(draw, showProblem);
$("peer").onchange = draw;
watchNodes(nodes);
showScreen("login");

async function sync() {
  try {
    syncAt = Date.now() + (await chat.sync());
    showScreen("chat");
    // A device that was just paired has no code until the first device has written to it.
    $("contact-code").textContent = await chat.contactCode();
    showProblem();
  } catch (error) {
    syncAt = Date.now() + RETRY_MS;
    if (error.type === "NotPaired") $("pairing-code").textContent = await chat.pairingCode();
    showScreen(error.type === "NotPaired" ? "pairing" : "chat");
    if (error.type !== "NotPaired") showProblem(error);
  }
}

function syncSoon() {
  syncAt = Math.min(syncAt, Date.now() + RETRY_MS);
}

/** Gives the messenger what was written and what has arrived, and then empties its two queues. */
async function exchange() {
  for (const line of Object.values(lines).filter((it) => it.isUnsent)) {
    if ((await chat.send(line.id, [line.peer], line.text)).length > 0) syncSoon();
    store({ ...line, isUnsent: false });
  }
  for (const { id, bytes } of await (await mailbox("GET", [chat.address])).json()) {
    if ((await chat.receive(Uint8Array.from(bytes))).type === "Held") syncSoon();
    await mailbox("DELETE", [chat.address, id]);
  }
  for (const envelope of await chat.outbox()) {
    await mailbox("POST", [envelope.to], envelope.bytes);
    await chat.markSent(envelope);
  }
  for (const item of await chat.inbox()) {
    const { message } = item.content;
    store(message ? lineOf(message) : { text: item.line });
    await chat.acknowledge(item);
  }
  undecided = (await chat.trustEvents()).find((event) => event.needsDecision);
  $("event").hidden = !undecided;
  $("event-text").textContent = undecided?.line;
}

async function mailbox(method, path, body) {
  const response = await fetch(`/mailbox/${path.map(encodeURIComponent).join("/")}`, { method, body });
  if (!response.ok) throw new Error(`the mailbox has answered with status ${response.status}`);
  return response;
}

function lineOf({ sender, device, to, uniqueId, sentAt, body, verification }) {
  const [kind, peer] = sender === me ? ["mine", to[0]] : ["theirs", sender];
  const from = `${sender}/${device}`;
  const text = new TextDecoder().decode(body);
  return { id: `${from} ${uniqueId}`, kind, peer, from, verification, at: sentAt.getTime(), text };
}

/** A line whose id is known replaces the old one, so a message that comes again after a crash is shown once. */
function store({ id = crypto.randomUUID(), kind = "notice", at = Date.now(), ...rest }) {
  lines[id] = { id, kind, at, ...rest };
  localStorage.setItem(chat.address, JSON.stringify(lines));
  draw();
}

async function draw() {
  showLines(Object.values(lines));
  const peer = $("peer").value;
  if (!peer) return;
  const grouped = ({ current }) => current.digits.match(/.{5}/g).join(" ");
  const digits = await chat.safetyNumber(peer).then(grouped, (error) => error.message);
  const { verification } = await chat.contact(peer);
  if (peer !== $("peer").value) return;
  $("safety-number").textContent = digits;
  $("verified").hidden = verification !== "Verified";
  $("verify").hidden = verification === "Verified";
}
