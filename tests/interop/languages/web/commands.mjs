// The commands in ../participant.rs, for Node.js and for a page.

import { Messenger, OncekeyError } from "@oncekey/messenger";

let chat;

export async function obey([folder, address, token, ...nodes], line) {
  const commands = {
    async open(passphrase) {
      chat = await Messenger.open(folder, address, { passphrase }, { nodes, tokens: async () => token });
    },
    sync: async () => void (await chat.sync()),
    receive: async (hex) => void (await chat.receive(Uint8Array.from(hex.match(/../g), (pair) => parseInt(pair, 16)))),
    add_device: (code) => chat.addDevice(code),
    send: async (id, body, ...to) => (await chat.send(id, to, body)).map((unsent) => unsent.user),
    async outbox() {
      const envelopes = await chat.outbox();
      await Promise.all(envelopes.map((envelope) => chat.markSent(envelope)));
      return envelopes.flatMap(({ to, bytes }) => [
        to,
        Array.from(bytes, (byte) => byte.toString(16).padStart(2, 0)).join(""),
      ]);
    },
    async inbox() {
      const items = await chat.inbox();
      await Promise.all(items.map((item) => chat.acknowledge(item)));
      return items.map((item) => item.line);
    },
    pairing_code: async () => [await chat.pairingCode()],
    safety_number: async (user) => [(await chat.safetyNumber(user)).current.digits],
  };
  const [command, ...words] = line.split("\t");
  try {
    return ["ok", ...((await commands[command](...words)) ?? [])].join("\t");
  } catch (error) {
    if (!(error instanceof OncekeyError)) throw error;
    return ["error", error.type, error.isRetryable].join("\t");
  }
}
