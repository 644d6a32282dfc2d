// A device of the conversation in Chromium, whose profile is the device's folder.

import { createInterface } from "node:readline";
import { openPage } from "./page.mjs";

const [profile, ...rest] = process.argv.slice(2);
const page = await openPage(profile, "commands.mjs");
for await (const line of createInterface(process.stdin)) console.log(await page.call("obey", ["keys", ...rest], line));
await page.close();
