// Status texts: the summary line, the alert, and the explanation of an empty table.

import { ApiError, node } from "./api.js";
import { $, askForToken, button, link, redraw } from "./controls.js";
import { hashOf } from "./route.js";
import { clock, count, element, many, setText, printable } from "./text.js";

const DOWN_NAMED = 3;
const FILTERS = {
  all: { label: "All", counter: "size", none: "Nothing" },
  critical: { label: "Critical", counter: "critical", none: "No instance is critical: nothing" },
  warning: { label: "Warning", counter: "warning", none: "No check warns: nothing" },
  drained: { label: "Drained", counter: "drained", none: "No instance is drained: nothing" },
  failed: { label: "Failed", counter: "missing", none: "No instance failed in the last 15 minutes: nothing" },
};
const STATUSES = ["critical", "warning", "drained", "failed", "suspect", "inactive", "passing", "ready", "not_ready", "draining", "maintenance"];
const STATE_LABELS = { refused: "access denied", lost: "disconnected", wait: "connecting", stale: "stale", live: "live" };

const UNAVAILABLE = { refused: "A token is required to view this registry", lost: "The registry cannot be read" };

/** Return the filter with this name, or "all" if there is none. */
export const filterOf = (name) => (Object.hasOwn(FILTERS, name) ? name : "all");

/** A key of STATE_LABELS. */
export function stateOf({ error, live, unreachable }, registry, cluster) {
  if (error instanceof ApiError && error.isAuthError) return "refused";
  if (!live || unreachable) return registry.synced || error ? "lost" : "wait";
  return cluster.leaderless ? "stale" : "live";
}

/** `asOf`: the time of the last contact, if the node is unreachable. */
export function drawSummary(state, registry, view, asOf) {
  const parts = registry.synced ? summary(registry) : [["", UNAVAILABLE[state] ?? "Loading the registry …"]];
  if (view.scope && registry.synced) parts[0][1] = `${view.scope}: ${parts[0][1]}`;
  if (asOf && registry.synced) parts[0][1] = `At ${clock(asOf, asOf)}: ${parts[0][1]}`;
  redraw($("summary"), parts, () => parts.flatMap(([style, text], place) => [place ? ", " : "", style ? element(`span.${style}`, text) : text]));
  drawDown(registry.downServices, registry.downCount);
  const counts = view.selected ? registry.services.get(view.selected) : registry;
  for (const control of $("show").children) {
    const { label, counter } = FILTERS[control.dataset.show];
    const number = counts?.[counter] ?? 0;
    setText(control, `${label} ${count(number)}`);
    [control.dataset.some, control.ariaPressed] = [String(number > 0), String(control.dataset.show === view.show)];
  }
  const consulName = registry.services.get(view.selected)?.consulName;
  const title = view.selected.replace(/^default\//, "") || "All services";
  setText($("instances-title"), consulName ? `${printable(consulName)} (${title})` : title);
}

/** Return the parts of the headline, each with its style. */
function summary(registry) {
  const { size, ready, critical, warning, missing } = registry;
  if (registry.hasOnlyNodes && !missing) return [["", size ? "Only the nodes themselves are registered" : "No instances are registered"]];
  const all = size === 1 ? "1 instance is ready" : `All ${count(size)} instances are ready`;
  return [
    ["", !size ? "No instance is left" : ready === size ? all : `${count(ready)} of ${many(size, "instance is", "instances are")} ready`],
    critical && ["bad", `${count(critical)} critical`],
    warning && ["late", many(warning, "warning")],
    missing && ["bad", `${count(missing)} failed in the last 15 minutes`],
  ].filter(Boolean);
}

/** Name the services without a ready instance, which is the most urgent problem. */
function drawDown(services, total) {
  const named = services.slice(0, DOWN_NAMED).map(({ key, title, namespace }) => [namespace === "default" ? title : key, hashOf(key)]);
  const more = total > DOWN_NAMED ? ` and ${many(total - DOWN_NAMED, "more service")}` : "";
  redraw($("down"), [named, more], () =>
    (named.length ? [...named.flatMap((each, place) => [place ? ", " : "No ready instance in ", link(...each)]), more] : []));
}

/** Display the chosen scope. `namespaces` are the choices of a token that can read everything, and otherwise false. */
export function drawScope(scope, namespaces) {
  const names = [...new Set(["", ...(namespaces || []), scope])];
  if (namespaces) redraw($("scope"), names, () => names.map((name) => new Option(printable(name) || "All namespaces", name)));
  if ($("scope").value !== scope) $("scope").value = scope;
  $("scope").hidden = !$("scope").length;
}

export function drawNotice(state, { error, registry, cluster }) {
  setText($("live"), STATE_LABELS[state]);
  $("live").dataset.state = document.body.dataset.link = state;
  let parts;
  if (state === "refused") parts = deniedNotice(error);
  else if (state === "lost") parts = disconnectedNotice(error, registry, cluster);
  else parts = [loadNotice(registry.error) || cluster.warning];
  const text = parts.map((part) => part.textContent ?? part).join("");
  if ($("notice").textContent !== text) $("notice").replaceChildren(...parts);
  $("notice").hidden = !text;
}

function loadNotice(error) {
  if (!error) return "";
  return `Cannot load this view. ${error instanceof ApiError ? printable(error.message, 600) : "The node is not responding."}`;
}

function deniedNotice(error) {
  return [`${printable(error.message, 600)} `, button("Enter a token…", () => askForToken(error.message))];
}

function disconnectedNotice(error, registry, cluster) {
  const others = cluster.others.flatMap((member) => [" ", link(member.id, `${member.http}/ui${location.hash}`)]);
  const problem = error instanceof ApiError ? `reports: ${printable(error.message, 600).replace(/\.?$/, ".")}` : "is not responding.";
  const hint = registry.synced ? " Showing the last known state and retrying." : "";
  return [`${node.id || "The node"} ${problem}${hint}`, ...(others.length ? [" Other nodes:", ...others] : [])];
}

/** Explain why there are no rows, or how to register the first service. */
export function drawEmpty(rows, registry) {
  const { view } = registry;
  const first = registry.hasOnlyNodes && !registry.missing && !view.find && !view.selected && view.show === "all";
  $("empty").hidden = !registry.synced || Boolean(rows && !first);
  $("table").hidden = registry.synced && !rows;
  if ($("empty").hidden) return;
  if (first) return drawFirstSteps();
  const isUnknown = (word) => word.startsWith("status:") && !STATUSES.some((status) => `status:${status}`.startsWith(word));
  const unknown = view.find.split(/\s+/).find(isUnknown);
  if (unknown) return setText($("empty"), `“${printable(unknown)}” is not a status. Use one of: ${STATUSES.join(", ")}.`);
  setText($("empty"), `${FILTERS[view.show].none} to show${view.find ? ` for “${printable(view.find)}”` : " here"}.`);
}

function drawFirstSteps() {
  if ($("empty").querySelector("code")) return;
  const place = `${location.origin}/api/v1/namespaces/default/services/web/instances/web-0`;
  const sample = `curl -X PUT ${place} -d '{"address": "10.0.0.7", "ports": {"http": 8080}}'`;
  $("empty").replaceChildren(element("p", "No service has registered yet. This registers an instance for 15 seconds:"), element("code", sample));
}
