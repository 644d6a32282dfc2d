// The part of the origin private file system (https://fs.spec.whatwg.org) that SQLite uses, over
// real files. With it, Node.js runs the same storage code as a browser.

import * as fs from "node:fs";
import { dirname, join } from "node:path";

/** Creates `folder` for its owner only, and makes it this worker's file system. */
export function provideFiles(folder: string): void {
  const root = new Directory(folder);
  const globals = {
    navigator: { storage: { getDirectory: async () => root } },
    FileSystemFileHandle: File,
    FileSystemSyncAccessHandle: OpenFile,
    // SQLite's file system asks whether the global object is an instance of this.
    DedicatedWorkerGlobalScope: Object,
  };
  for (const [name, value] of Object.entries(globals)) Object.defineProperty(globalThis, name, { value });
}

class Directory {
  constructor(private readonly path: string) {
    const firstNew = fs.mkdirSync(path, { recursive: true, mode: 0o700 }) ?? path;

    // Make the entries of all newly created folders durable.
    for (let folder = path; folder !== dirname(firstNew); folder = dirname(folder)) syncParent(folder);
  }

  async getDirectoryHandle(name: string) {
    return new Directory(join(this.path, name));
  }

  async getFileHandle(name: string) {
    return new File(join(this.path, name));
  }

  async removeEntry(name: string) {
    fs.rmSync(join(this.path, name));
  }

  async *entries() {
    // SQLite would mistake a stray file, such as `.DS_Store`, for a damaged database.
    const names = fs.readdirSync(this.path).filter((name) => !name.includes("."));
    for (const name of names) yield [name, await this.getFileHandle(name)];
  }
}

class File {
  readonly kind = "file";

  constructor(private readonly path: string) {}

  async createSyncAccessHandle() {
    const descriptor = fs.openSync(this.path, fs.constants.O_RDWR | fs.constants.O_CREAT, 0o600);
    syncParent(this.path);
    return new OpenFile(descriptor);
  }
}

class OpenFile {
  constructor(private readonly descriptor: number) {}

  read = (bytes: Uint8Array, { at }: { at: number }) => fs.readSync(this.descriptor, bytes, 0, bytes.length, at);
  write = (bytes: Uint8Array, { at }: { at: number }) => fs.writeSync(this.descriptor, bytes, 0, bytes.length, at);
  getSize = () => fs.fstatSync(this.descriptor).size;
  truncate = (size: number) => fs.ftruncateSync(this.descriptor, size);
  flush = () => fs.fsyncSync(this.descriptor);
  close = () => fs.closeSync(this.descriptor);
}

/**
 * Without a sync of its folder, a power failure could lose the directory entry of a new file, and
 * with it every key.
 */
function syncParent(path: string): void {
  const folder = fs.openSync(dirname(path), "r");
  fs.fsyncSync(folder);
  fs.closeSync(folder);
}
