// Check results. The watch does not carry them, so they are loaded for what is displayed.

import { ApiError, fetchJson, now, servicePathOf } from "./api.js";
import { redraw } from "./controls.js";
import { element, printable, printableLines, span } from "./text.js";

const OUTPUT_CHARS = 4096;
export const MARKS = {
  host: "its host does not respond",
  port: "its port has closed",
  port_unconfirmed: "its port was closed when its agent last reported",
  probe: "the last probe of its check failed",
  queue: "its port has stopped accepting connections",
};
const SEVERITY = ["critical", "warning", "unknown", "passing"];

const bySeverity = (checks) => checks.toSorted((first, second) => SEVERITY.indexOf(first.status) - SEVERITY.indexOf(second.status));

/** Load `instance.results` unless they are newer than `maxAgeMs`. They have an `error` if the node refused. */
export async function loadResults(instance, maxAgeMs) {
  if (performance.now() - instance.results?.at < maxAgeMs) return;
  let results;
  try {
    [results] = (await fetchJson(`${servicePathOf(instance.namespace, instance.service)}/checks?id=${encodeURIComponent(instance.id)}`)).instances;
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    results = { error: error.message };
  }
  instance.results = { checks: [], ...results, at: performance.now() };
}

/** Say why the own status of an instance is not ready, or return "". `discovery run` probes by itself, and reports only the status. */
export function whyNotReady({ status, own_status: own = status, checks, node, mirror, meta = {} }) {
  if (own !== "not_ready" || mirror) return "";
  if (checks || meta["checked.by"]) return "a check fails, or has not passed yet";
  if (node) return "a check fails, or it was set to not ready";
  return "it was reported as not ready";
}

/** Describe in one line the mark or the worst check of an instance, or return "" if it has no problem. */
export function problemOf(instance) {
  if (instance.suspect && instance.status === "ready") return MARKS[instance.suspect];
  if (instance.inactive) return "another host is active";
  const [worst, ...others] = bySeverity(instance.results?.checks ?? []).filter((check) => check.status === "critical" || check.status === "warning");
  if (!worst) return whyNotReady(instance);
  const output = (worst.output || worst.notes || worst.status).trim().split("\n")[0];
  // The output of a native check starts with its target, which would push the cause out of a narrow column.
  const cause = instance.results.consul ? `${worst.name || worst.id}: ${output}` : output.replace(/^(\w+) \S+: /, "$1 check: ");
  const text = worst.type === "agent" ? `host ${instance.node ?? ""} failed` : cause;
  return others.length ? `${text} (+${others.length})` : text;
}

/** Fill a list with checks and their output, worst first. */
export function drawChecks(list, checks) {
  const lines = bySeverity(checks).map((check) => ({ ...check, about: aboutOf(check) }));
  redraw(list, lines, () => lines.map(({ id, name, status, output, notes, about }) => {
    const item = element("li.check", element("b", printable(name || id)), element("span.status", status));
    item.dataset.status = status;
    if (about) item.append(element("p", printable(about)));
    if (notes) item.append(element("p", printable(notes, 600)));
    if (output) item.append(element("pre", printableLines(output.slice(0, OUTPUT_CHARS).replaceAll("\r\n", "\n").trimEnd(), OUTPUT_CHARS)));
    return item;
  }));
}

function aboutOf({ type, scope, agent, since }) {
  const seconds = since && (now() - Date.parse(since)) / 1000;
  const age = since && (seconds < 120 ? "changed just now" : `changed ${span(seconds)} ago`);
  return [type, scope === "node" && "check of the host", agent && `run by ${agent}`, age].filter(Boolean).join(" · ");
}
