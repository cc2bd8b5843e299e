// The page of Consul sessions, and a dialog with the keys that one has locked.

import { guard } from "./access.js";
import { fetchJson } from "./api.js";
import { openChange } from "./change.js";
import { $, button, drawDetails, link } from "./controls.js";
import { listKeys, loadKey } from "./editor.js";
import { hashOf } from "./route.js";
import { Table } from "./table.js";
import { printable, span } from "./text.js";
import { CONSUL_KV, decode, nameOf } from "./values.js";

const LOCKS_MAX = 20;
const COLUMNS = { name: "Name", id: "Session", owner: "Node", checks: "Checks", behavior: "Behavior", state: "TTL" };

const checksOf = (session) => [...(session.NodeChecks ?? []), ...(session.ServiceChecks ?? []).map((check) => check.ID)];
const cellsOf = (session) => [session.Name || "(no name)", session.ID, session.Node, checksOf(session).join(" · "), session.Behavior, session.TTL || "no TTL"];

/** Return links to the keys that a session holds. A lock marker can outlast its lock, so each key is read too. */
async function loadLocks(id) {
  const { items, next } = await listKeys(`consul/lock/${id}/`, { limit: LOCKS_MAX });
  const entries = await Promise.all(items.map((marker) => loadKey(JSON.parse(decode(marker).text).key)));
  const links = entries.filter((entry) => entry?.header?.session === id).map(({ key }) =>
    link(printable(nameOf(key)), hashOf("/keys", { q: nameOf(key).replace(/[^/]*$/, ""), open: key })));
  return next ? [...links, "and more"] : links.length ? links : ["none"];
}

export class Sessions {
  pollMs = 5000;
  placeholder = "Search sessions …";
  table = new Table($("sessions"), { kind: "session", columns: COLUMNS, cellsOf, keyOf: (session) => session.ID });

  async read() {
    try {
      const all = await fetchJson("v1/session/list?stale");
      this.table.search(all.sort((first, second) => first.Name.localeCompare(second.Name)), "session");
    } catch (error) {
      this.table.fail(error, "Listing sessions needs a token with the rule “read:key:consul/kv/*”.");
    }
  }

  fill(id) {
    const session = this.table.find(id);
    if (!session) return undefined;
    const locks = loadLocks(id).catch((error) => [`Cannot read them: ${error.message}`]);
    const action = guard(button("Destroy…", () => confirmDestruction(session), true), { permission: "register", keys: [`${CONSUL_KV}*`] });
    return drawDetails(session.Name || "Session", [
      ["ID", [id]],
      ["Node", [link(printable(session.Node), hashOf("/hosts", { open: session.Node }))]],
      ["Checks", checksOf(session)],
      ["TTL", [session.TTL || "none"]],
      ["Lock delay", [span(session.LockDelay / 1e9)]],
      ["Behavior", [session.Behavior]],
    ], { action, pending: ["Locks", locks] });
  }
}

function confirmDestruction({ ID: id, Name: name, Behavior: behavior }) {
  openChange({
    title: `Destroy the session ${printable(name || id)}?`,
    help: `${behavior === "delete" ? "The keys that it has locked are deleted" : "Its locks are released"}, and another client can take them after the lock delay. This cannot be undone.`,
    label: "Destroy",
    danger: true,
    load: () => loadLocks(id).catch((error) => (error.isAuthError ? ["your token may not read them"] : Promise.reject(error))),
    preview: (locks) => ({ notes: [`Its locks: ${locks.map((each) => each.textContent ?? each).join(", ")}.`] }),
    async save() {
      await fetchJson(`v1/session/destroy/${encodeURIComponent(id)}`, { method: "PUT" });
      $("details-dialog").close();
      return `${printable(name || id)} is destroyed.`;
    },
  });
}
