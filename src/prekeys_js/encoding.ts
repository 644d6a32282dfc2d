/** Bytes that own an ordinary buffer, as libsignal and Web Crypto want them. */
export type Bytes = Uint8Array<ArrayBuffer>;

export function utf8(text: string): Bytes {
  return new TextEncoder().encode(text);
}

export function base64(bytes: Uint8Array): string {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** Encodes as base64url without padding, the form of all keys in requests. */
export function encode(bytes: Uint8Array): string {
  return base64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export function decode(text: string): Bytes {
  return Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (char) => char.charCodeAt(0));
}

/** Percent-encodes a user's name exactly as nodes do when they check a signature. */
export function encodeUser(user: string): string {
  // A URL with one of these would lead to another path.
  if (["", ".", ".."].includes(user)) throw new TypeError('the name of a user must not be empty, "." or ".."');
  return encodeURIComponent(user).replace(/[!'()*]/g, (char) => `%${char.charCodeAt(0).toString(16).toUpperCase()}`);
}

export function unixSeconds(): number {
  return Math.floor(Date.now() / 1000);
}
