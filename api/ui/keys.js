// The page of keys: those with a given prefix.

import { open } from "./api.js";
import { $ } from "./controls.js";
import { KeyEditor } from "./editor.js";
import { Table } from "./table.js";
import { many, printable } from "./text.js";
import { formatSize, isInternal, sizeOf } from "./values.js";

const KEYS_MAX = 500;
const COLUMNS = { name: "Key", note: "Notes", size: "Size", revision: "Revision" };

const noteOf = (item) => [isInternal(item.key) && "read-only", item.lease && "on a lease"].filter(Boolean).join(" · ");
const cellsOf = (item) => [item.key, noteOf(item), formatSize(sizeOf(item)), String(item.revision)];

/** Return the URL path of a prefix, or `null` if it has a dot segment, which no key has and a browser would resolve. */
function pathOf(prefix) {
  const parts = prefix.toWellFormed().split("/");
  return parts.some((part) => part === "." || part === "..") ? null : parts.map(encodeURIComponent).join("/");
}

export class Keys {
  #editor = new KeyEditor();
  table = new Table($("keys"), { kind: "key", columns: COLUMNS, cellsOf, open: (item) => this.#editor.open(item) });
  #prefix = "";
  #tag = "";

  constructor() {
    $("keys-new").addEventListener("click", () => this.#editor.create(this.#prefix));
  }

  /** Load the keys with `prefix`, and redraw if they have changed. */
  async read(prefix) {
    const path = pathOf(prefix);
    if (prefix !== this.#prefix) this.#tag = "";
    this.#prefix = prefix;
    if (path === null) return this.#draw([], false);
    try {
      const response = await open(`api/v1/kv/${path}?prefix=true&limit=${KEYS_MAX}`, { etag: this.#tag, signal: AbortSignal.timeout(60_000) });
      if (response.status === 304) return;
      const { items, next } = await response.json();
      this.#tag = response.headers.get("ETag");
      this.#draw(items, next !== undefined);
    } catch (error) {
      this.#tag = "";
      this.table.fail(error, "Type a prefix that your token may read, or use another token.");
    }
  }

  #draw(items, more) {
    const found = items.length ? "" : this.#prefix ? `No key starts with “${printable(this.#prefix)}”.` : "There are no keys.";
    this.table.set(items, more ? `Showing the first ${many(items.length, "key")}. Type a longer prefix to see others.` : found);
  }
}
