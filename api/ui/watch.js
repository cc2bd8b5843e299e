// Tells the page when the registry changes, while the tab is visible. The page then loads what it displays.
// It uses fetch, because EventSource cannot send the token in a header.
// A hidden tab has no connection, because browsers allow only six per host.

import { ApiError, open } from "./api.js";

const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 5000;

const pause = (ms, signal) =>
  new Promise((done) => {
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", () => done(clearTimeout(timer)), { once: true });
  });

/**
 * A watch that reconnects until it is stopped.
 *
 * It calls `listener.live(connected, error)` when the connection state changes. It calls `listener.changed()` whenever
 * lines arrive: after connecting, after a change, and at least every 15 s.
 */
export class Watch {
  #scope;
  #listener;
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

  stop() {
    this.#stop?.abort();
    this.#stop = null;
  }

  async #run(signal) {
    let ms = FIRST_PAUSE_MS;
    while (!signal.aborted) {
      let error = null;
      try {
        const response = await open(`api/v1/watch?${new URLSearchParams({ ...this.#scope, state: false })}`, { signal });
        ms = FIRST_PAUSE_MS;
        this.#listener.live(true);
        const reader = response.body.getReader();
        while (!(await reader.read()).done) this.#listener.changed();
      } catch (thrown) {
        error = thrown;
      }
      if (signal.aborted) return;
      this.#listener.live(false, error);
      if (error instanceof ApiError && error.isAuthError) return this.stop();
      await pause(ms, signal);
      ms = Math.min(ms * 2, LONGEST_PAUSE_MS);
    }
  }
}
