// A chat in which each window is one device. `cargo xtask chat` starts it.

import { Messenger } from "@oncekey/messenger";
import { $, onSubmit, showLines, showProblem, showScreen, watchNodes } from "./view.js";

const POLL_MS = 300;
const RETRY_MS = 2000;
const RETRY_MAX_MS = 60_000;
const DELIVERED = "delivered ✓";
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

const nodes = await (await fetch("/nodes")).json();
/** The application keeps the chat history itself. This example does not encrypt it. */
let lines;
let chat;
let me;
let undecided;
let wantsLogOut = false;

onSubmit("login", async ({ user, device, passphrase }) => {
  me = user.normalize();
  chat = await Messenger.open(`chat/${me}/${device}`, `${me}/${device}`, { passphrase }, { nodes });

  document.title = `${me} · device ${device}`;
  $("me").textContent = document.title;
  lines = JSON.parse(localStorage.getItem(chat.address)) ?? {};
  draw();

  keepInSync();
  for (;;) {
    await exchange().catch(showProblem);
    if (wantsLogOut) await logOut().catch(showProblem);
    await sleep(POLL_MS);
  }
});

onSubmit("write", async ({ text }) => {
  // Store the message before it is sent, so that a window that closes now sends it at its next
  // start.
  store({ kind: "mine", peer: $("peer").value, from: chat.address, text, status: "queued" });
  $("codes").open = false;
});

onSubmit("add-contact", async ({ user, code }) => {
  const peer = user.normalize();
  await chat.addContact(peer, code.trim());
  store({ peer, text: `You have added ${peer} by contact code.` });
});

onSubmit("add-device", async ({ code }) => {
  await chat.addDevice(code.trim());
  store({ text: "You have paired a device." });
});

$("accept").onclick = () => chat.resolve(undecided, "Accept").catch(showProblem);
$("reject").onclick = () => chat.resolve(undecided, "Reject").catch(showProblem);
$("verify").onclick = () => chat.markVerified($("peer").value, $("safety-number").textContent).then(draw, showProblem);
$("reset").onclick = () => resetAccountKey().catch(showProblem);
$("log-out").onclick = () => (wantsLogOut = true);
$("peer").onchange = draw;
watchNodes(nodes);
showScreen("login");

async function keepInSync() {
  let pause = RETRY_MS;
  for (;;) {
    try {
      const next = await chat.sync();
      showScreen("chat");
      // A device that was just paired has no code until the first device has written to it.
      $("contact-code").textContent = await chat.contactCode();
      showProblem();
      pause = RETRY_MS;
      await chat.waitForSync(next);
    } catch (error) {
      if (error.type === "NotPaired") {
        await showPairingCode().catch(showProblem);
        await sleep(RETRY_MS);
      } else {
        showProblem(error);
        showScreen("chat");
        await sleep(pause);
        // Waiting for the first device is not a failure of the servers.
        if (error.type !== "KeysUnavailable") pause = Math.min(2 * pause, RETRY_MAX_MS);
      }
    }
  }
}

async function showPairingCode() {
  $("pairing-code").textContent = await chat.pairingCode();
  showScreen("pairing");
}

/**
 * Sends the queued messages, receives the envelopes in the mailbox, and then empties the outbox and
 * the inbox.
 */
async function exchange() {
  for (const line of Object.values(lines).filter(({ status }) => status === "queued")) {
    await chat.send(line.id, [line.peer], line.text);
    store({ ...line, status: "waiting" });
  }

  for (const { id, bytes } of await (await mailbox("GET", [chat.address])).json()) {
    await chat.receive(Uint8Array.from(bytes));
    await mailbox("DELETE", [chat.address, id]);
  }

  await emptyOutbox();
  for await (const item of drain(() => chat.inbox())) {
    storeItem(item);
    await chat.acknowledge(item);
  }

  undecided = (await chat.trustEvents()).find((event) => event.needsDecision);
  $("event").hidden = !undecided;
  $("event-text").textContent = undecided?.line;
}

async function emptyOutbox() {
  for await (const envelope of drain(() => chat.outbox())) {
    await mailbox("POST", [envelope.to], envelope.bytes);
    const line = lines[envelope.messageId];
    // A copy for another of this user's devices does not mark the message as sent.
    if (line?.status === "waiting" && envelope.to.startsWith(`${line.peer}/`)) store({ ...line, status: "sent" });
    await chat.markSent(envelope);
  }
}

/** Reads a queue page by page, until it is empty. */
async function* drain(readPage) {
  for (let page = await readPage(); page.length > 0; page = await readPage()) yield* page;
}

function storeItem({ content, line: text }) {
  const sent = lines[content.id];
  // A message stays delivered if another device of its recipient cannot read it.
  const isUnconfirmed = sent && sent.status !== DELIVERED;
  if (content.type === "Message") store(lineOf(content.message));
  else if (sent && content.type === "Delivered") store({ ...sent, status: DELIVERED });
  else if (isUnconfirmed && content.to.user === sent.peer)
    store({ ...sent, status: `not delivered: ${content.to.reason.description}` });
  else store({ text });
}

async function resetAccountKey() {
  const waitsUntil = await chat.resetAccountKey();
  if (waitsUntil)
    throw new Error(`Your other devices may object until ${waitsUntil.toLocaleString()}. Try again then.`);
  showScreen("chat");
}

async function logOut() {
  wantsLogOut = false;
  await chat.logOut();
  localStorage.removeItem(chat.address);

  // The last envelopes tell the other devices of the logout. If the mailbox fails, the main loop
  // repeats all of this.
  wantsLogOut = true;
  await emptyOutbox();
  await chat.close();
  location.reload();
}

async function mailbox(method, path, body) {
  const response = await fetch(`/mailbox/${path.map(encodeURIComponent).join("/")}`, { method, body });
  if (!response.ok) throw new Error(`the mailbox has answered with status ${response.status}`);
  return response;
}

function lineOf({ sender, device, to, uniqueId, sentAt, body, isUnconfirmed }) {
  const kind = sender === me ? "mine" : "theirs";
  const peer = sender === me ? to[0] : sender;
  const from = `${sender}/${device}`;
  const text = new TextDecoder().decode(body);
  return { id: `${from} ${uniqueId}`, kind, peer, from, isUnconfirmed, at: sentAt.getTime(), text };
}

/**
 * A line whose id is known replaces the old one, so a message that comes again after a crash is
 * shown once.
 */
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

  // The user may have chosen another contact while we waited.
  if (peer !== $("peer").value) return;
  $("safety-number").textContent = digits;
  $("verified").hidden = verification !== "Verified";
  $("verify").hidden = verification === "Verified";
}
