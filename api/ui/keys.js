// The page of keys: one folder of both APIs, each key under the name that its clients use.

import { guard } from "./access.js";
import { $, link, redraw } from "./controls.js";
import { KeyEditor, listKeys } from "./editor.js";
import { go, hashOf, openDialog, route } from "./route.js";
import { Table } from "./table.js";
import { printable } from "./text.js";
import { CONSUL, CONSUL_KV, consulPrefix, formatSize, isInternal, nameOf, summaryOf } from "./values.js";

const PAGE_SIZE = 200;
const HEADER_BYTES = 200; // the start of a value that holds the flags and the lock of a Consul key
const NATIVE_LOCK = /^locks\/.+\/[0-9a-f]{16}$/;
const COLUMNS = { name: "Name", api: "API", note: "Notes", size: "Size", revision: "Revision" };

const folderOf = (prefix) => prefix.slice(0, prefix.lastIndexOf("/") + 1);
const folderLink = (text, folder) => link(printable(text), hashOf("/keys", { q: folder }));

/** Return a text that sorts by code points, as the server does, and not by UTF-16 units. */
const sortKey = (text) => text.replace(/[\ud800-\uffff]/g, (unit) => String.fromCharCode(unit.charCodeAt(0) + (unit < "\ue000" ? 0x2000 : -0x800)));
const compare = (first, second) => (first === second ? 0 : sortKey(first) < sortKey(second) ? -1 : 1);

function cellsOf({ label, apis, item, lock }) {
  if (!item) return [label, apis.join(", "), "", "", ""];
  const note = [lock, isInternal(item.key) && "read-only", item.lease && "on a lease"].filter(Boolean).join(" · ");
  return [label, apis.join(", "), note, formatSize(item.size), String(item.revision)];
}

/** The keys of one API. Its stored keys are `root` followed by a `position`, by which the lists of both are merged. */
class Source {
  #last = {}; // the request and its result

  constructor(api, root, storedPrefix) {
    Object.assign(this, { api, root, storedPrefix });
  }

  /** Return a page of `rows` and the `next` position, or the `error` of a missing permission, which a poll does not retry. */
  async read(prefix, after, isPoll) {
    const stored = this.storedPrefix(prefix);
    const query = { folders: true, value_bytes: HEADER_BYTES, limit: PAGE_SIZE, ...(after && { after: this.root + after }) };
    const request = JSON.stringify([stored, after]);
    const last = isPoll && request === this.#last.request ? this.#last : {};
    if (last.error) return last;
    try {
      const page = await listKeys(stored, query, last.etag);
      this.#last = page ? { request, etag: page.etag, rows: this.#rowsOf(page, folderOf(prefix)), next: page.next?.slice(this.root.length) } : last;
    } catch (error) {
      if (!error.isAuthError) throw error;
      this.#last = { request, error, rows: [] };
    }
    return this.#last;
  }

  #rowsOf({ folders = [], items }, folder) {
    const rowOf = (key) => {
      const name = this.root ? nameOf(key) : key;
      return { name, label: name.slice(folder.length) || "(the folder's own key)", position: key.slice(this.root.length), apis: [this.api] };
    };
    const keyRow = (item) => {
      const { size, session } = summaryOf(item);
      return { ...rowOf(item.key), item: { ...item, size }, lock: session ? "locked" : "" };
    };
    return [...folders.map(rowOf), ...items.map(keyRow)];
  }
}

/** Merge the pages of both APIs, up to the position that both have reached. A folder of both is one row. */
function merge(pages) {
  const [next] = pages.map((page) => page.next).filter(Boolean).sort(compare);
  const rows = new Map();
  for (const row of pages.flatMap((page) => page.rows).filter((each) => !next || compare(each.position, next) <= 0)) {
    rows.set(keyOf(row), { ...row, apis: [...(rows.get(keyOf(row))?.apis ?? []), ...row.apis] });
  }
  return [[...rows.values()].sort((first, second) => Boolean(first.item) - Boolean(second.item) || compare(first.position, second.position)), next];
}

const keyOf = (row) => (row.item ? `key ${row.item.key}` : `folder ${row.name}`);

/** Mark the contenders for a lock of the native API, given all keys of its folder. The oldest holds it. */
function markContenders(rows) {
  const contenders = rows.filter(({ item }) => item?.lease && NATIVE_LOCK.test(item.key));
  const oldest = Math.min(...contenders.map(({ item }) => item.create_revision));
  for (const row of contenders) row.lock = row.item.create_revision === oldest ? "holds the lock" : "waits for the lock";
}

export class Keys {
  pollMs = 3000;
  placeholder = "Key prefix …";
  table = new Table($("keys"), {
    kind: "key", columns: COLUMNS, cellsOf, keyOf,
    stateOf: (row) => (!row.item ? "folder" : row.lock ? "locked" : ""),
    open: (row) => (row.item ? openDialog("open", row.item.key) : go({ q: row.name, after: "" })),
  });
  #editor = new KeyEditor();
  #sources = [new Source("native", "", (prefix) => prefix), new Source("Consul", CONSUL_KV, consulPrefix)];
  #onlyConsul = false;

  constructor() {
    $("keys-new").addEventListener("click", () => this.#editor.create(route.query.q ?? "", this.#onlyConsul));
  }

  async read(isPoll) {
    const { q: prefix = "", after } = route.query;
    drawPath(folderOf(prefix));
    if (!isPoll) this.#editor.retry();
    guard($("keys-new"), { permission: "register", keys: this.#sources.map((source) => source.storedPrefix(prefix)) });
    try {
      const pages = await Promise.all(this.#sources.map((source) => source.read(prefix, after, isPoll)));
      if (pages.every((page) => page.error)) throw pages[0].error;
      this.#draw(prefix, after, pages);
    } catch (error) {
      this.table.fail(error, "Type a prefix that your token may read, or use another token.");
    }
  }

  #draw(prefix, after, pages) {
    // The server leaves out its own keys, but lists the folder in which it stores those of Consul clients.
    const internal = pages[0].rows.filter((row) => !row.item && row.name === CONSUL);
    const [rows, next] = merge([{ ...pages[0], rows: pages[0].rows.filter((row) => !internal.includes(row)) }, pages[1]]);
    if (prefix.endsWith("/") && !after && !next) markContenders(rows);
    this.#onlyConsul = Boolean(pages[0].error) || (rows.length > 0 && rows.every((row) => !row.apis.includes("native")));
    const refused = this.#sources.find((_, place) => pages[place].error);
    this.table.set(rows, [
      rows.length ? "" : after ? "There are no more keys. " : prefix ? `No key starts with “${printable(prefix)}”. ` : "There are no keys. ",
      refused ? `Your token may not list the ${refused.api} keys here. ` : "",
      ...(internal.length ? ["Internal records:", ...internal.flatMap(({ name }) => [" ", folderLink(name, name)])] : []),
    ], next);
  }

  fill(key) {
    return this.#editor.open(key);
  }
}

/** Display the folder as links to itself and to those above it. */
function drawPath(folder) {
  const parts = folder.split("/").slice(0, -1);
  redraw($("keys-title"), folder, () =>
    [folderLink("Keys", ""), ...parts.flatMap((part, place) => [" / ", folderLink(part || "(empty)", `${parts.slice(0, place + 1).join("/")}/`)])]);
}
