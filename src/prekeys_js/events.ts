/** A node writes at least every 20 seconds, so a stream that is silent for this long is broken. */
const SILENCE_MS = 50_000;

export interface Event {
  name: string;
  data: { signed_prekey?: number };
}

/** Yields the server-sent events of a stream, and ends when the stream ends, breaks or falls silent. */
export async function* eventsOf(stream: ReadableStream<Uint8Array>): AsyncGenerator<Event> {
  const reader = stream.getReader();
  const decoder = new TextDecoder();
  const close = () => reader.cancel().catch(() => {});
  try {
    for (let rest = ""; ;) {
      const timer = setTimeout(close, SILENCE_MS);
      const chunk = await reader.read().catch(() => undefined);
      clearTimeout(timer);
      if (!chunk?.value) return;
      const blocks = (rest + decoder.decode(chunk.value, { stream: true })).split("\n\n");
      rest = blocks.pop()!;
      for (const block of blocks) {
        const name = /^event: ?(.*)$/m.exec(block)?.[1];
        const data = /^data: ?(.*)$/m.exec(block)?.[1];
        if (name && data) yield { name, data: JSON.parse(data) };
      }
    }
  } finally {
    await close();
  }
}
