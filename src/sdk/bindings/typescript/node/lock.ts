// Keeps a second messenger out of a folder.
//
// Node.js cannot lock a file, and a plain marker file would outlive a crash. So each messenger
// first listens on a Unix socket of its own in the folder, and then tries to connect to all other
// sockets there. If a connection succeeds, the folder is in use. The kernel closes the socket of a
// process however that process ends, so a crash leaves no live lock.
//
// Each messenger listens before it looks for others. So of two messengers, the one that looks later
// finds the other, and they never both get the lock. If they look at the same moment, both may give
// up.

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
  // On Linux, we reach the folder through its file descriptor, which keeps the socket's path short.
  const base = process.platform === "linux" ? `/proc/self/fd/${openSync(folder, "r")}` : folder;
  const name = PREFIX + randomBytes(8).toString("hex");
  const hidden = join(base, `.${name}`);
  const own = join(base, name);
  if (Buffer.byteLength(hidden) > PATH_MAX_BYTES)
    throw new TypeError("its path is too long for a socket; use a shorter one");

  // Listen under a hidden name, and then rename. Another messenger that found the socket before it
  // listens would delete it as the leftover of a dead process.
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
