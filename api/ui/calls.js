// Who calls whom: the counts of the hosts, in words. Also the callers on a service's page, and in the dialog of a change.

import { ApiError, fetchJson, now } from "./api.js";
import { $, link, redraw } from "./controls.js";
import { serviceKeyOf } from "./registry.js";
import { hashOf } from "./route.js";
import { brief, count, element, many, printable, setText, span } from "./text.js";

const CURRENT_MS = 5 * 60_000; // a refusal has ended if none has followed for this long
const ADMITTED_MS = 30_000; // or if the caller still connects this long after it
const DIALOG_WAIT_MS = 4000; // a drain must not wait long for the names of its callers
const LISTED_MAX = 100;
const SERVICES_MAX = 20; // whose callers a dialog names

const KINDS = { host: "host programs", container: "other containers", hidden: "hidden services" };
const REASONS = {
  private: "the project is private",
  other_network: "no shared network",
  port_not_open: "the port is not open to other hosts",
  no_instance: "no ready instance",
  closed: "nothing listens",
};
const DENIALS = ["private", "other_network", "port_not_open"];

/** Return the calls of the cluster, a `namespace` or its `service`. If the node refuses, there are none, and an `error`. */
export async function fetchCalls(query = {}, options = {}) {
  try {
    return await fetchJson(`api/v1/calls?${new URLSearchParams(query)}`, options);
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    return { calls: [], error: error.status === 404 ? "This node's release counts none." : error.message };
  }
}

/** Return "refused" while a caller is being refused, "ended" if it never got through and has given up, or else "allowed". */
export function stateOf({ connections, refused, last_seen_ms: seenMs, last_refused_ms: refusedMs }) {
  const hasEnded = now() - refusedMs > CURRENT_MS || seenMs - refusedMs > ADMITTED_MS;
  if (refused && !hasEnded) return "refused";
  return refused < connections ? "allowed" : "ended";
}

/** Return the calls that are being refused, followed by the others. */
export const refusedFirst = (calls) => calls.toSorted((a, b) => (stateOf(b) === "refused") - (stateOf(a) === "refused"));

/** Format a past time without seconds, which would change the page at each poll. */
export function ago(timeMs) {
  const seconds = (now() - timeMs) / 1000;
  return seconds < 120 ? "just now" : `${span(seconds)} ago`;
}

export const shortNameOf = (item) => serviceKeyOf(item).replace(/^default\//, "");
export const calledNameOf = (call) => (call.service ? shortNameOf(call) : call.address);

/** Name the kind of a caller that is no service. */
export const kindNameOf = ({ kind }) => KINDS[kind] ?? kind;

export function callerNameOf({ caller, hosts }) {
  if (caller.kind !== "service") return `${kindNameOf(caller)} on ${brief(hosts)}`;
  return caller.service ? shortNameOf(caller) : caller.namespace;
}

/** Say how often and why a caller was refused, and whether that goes on. Return "" if it never was. */
export function refusalOf(call) {
  if (!call.refused) return "";
  const reasons = Object.entries(call.reasons).sort((a, b) => b[1] - a[1]).map(([reason]) => REASONS[reason] ?? reason).join("; ");
  if (stateOf(call) === "refused") return `✕ ${count(call.refused)} refused: ${reasons}`;
  return `${count(call.refused)} refused, ended ${ago(call.last_refused_ms)}: ${reasons}`;
}

/** Return one sentence for each reason why the list of calls is incomplete. */
export function gapsOf({ error, silent_hosts: silent = [], truncated_hosts: truncated = [] }) {
  return [
    error && `Cannot read the calls. ${printable(error, 600)}`,
    silent.length && `Calls are missing from hosts that did not answer: ${brief(silent, LISTED_MAX)}.`,
    truncated.length && `Some calls are missing from hosts whose counts are full: ${brief(truncated)}.`,
  ].filter(Boolean);
}

/** Say which calls are never counted. */
export function unseenOf({ uncounted_hosts: hosts = [] }) {
  const named = hosts.length ? ` (${brief(hosts)})` : "";
  return "Not seen: calls that Docker carries on one bridge, calls to published ports or to a program's own address, "
    + `and calls from hosts without the container network${named}. A kept connection counts once.`;
}

/** Display the callers of the service NAMESPACE/SERVICE. `body` is undefined until they are loaded. */
export function drawCallers(key, body) {
  const calls = refusedFirst(body?.calls ?? []);
  $("callers").hidden = !calls.length && !body?.silent_hosts?.length;
  if ($("callers").hidden) return;
  const refused = new Set(calls.filter((call) => stateOf(call) === "refused").map(callerNameOf));
  setText($("callers-title"), `${many(new Set(calls.map(callerNameOf)).size, "caller")}${refused.size ? `, ${count(refused.size)} refused` : ""}`);
  const rows = calls.slice(0, LISTED_MAX).map((call) => ({
    name: printable(callerNameOf(call)),
    href: call.caller.service ? hashOf(serviceKeyOf(call.caller)) : "",
    facts: printable(`${call.port} · ${many(call.connections, "connection")} · ${ago(call.last_seen_ms)}`),
    refusal: printable(refusalOf(call)),
    state: stateOf(call),
  }));
  redraw($("callers-list"), rows, () => rows.map(({ name, href, facts, refusal, state }) => {
    const item = element("li", href ? link(name, href) : element("span", name), element("span.note", facts), element("span.refused", refusal));
    item.dataset.state = state;
    return item;
  }));
  const [namespace, service] = key.split("/");
  const notes = [calls.length > LISTED_MAX && `The first ${LISTED_MAX} rows are listed.`, ...gapsOf(body)].filter(Boolean);
  const mapHref = hashOf("/map", { project: namespace, q: service });
  redraw($("callers-note"), [notes, mapHref], () => [...notes.map((note) => `${note} `), link("Show on the map", mapHref)]);
}

/** A caller that finds no instance depends on the service, unlike one that was never let in. */
const isAdmitted = ({ connections, reasons }) => connections > DENIALS.reduce((sum, reason) => sum + (reasons[reason] ?? 0), 0);

/**
 * Return a function that gives the notes of a dialog on the callers of some services.
 *
 * It reads the calls once. Otherwise each new caller or silent host would make the dialog ask again.
 */
export function callerNotes(query = {}) {
  const loading = fetchCalls(query, { signal: AbortSignal.timeout(DIALOG_WAIT_MS) })
    .catch(() => ({ calls: [], error: "The node did not answer in time." }));
  return async (services) => {
    if (!services.length) return [];
    const body = await loading;
    const served = Map.groupBy(body.calls.filter(isAdmitted), serviceKeyOf);
    const called = services.map(serviceKeyOf).filter((key) => served.has(key));
    const notes = called.slice(0, SERVICES_MAX).map((key) => `Callers of ${key}: ${brief([...new Set(served.get(key).map(callerNameOf))], SERVICES_MAX)}.`);
    if (called.length > SERVICES_MAX) notes.push(`${many(called.length - SERVICES_MAX, "more service has", "more services have")} callers.`);
    if (!body.error) notes.push(`${called.length ? "There may be more callers" : "No caller is known, but there may be some"}: only calls through the container network are counted.`);
    return [...notes, ...gapsOf(body)];
  };
}
