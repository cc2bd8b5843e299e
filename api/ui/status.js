// Status texts: the summary line, the alert, and the explanation of an empty table.

import { ApiError, node } from "./api.js";
import { $, askForToken, button } from "./controls.js";
import { clock, count, element, setText, printable } from "./text.js";

const EMPTY = { size: 0, ready: 0, missing: 0 };
const STATE_LABELS = { refused: "access denied", lost: "disconnected", wait: "connecting", stale: "stale", live: "live" };

const UNAVAILABLE = { refused: "A token is required to view this registry", lost: "The registry cannot be read" };

/** A key of STATE_LABELS. */
export function stateOf(link, registry, cluster) {
  if (link.error instanceof ApiError && link.error.isAuthError) return "refused";
  if (!link.live || link.unreachable) return registry.synced || link.error ? "lost" : "wait";
  return cluster.leaderless ? "stale" : "live";
}

/** Return whether only the nodes themselves are registered. */
const onlyNodes = (registry) => registry.synced && registry.sorted.every((service) => service.namespace === "system");

/** `asOf`: the time of the last contact, if the node is unreachable. */
export function drawSummary(state, registry, view, asOf) {
  const text = registry.synced ? summary(registry) : UNAVAILABLE[state] ?? "Loading the registry …";
  setText($("summary"), asOf && registry.synced ? `At ${clock(asOf, asOf)}: ${text}` : text);
  const { size, ready, missing } = view.selected ? registry.services.get(view.selected) ?? EMPTY : registry;
  const [all, unready, dead] = $("show").children;
  setText(all, `All ${count(size)}`);
  setText(unready, `Not ready ${count(size - ready)}`);
  setText(dead, `Failed ${count(missing)}`);
  dead.dataset.some = String(missing > 0);
  const consulName = registry.services.get(view.selected)?.consulName;
  const title = view.selected.replace(/^default\//, "") || "All services";
  setText($("instances-title"), consulName ? `${printable(consulName)} (${title})` : title);
}

function summary(registry) {
  const { size, ready, missing } = registry;
  if (onlyNodes(registry) && !missing) return size ? "Only the nodes themselves are registered" : "No instances are registered";
  const all = size === 1 ? "1 instance is ready" : `All ${count(size)} instances are ready`;
  const text = !size ? "No instance is left" : ready === size ? all : `${count(ready)} of ${count(size)} instances are ready`;
  return missing ? `${text}, ${count(missing)} failed in the last 15 minutes${emptiedServices(registry)}` : text;
}

/** Name the services that have lost all their instances, which is the most urgent problem. */
function emptiedServices(registry) {
  const names = registry.sorted.filter((service) => !service.size && service.missing).map((service) => service.title);
  const more = names.length > 3 ? ` and ${count(names.length - 3)} more services` : "";
  return names.length ? `: no instances left in ${names.slice(0, 3).join(", ")}${more}` : "";
}

export function drawNotice(state, { link, registry, cluster }) {
  setText($("live"), STATE_LABELS[state]);
  $("live").dataset.state = document.body.dataset.link = state;
  const parts =
    state === "refused" ? deniedNotice(link.error) : state === "lost" ? disconnectedNotice(registry, cluster) : [cluster.warning];
  const text = parts.map((part) => part.textContent ?? part).join("");
  if ($("notice").textContent !== text) $("notice").replaceChildren(...parts);
  $("notice").hidden = !text;
}

function deniedNotice(error) {
  return [`${printable(error.message, 600)} `, button("Enter a token…", () => askForToken(error.message))];
}

function disconnectedNotice(registry, cluster) {
  const others = cluster.others.flatMap((member) => {
    const other = element("a", member.id);
    other.href = `${member.http}/ui${location.hash}`;
    return [" ", other];
  });
  const hint = registry.synced ? " Showing the last known state and retrying." : "";
  return [`${node.id || "The node"} is not responding.${hint}`, ...(others.length ? [" Other nodes:", ...others] : [])];
}

/** Explain why there are no rows, or how to register the first service. */
export function drawEmpty(rows, registry, view) {
  const first = onlyNodes(registry) && !registry.missing && !view.find && !view.selected && view.show === "all";
  $("empty").hidden = !registry.synced || Boolean(rows && !first);
  $("table").hidden = registry.synced && !rows;
  if ($("empty").hidden) return;
  if (first) return drawFirstSteps();
  const none = { all: "Nothing", unready: "All instances are ready: nothing", dead: "No instance failed in the last 15 minutes: nothing" };
  setText($("empty"), `${none[view.show]} to show${view.find ? ` for “${printable(view.find)}”` : " here"}.`);
}

function drawFirstSteps() {
  if ($("empty").querySelector("code")) return;
  const place = `${location.origin}/api/v1/namespaces/default/services/web/instances/web-0`;
  const sample = `curl -X PUT ${place} -d '{"address": "10.0.0.7", "ports": {"http": 8080}}'`;
  $("empty").replaceChildren(element("p", "No service has registered yet. This registers an instance for 15 seconds:"), element("code", sample));
}
