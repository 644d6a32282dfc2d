// Loaded into the messenger's worker, this kills the process at the write number CRASH_AT. It also
// fails a worker that answers a call while something that it has written is not synced.

const assert = require("node:assert");
const fs = require("node:fs");
const { parentPort } = require("node:worker_threads");

function before(object, name, act) {
  const original = object[name].bind(object);
  object[name] = (...values) => {
    act(...values);
    return original(...values);
  };
}

if (parentPort) {
  const unsynced = new Set();
  let left = Number(process.env.CRASH_AT);
  before(fs, "writeSync", (file) => {
    left--;
    if (left > 0) unsynced.add(file);
    else process.kill(process.pid, "SIGKILL");
  });
  before(fs, "fsyncSync", (file) => unsynced.delete(file));
  before(parentPort, "postMessage", () => assert.equal(unsynced.size, 0, "a write is not synced"));
  require("node:module").syncBuiltinESMExports();
}
