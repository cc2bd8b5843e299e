// Watches the registry while the tab is visible. After a disconnect it resumes from the last complete revision, or
// reloads the state if that revision was compacted. It uses fetch, because EventSource cannot send the token in a header.
// A hidden tab has no connection, because browsers allow only six per host.

import { ApiError, open } from "./api.js";

const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 5000;

/** Yield the objects of an NDJSON body, in batches as they arrive. */
async function* objects(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    if (lines.length) yield lines.map((line) => JSON.parse(line));
  }
}

const pause = (ms, signal) =>
  new Promise((done) => {
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", () => done(clearTimeout(timer)), { once: true });
  });

/**
 * A watch that reconnects until it is stopped.
 *
 * It calls `listener.reset()` before a complete state, `listener.changed(lines)` for changes, and
 * `listener.live(connected, error, retryMs)` when the connection state changes.
 */
export class Watch {
  #scope;
  #listener;
  #since = null;
  #history = "";
  #stop = null;

  constructor(scope, listener) {
    this.#scope = scope;
    this.#listener = listener;
  }

  start() {
    if (this.#stop) return;
    this.#stop = new AbortController();
    this.#run(this.#stop.signal);
  }

  /** Close the connection. `start` resumes at the same revision. */
  stop() {
    this.#stop?.abort();
    this.#stop = null;
  }

  async #run(signal) {
    let ms = FIRST_PAUSE_MS;
    while (!signal.aborted) {
      let error = null;
      const before = this.#since;
      try {
        await this.#once(signal);
      } catch (thrown) {
        error = thrown;
      }
      if (signal.aborted) return;
      if (error instanceof ApiError && error.status === 410 && this.#since !== null) {
        this.#since = null;
        continue;
      }
      ms = this.#since !== before ? FIRST_PAUSE_MS : Math.min(ms * 2, LONGEST_PAUSE_MS);
      this.#listener.live(false, error, ms);
      if (error instanceof ApiError && error.isAuthError) return this.stop();
      await pause(ms, signal);
    }
  }

  async #once(signal) {
    const query = new URLSearchParams({ ...this.#scope, consul: true });
    if (this.#since !== null) {
      query.set("since", this.#since);
      query.set("history", this.#history);
    }
    const response = await open(`api/v1/watch?${query}`, { signal });
    if (this.#since === null) this.#listener.reset();
    this.#history = response.headers.get("X-Registry-History");
    this.#listener.live(true);
    for await (const lines of objects(response.body)) {
      this.#listener.changed(lines.filter((line) => line.kind !== "end"));
      const complete = lines.findLast((line) => !line.more);
      if (complete) this.#since = complete.revision;
    }
  }
}
