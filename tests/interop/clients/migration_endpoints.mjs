// Runs each row of the table of endpoints in docs/backend/signal.md, with one account.

import assert from "node:assert/strict";
import { Identity } from "./app.mjs";
import * as apps from "./migration_apps.mjs";

const { expectCount, expectUnknown, link, register, withIdentityOf, write, writeWithPrekeys } = apps;

// Copies the keys of an app, as a backup of the phone's storage does. Returns the function that
// restores them.
export function backUp(app) {
  const saved = Object.entries(app.aci).map(([name, value]) => {
    if (value instanceof Map) return [name, new Map(value)];
    return [name, name === "lastIds" ? { ...value } : value];
  });
  return () => Object.assign(app.aci, Object.fromEntries(saved));
}

// Resolves to the names of the rows.
export async function runEndpoints(aci, pni) {
  const rows = [];
  async function row(name, run) {
    rows.push(name);
    await run().catch((cause) => Promise.reject(new Error(`the row "${name}" has failed`, { cause })));
  }

  let phone = apps.newApp(aci, { pni: new Identity(pni) });
  let tablet;

  await row("register", async () => {
    await expectUnknown(aci);
    await register(phone);
    const [bundle] = await writeWithPrekeys(aci);
    assert.equal(bundle.registrationId, phone.aci.registrationId);
  });

  await row("count", () => expectCount(phone, 99));

  await row("two identities", async () => {
    await expectCount(phone, 100, "pni");
    const [bundle] = await writeWithPrekeys(pni);
    assert.deepEqual(Buffer.from(bundle.identityKey, "base64"), Buffer.from(phone.pni.keyPair.publicKey.serialize()));
    await expectCount(phone, 99, "pni");
    await expectCount(phone, 99, "aci");
  });

  await row("upload", async () => {
    const preKeys = phone.aci.newPreKeys();
    await phone.request("PUT", "/v2/keys", { preKeys });
    assert.deepEqual(await phone.request("GET", "/v2/keys"), { count: 100, pqCount: 99 });

    await apps.rotate(phone);
    const [bundle] = await writeWithPrekeys(aci);
    assert.deepEqual(bundle.preKey, preKeys[0]);
    assert.deepEqual(bundle.signedPreKey, phone.aci.active.signedPreKey);
  });

  await row("link a device", async () => {
    tablet = await link(phone);
    await writeWithPrekeys(pni);
  });

  await row("fetch one device", async () => {
    await writeWithPrekeys(aci, { device: 2 });
    await expectCount(tablet, 99);
    assert.deepEqual(await phone.request("GET", "/v2/keys"), { count: 99, pqCount: 98 });
    await expectUnknown(aci, 3);
  });

  await row("fetch all devices", async () => {
    // Each device of a sender has its own six fetches.
    const laptop = apps.newSender();
    for (let fetches = 0; fetches < 6; fetches++) await writeWithPrekeys(aci, { sender: laptop });
    await apps.writeWithoutPrekeys(aci, { sender: laptop });
    await writeWithPrekeys(aci, { sender: withIdentityOf(laptop, { device: 2 }) });
  });

  await row("check keys", async () => {
    const restore = backUp(phone);
    await phone.sync({ force: true });
    assert.equal(await phone.checkKeys(), true);

    // The restored phone lacks the private keys, and uses their ids again for its next ones.
    restore();
    await assert.rejects(write(aci, { device: 1 }), /signed.?pre.?key/i);
    assert.equal(await phone.checkKeys(), false);
    await phone.repair();
    assert.equal(await phone.checkKeys(), true);
    await writeWithPrekeys(aci);
  });

  await row("change the number", async () => {
    // The new number's previous owner has a device that this account does not have.
    const formerPni = pni;
    pni = `${pni} changed`;
    const previousOwner = apps.newApp(`${aci} before`, { pni: new Identity(pni), device: 3 });
    await previousOwner.register();

    await phone.changeNumber(pni, [tablet]);
    await expectUnknown(formerPni);
    await apps.writeWithoutPrekeys(pni);
    await Promise.all([phone.sync(), tablet.sync()]);
    await writeWithPrekeys(pni);
    await writeWithPrekeys(aci);
  });

  await row("unlink a device", async () => {
    await apps.unlink(phone, tablet);
    await assert.rejects(tablet.request("PUT", "/v2/keys", tablet.aci.newReusableKeys()), { status: 404 });
    await writeWithPrekeys(aci);
    await writeWithPrekeys(pni);

    // Signal gives the id to the next device.
    tablet = await link(phone);
    await writeWithPrekeys(aci);
  });

  await row("register again", async () => {
    // The first new phone has the identity keys from a backup, and even the same registration id.
    const restored = withIdentityOf(phone);
    restored.aci.registrationId = phone.aci.registrationId;
    for (const newPhone of [restored, apps.newApp(aci, { pni: new Identity(pni) })]) {
      phone = await register(newPhone);
      await writeWithPrekeys(aci);
      await writeWithPrekeys(pni);
    }
  });

  await row("delete the account", async () => {
    await link(phone);
    await phone.deleteAccount();
    apps.forget(aci);
    await expectUnknown(aci);
    await expectUnknown(pni);
  });

  await row("return with the same identity", async () => {
    // The app still has all its keys, and repeats an upload of which a sender has got some.
    await register(phone);
    await phone.request("PUT", "/v2/keys", phone.refills[0]);
    await writeWithPrekeys(aci);
    await writeWithPrekeys(pni);
  });

  return rows;
}
