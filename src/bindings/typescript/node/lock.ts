// Keeps a second messenger out of a folder.
//
// Node.js cannot lock a file, and a file that only marks the folder would outlive a crash. So each messenger listens on a
// Unix socket of its own in the folder, and then tries those of the others. The kernel closes the socket of a process that
// ends, however it ends. Of two messengers, the later one to look finds the other, so they never both get the lock. If they look at
// the same moment, both may give up.

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { openSync, readdirSync, renameSync, rmSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";

const PREFIX = "lock-";
/** A longer socket path would be truncated without an error. */
const PATH_MAX_BYTES = 103;

/** Returns the function that unlocks `folder`, or nothing if it is in use. */
export async function lock(folder: string): Promise<(() => void) | undefined> {
  // Linux has a short name for every open folder.
  const base = process.platform === "linux" ? `/proc/self/fd/${openSync(folder, "r")}` : folder;
  const name = PREFIX + randomBytes(8).toString("hex");
  const hidden = join(base, `.${name}`);
  const own = join(base, name);
  if (Buffer.byteLength(hidden) > PATH_MAX_BYTES)
    throw new TypeError("its path is too long for a socket; use a shorter one");
  // Until a socket listens, others would mistake it for that of a dead process.
  await once(createServer((socket) => socket.destroy()).listen(hidden), "listening");
  renameSync(hidden, own);
  const unlock = () => rmSync(own, { force: true });
  for (const other of readdirSync(base).filter((entry) => entry.startsWith(PREFIX) && entry !== name)) {
    if (await isAlive(join(base, other))) {
      unlock();
      return undefined;
    }
    rmSync(join(base, other), { force: true });
  }
  return unlock;
}

async function isAlive(path: string): Promise<boolean> {
  const socket = connect(path);
  try {
    await once(socket, "connect");
    return true;
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    return code !== "ECONNREFUSED" && code !== "ENOENT";
  } finally {
    socket.destroy();
  }
}
