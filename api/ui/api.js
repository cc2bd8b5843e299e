// Requests to the node that served the web UI, with the token that the user entered.

const ROOT = new URL("../", import.meta.url); // also works behind a proxy that adds a path prefix
const TOKEN = "discovery-token";
const TIMEOUT_MS = 12_000;
const BATCH_NAMES_MAX = 100;
const BATCH_CHARS_MAX = 6000;

/** An error response from the node. The message is the problem's `detail`. */
export class ApiError extends Error {
  constructor(status, problem) {
    const text = problem.detail?.replace(/: send the header .*/, ".") || problem.title || `HTTP ${status}`;
    super(text[0].toUpperCase() + text.slice(1));
    this.status = status;
  }

  /** Whether it is an authentication or permission error, which another token may fix. */
  get isAuthError() {
    return this.status === 401 || this.status === 403;
  }
}

/** The node's state, from the headers of its latest response. */
export const node = { id: "", history: "", revision: 0, staleMs: 0, clockMs: 0 };

/** The cluster's time: the browser's clock, corrected by the `Date` header if they differ by more than 2 s. */
export const now = () => Date.now() + node.clockMs;

export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set: (value) => (value ? sessionStorage.setItem(TOKEN, value) : sessionStorage.removeItem(TOKEN)),
};

function recordHeaders(headers) {
  node.id = headers.get("X-Registry-Node") ?? node.id;
  node.history = headers.get("X-Registry-History") ?? node.history;
  node.revision = Math.max(node.revision, Number(headers.get("X-Registry-Revision")));
  node.staleMs = Number(headers.get("X-Registry-Staleness-Ms") ?? node.staleMs);
  const offsetMs = Date.parse(headers.get("Date")) + 500 - Date.now();
  node.clockMs = Math.abs(offsetMs) > 2000 ? offsetMs : 0;
}

/** Read an error body. The Consul API sends plain text. */
async function problemOf(response) {
  const isText = response.headers.get("Content-Type")?.startsWith("text/plain");
  return (isText ? response.text().then((detail) => ({ detail })) : response.json()).catch(() => ({}));
}

/**
 * Send a request and return the response with its body unread. `etag` is sent as If-None-Match.
 * Throws ApiError for an error response, and TypeError if there is no response.
 */
export async function open(path, { method = "GET", body, signal, etag } = {}) {
  const headers = token.get() ? { Authorization: `Bearer ${token.get()}` } : {};
  if (etag) headers["If-None-Match"] = etag;
  const payload = body === undefined ? undefined : JSON.stringify(body);
  const response = await fetch(new URL(path, ROOT), { method, headers, body: payload, signal, cache: "no-store" });
  recordHeaders(response.headers);
  if (response.ok || response.status === 304) return response;
  throw new ApiError(response.status, await problemOf(response));
}

/** Send a request and return its JSON body, or `null` for 204. */
export async function fetchJson(path, options = {}) {
  const response = await open(path, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options });
  return response.status === 204 ? null : response.json();
}

/** Return the items in the member `name` of all pages of a list. */
export async function fetchAll(path, name, query = {}) {
  const pages = [];
  for (let after = ""; after !== undefined; after = pages.at(-1).next) {
    pages.push(await fetchJson(`${path}?${new URLSearchParams({ ...query, ...(after && { after }) })}`));
  }
  return pages.flatMap((page) => page[name]);
}

/** Yield the names in batches that fit in a URL. There is at least one batch. */
export function* batchesOf(names) {
  let batch = [];
  let chars = 0;
  for (const name of names) {
    const { length } = encodeURIComponent(`${name},`);
    if (batch.length === BATCH_NAMES_MAX || chars + length > BATCH_CHARS_MAX) {
      yield batch;
      batch = [];
      chars = 0;
    }
    batch.push(name);
    chars += length;
  }
  yield batch;
}

/** Wrap `run` so that calls never overlap, and are `pauseMs` apart. Calls made meanwhile result in one more run. */
export function serialized(run, pauseMs = 0) {
  let running = false;
  let again = false;
  return async function next() {
    again = running;
    if (running) return;
    running = true;
    await run().catch(() => {});
    if (pauseMs) await new Promise((resolve) => setTimeout(resolve, pauseMs));
    running = false;
    if (again) next();
  };
}

export const servicePathOf = (namespace, service) =>
  `api/v1/namespaces/${encodeURIComponent(namespace)}/services/${encodeURIComponent(service)}`;

export const pathOf = (instance) => `${servicePathOf(instance.namespace, instance.service)}/instances/${encodeURIComponent(instance.id)}`;
