// The dialog of a key: view, create, edit and delete. Every write compares the revision that the user has seen.

import { guard } from "./access.js";
import { fetchJson, open } from "./api.js";
import { openChange } from "./change.js";
import { $, link, protect, redraw, showError, showToast, submit } from "./controls.js";
import { hashOf } from "./route.js";
import { count, printable, setText } from "./text.js";
import * as values from "./values.js";

const READ_TIMEOUT_MS = 60_000;

/** Return the URL of a key or prefix, or `null` if it has a dot segment, which no key has and a browser would resolve. */
function pathOf(key) {
  const parts = key.toWellFormed().split("/");
  return parts.some((part) => part === "." || part === "..") ? null : `api/v1/kv/${parts.map(encodeURIComponent).join("/")}`;
}

/** Return a page of the stored keys with a prefix, and its `etag`. Return `null` if that equals the given one. */
export async function listKeys(prefix, query, etag) {
  if (!pathOf(prefix)) return { items: [] };
  const parameters = Object.entries(query).map(([name, value]) => `&${name}=${encodeURIComponent(value)}`).join("");
  const response = await open(`${pathOf(prefix)}?prefix=true${parameters}`, { etag, signal: AbortSignal.timeout(READ_TIMEOUT_MS) });
  return response.status === 304 ? null : { ...(await response.json()), etag: response.headers.get("ETag") };
}

/** Return a stored key, decoded, or `null` if it does not exist. */
export async function loadKey(key) {
  const response = pathOf(key) && await open(pathOf(key), { signal: AbortSignal.timeout(READ_TIMEOUT_MS) }).catch((error) => {
    if (error.status !== 404) throw error;
  });
  if (!response) return null;
  const [revision, created, version] = ["Revision", "Create-Revision", "Version"].map((name) => Number(response.headers.get(`X-Key-${name}`)));
  const value = values.toBase64(new Uint8Array(await response.arrayBuffer()));
  return values.decode({ key, value_base64: value, revision, create_revision: created, version, lease: response.headers.get("X-Key-Lease") });
}

/** Apply `operation` if the key has `revision`, where 0 means absent. Otherwise return the key's `current` state. */
async function compareAndSwap(key, revision, operation) {
  const body = { compare: [{ key, target: "revision", op: "==", value: revision }], then: [operation], else: [{ get: { key } }] };
  const { succeeded, results } = await fetchJson("api/v1/txn", { method: "POST", body });
  const item = succeeded ? undefined : results[0].get.items[0];
  return { succeeded, current: item ? values.decode(item) : null };
}

function factsOf(entry) {
  return [
    values.formatSize(entry.bytes.length),
    `revision ${entry.revision}`,
    `created at ${entry.create_revision}`,
    `version ${count(entry.version)}`,
    entry.lease && `lease ${entry.lease}`,
    entry.key.startsWith(values.CONSUL_KV) && `Consul flags ${entry.header?.flags ?? 0}`,
    entry.format.crlf && "CRLF line ends",
    entry.format.bom && "byte order mark",
  ].filter(Boolean).join(" · ");
}

const titleOf = (key) => printable(values.nameOf(key), 600);

export class KeyEditor {
  #entry = null; // the state that the next write must find; null: no such key
  #key = "";
  #format = {};
  #initialText = "";
  #editing = false;
  #creating = false;

  constructor() {
    protect($("key-dialog"), () => this.#unsaved, () => setText($("key-error"), "You have unsaved changes. Save or discard them."));
    $("key-edit").addEventListener("click", () => this.#edit());
    $("key-delete").addEventListener("click", () => this.#confirmDeletion());
    $("key-discard").addEventListener("click", () => $("key-save").ariaDisabled || this.#close());
    // The second half of a double click must not overwrite a value that the user has had no time to see.
    $("key-save").addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
    $("key-naming").addEventListener("input", () => this.#show(null)); // a conflict was about the previous name
    $("key-form").addEventListener("submit", (event) => {
      event.preventDefault();
      submit($("key-save"), $("key-error"), () => this.#save());
    });
  }

  get #unsaved() {
    return this.#editing && ($("key-text").value !== this.#initialText || Boolean($("key-save").ariaDisabled));
  }

  /** Load a stored key and return the dialog. Unsaved text stays instead. */
  open(key) {
    if (this.#unsaved) return $("key-dialog");
    this.#editing = this.#creating = false;
    this.#key = key;
    this.#show(null);
    this.#load();
    return $("key-dialog");
  }

  /** Load the key again if that has failed. */
  retry() {
    if ($("key-dialog").open && $("key-status").querySelector("button")) this.#load();
  }

  async #load() {
    const key = this.#key;
    const isWanted = () => key === this.#key && !this.#editing;
    setText($("key-status"), "Loading …");
    try {
      const entry = await loadKey(key);
      if (!isWanted()) return;
      this.#show(entry);
      if (!entry) setText($("key-status"), "There is no such key.");
    } catch (error) {
      if (isWanted()) showError($("key-status"), error, "The node is not responding.");
    }
  }

  /** Start a new key whose name begins with `prefix`. */
  create(prefix, isConsul) {
    this.#creating = true;
    this.#entry = null;
    $("key-field").value = prefix;
    $("key-api").value = isConsul ? "consul" : "native";
    this.#edit();
    $("key-dialog").showModal();
    $("key-field").focus();
  }

  #edit() {
    this.#editing = true;
    this.#format = this.#entry?.format ?? {};
    $("key-text").value = this.#initialText = this.#entry?.text ?? "";
    this.#show(this.#entry);
    $("key-text").setSelectionRange(0, 0);
    $("key-text").focus();
  }

  #close() {
    this.#editing = false;
    $("key-dialog").close();
  }

  /** Make `entry` the state that the user has seen. `conflict` explains why it differs from the previous one. */
  #show(entry, conflict = "") {
    this.#entry = entry;
    if (entry) this.#key = entry.key;
    setText($("key-name"), this.#creating ? "New key" : titleOf(this.#key));
    setText($("key-status"), "");
    const session = entry?.header?.session;
    redraw($("key-lock"), session ?? "", () => (session ? ["Locked by the session ", link(printable(session), hashOf("/sessions", { open: session }))] : []));
    setText($("key-facts"), entry ? factsOf(entry) : "");
    setText($("key-note"), this.#editing ? "" : entry?.readOnly ?? "");
    setText($("key-conflict"), conflict);
    setText($("key-error"), "");
    setText($("key-value"), entry ? values.preview(entry) : "");
    setText($("key-save"), !conflict ? "Save" : entry ? "Overwrite" : "Create again");
    $("key-value").hidden = !entry || (this.#editing && !conflict);
    $("key-form").hidden = !this.#editing;
    $("key-naming").hidden = !this.#creating;
    $("key-field").disabled = !this.#creating;
    $("key-actions").hidden = this.#editing || !entry || values.isInternal(entry.key);
    $("key-edit").hidden = Boolean(entry?.readOnly);
    if (entry) for (const id of ["key-edit", "key-delete"]) guard($(id), { permission: "register", keys: [entry.key] });
  }

  async #save() {
    const entry = this.#entry;
    const storedName = $("key-api").value === "consul" ? values.consulKey : values.nativeKey;
    const key = this.#creating ? storedName($("key-field").value) : this.#key;
    const text = $("key-text").value;
    const bytes = values.encode(text, this.#format);
    const refusal = refusalOf(key, bytes);
    if (refusal) return setText($("key-error"), refusal);
    const put = { key, value_base64: values.storedValue(key, bytes, entry?.header), lease: entry?.lease ?? null };
    $("key-text").readOnly = $("key-field").readOnly = true; // text typed meanwhile would be lost
    try {
      const { succeeded, current } = await compareAndSwap(key, entry?.revision ?? 0, { put });
      // An equal value is usually an earlier attempt whose response was lost.
      if (succeeded || current?.value_base64 === put.value_base64) {
        this.#close();
        return showToast(`${titleOf(key)} is saved.`);
      }
      this.#show(current, conflictOf(entry, current));
      $("key-text").focus();
    } finally {
      $("key-text").readOnly = $("key-field").readOnly = false;
    }
  }

  #confirmDeletion() {
    const { key, revision, header } = this.#entry;
    openChange({
      title: `Delete ${titleOf(key)}?`,
      help: `The key and its value are deleted${header?.session ? ", and its session loses the lock" : ""}. This cannot be undone.`,
      label: "Delete",
      danger: true,
      save: async () => {
        const { current } = await compareAndSwap(key, revision, { delete: { key } });
        if (current) {
          this.#show(current, "The key has changed in the meantime, so it was not deleted. Its current value is:");
          return "";
        }
        this.#close();
        return `${titleOf(key)} is deleted.`;
      },
    });
  }
}

function refusalOf(key, bytes) {
  if (values.isInternal(key)) return "Keys under consul/ belong to the daemon. Use another prefix, or the Consul API.";
  if (!pathOf(key)) return "The name must not have “.” or “..” between its slashes.";
  const isConsul = key.startsWith(values.CONSUL_KV);
  const size = new TextEncoder().encode(isConsul ? key.slice(values.CONSUL_KV.length) : key).length;
  const sizeMax = isConsul ? values.CONSUL_KEY_BYTES_MAX - values.CONSUL_KV.length : values.KEY_BYTES_MAX;
  if (size > sizeMax) return `The name has ${count(size)} bytes. The limit is ${count(sizeMax)}.`;
  if (bytes.length <= values.VALUE_BYTES_MAX) return "";
  return `The value has ${count(bytes.length)} bytes. The limit is ${count(values.VALUE_BYTES_MAX)}.`;
}

function conflictOf(seen, current) {
  if (!current) return `Not saved: the key was deleted in the meantime.${seen.lease ? " If you create it again, it has no lease." : ""}`;
  return `Not saved: the key ${seen ? "has changed in the meantime" : "already exists"}. Your text is kept below. The current value is:`;
}
