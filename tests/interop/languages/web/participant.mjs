// A device of the conversation in Node.js.

import { createInterface } from "node:readline";
import { obey } from "./commands.mjs";

for await (const line of createInterface(process.stdin)) console.log(await obey(process.argv.slice(2), line));
