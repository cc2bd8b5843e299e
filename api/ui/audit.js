// The page of the audit trail: who changed what, newest first. The server applies the filters.

import { fetchJson } from "./api.js";
import { $, drawDetails } from "./controls.js";
import { go, route } from "./route.js";
import { Table } from "./table.js";
import { count, dateOf } from "./text.js";
import { CONSUL_KV, nameOf } from "./values.js";

const PAGE_SIZE = 100;
const COLUMNS = { time: "Time", actor: "Who", address: "From", action: "Change", name: "Name", detail: "Details" };

const isConsulKey = (record) => record.kind === "key" && record.name.startsWith(CONSUL_KV);
const changeOf = (record) => `${isConsulKey(record) ? "Consul key" : record.kind} ${record.action}`;
const subjectOf = (record) => (isConsulKey(record) ? nameOf(record.name) : record.name);
const originOf = ({ address, edge }) => [address, edge && `via ${edge}`].filter(Boolean).join(" ");
const cellsOf = (record) => [dateOf(record.time, true), record.actor ?? "no token", originOf(record), changeOf(record), subjectOf(record), record.detail];

/** Convert the value of a time field, which is in UTC and may lack the seconds. */
const timeOf = (value) => value && `${value}${value.length === 16 ? ":00" : ""}Z`;

/** Say how many records of each kind are kept, and from when on none is missing. */
function retentionOf(kinds) {
  const limits = [...Map.groupBy(kinds, ({ limit }) => limit)].map(([limit, same]) =>
    `${count(limit)} ${same.length > 1 ? "each " : ""}for ${same.map(({ kind }) => kind).join(", ")}`);
  const dropped = kinds.filter((each) => each.complete_since).map((each) => `${each.kind} records from before ${dateOf(each.complete_since, true)}`);
  return `The newest records of each kind are kept: ${limits.join("; ")}. ${dropped.length ? `Dropped: ${dropped.join("; ")}.` : "None has been dropped."}`;
}

export class Audit {
  pollMs = 10_000;
  placeholder = "Name starts with …";
  table = new Table($("audit"), { kind: "record", columns: COLUMNS, cellsOf, keyOf: (record) => String(record.id) });

  constructor() {
    $("audit-filters").addEventListener("change", ({ target }) => go({ [target.name]: target.value.trim(), after: "" }));
    $("audit-filters").addEventListener("submit", (event) => event.preventDefault());
  }

  /** Put the filters of the URL in their fields. */
  navigated() {
    for (const field of $("audit-filters").elements) {
      const value = route.query[field.name] ?? "";
      if (field.value !== value) field.value = value;
    }
  }

  async read(isPoll) {
    const { q: name, kind, actor, from, to, after } = route.query;
    if (isPoll && after) return; // older pages do not change
    const filters = Object.entries({ name, kind, actor, from: timeOf(from), to: timeOf(to), after }).filter(([, value]) => value);
    try {
      const { records, next, retention } = await fetchJson(`api/v1/audit?${new URLSearchParams([...filters, ["limit", PAGE_SIZE]])}`);
      const none = records.length ? "" : filters.length ? "No record matches the filters. " : "There are no records. ";
      this.table.set(records, [none, retentionOf(retention)], next ?? "");
    } catch (error) {
      this.table.fail(error, "The audit trail needs a token with the rule “operate”.");
    }
  }

  fill(id) {
    const record = this.table.find(id);
    return record && drawDetails(`Record ${record.id}`, cellsOf(record).map((text, place) => [Object.values(COLUMNS)[place], text ? [text] : []]));
  }
}
