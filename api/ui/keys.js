// A read-only list of the keys with a given prefix, and their values. Use `discovery kv` or the API to change keys.

import { ApiError, open } from "./api.js";
import { Rows } from "./rows.js";
import { count, element, setText, printable, printableLines } from "./text.js";

const KEYS_MAX = 500;
const VALUE_CHARS = 20_000;
const HEX_BYTES = 2048; // displayed of a binary value

const $ = (id) => document.getElementById(id);
const utf8 = new TextDecoder("utf-8", { fatal: true });

const bytesOf = (item) => Uint8Array.from(atob(item.value_base64), (char) => char.charCodeAt(0));

/** Format the size of a value without decoding it. */
function size(item) {
  const bytes = (item.value_base64.length * 3) / 4 - (item.value_base64.match(/=*$/)[0].length);
  return bytes < 2048 ? `${count(bytes)} bytes` : `${count(Math.round(bytes / 1024))} KiB`;
}

/** Return the value as text or, if it is not UTF-8, its first bytes in hexadecimal. */
function text(item) {
  const bytes = bytesOf(item);
  try {
    return printableLines(utf8.decode(bytes).slice(0, VALUE_CHARS), VALUE_CHARS) + (bytes.length > VALUE_CHARS ? "\n…" : "");
  } catch {
    const hex = Array.from(bytes.subarray(0, HEX_BYTES), (byte) => byte.toString(16).padStart(2, "0")).join(" ");
    return hex + (bytes.length > HEX_BYTES ? " …" : "");
  }
}

/** Return the URL path of a prefix, or `null` if it has a dot segment, which no key has and a browser would resolve. */
function pathOf(prefix) {
  const parts = prefix.split("/");
  return parts.some((part) => part === "." || part === "..") ? null : parts.map(encodeURIComponent).join("/");
}

export class Keys {
  #rows;
  #prefix = null;
  #tag = "";

  constructor() {
    this.#rows = new Rows($("keys").querySelector(".scroll"), $("keys").querySelector(".space"), {
      make: () => {
        const row = element("div.key", element("span.name"), element("span.size"), element("span.revision"));
        row.role = "option";
        return row;
      },
      fill: (target, { item }) => {
        setText(target.children[0], printable(item.key));
        setText(target.children[1], size(item));
        setText(target.children[2], `revision ${item.revision}`);
        target.ariaSelected = "false";
      },
      open: ({ item }) => this.#open(item),
    });
    $("key-close").addEventListener("click", () => $("key-dialog").close());
  }

  /** Load the keys with `prefix`, and redraw if they have changed. */
  async read(prefix) {
    const path = pathOf(prefix);
    if (prefix !== this.#prefix) this.#tag = "";
    this.#prefix = prefix;
    if (path === null) return this.#draw([], false);
    try {
      const response = await open(`api/v1/kv/${path}?prefix=true&limit=${KEYS_MAX}`, { etag: this.#tag });
      if (response.status === 304 || prefix !== this.#prefix) return;
      const { items, next } = await response.json();
      this.#tag = response.headers.get("ETag");
      this.#draw(items, next !== undefined);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#rows.set([]);
      setText($("keys-none"), printable(error.message, 600));
    }
  }

  #draw(items, more) {
    this.#rows.set(items.map((item) => ({ key: item.key, item })));
    const found = items.length ? "" : this.#prefix ? `No key starts with “${printable(this.#prefix)}”.` : "There are no keys.";
    setText($("keys-none"), more ? `Showing the first ${KEYS_MAX} keys. Type a longer prefix to see others.` : found);
  }

  #open(item) {
    setText($("key-name"), printable(item.key, 600));
    setText($("key-facts"), `${size(item)}, revision ${item.revision}, created at ${item.create_revision}, version ${count(item.version)}${item.lease ? `, lease ${item.lease}` : ""}`);
    setText($("key-value"), text(item));
    $("key-dialog").showModal();
  }
}
