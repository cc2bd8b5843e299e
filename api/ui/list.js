// The rows of the instance table: a service, a live instance with its remaining lease, or a failed one with the reason.

import { fetchJson, now } from "./api.js";
import { problemOf } from "./checks.js";
import { labelOf, reasonOf } from "./events.js";
import { stateOf } from "./registry.js";
import { outcomeOf } from "./selection.js";
import { originOf } from "./syncs.js";
import { count, element, setText, printable, span } from "./text.js";

const LATE_FRACTION = 0.5; // of the TTL remains; a healthy client has sent two heartbeats by then
const CRITICAL_FRACTION = 0.2;
const LEASES_MAX = 30; // per request, because the names go in the URL

const cell = (name, ...children) => {
  const node = element(`span.${name}`, ...children);
  node.role = name === "name" ? "rowheader" : "gridcell";
  return node;
};

const rowOf = (kind, ...cells) => {
  const node = element(`div.row.${kind}`, ...cells);
  node.role = "row";
  return node;
};

export function make(row) {
  if (row.instance) {
    const lease = cell("lease", element("span.bar", element("span")), element("span.left"));
    return rowOf("instance", cell("name"), cell("address"), cell("status"), lease, cell("share"), cell("location"), cell("about"));
  }
  if (row.event) return rowOf("dead", cell("name"), cell("address"), cell("status"), cell("lease"), cell("share"), cell("location"), cell("about"));
  return rowOf("service", cell("name", element("b"), element("span")), cell("address"), cell("status"));
}

export function fill(target, row) {
  if (row.instance) fillInstance(target, row.instance, row.service);
  else if (row.event) fillDead(target, row.event);
  else fillService(target, row.service);
}

/** Name the state of an instance. */
export function nameOf(instance) {
  const state = stateOf(instance);
  if (instance.status === "ready" && instance.suspect) return "suspect";
  if (instance.inactive) return "inactive";
  return state === "drained" ? instance.status : state;
}

/** Return the name that its users know: that of a container, or a Consul ID for which the registry has derived another one. */
export function titleOf({ id, consul, host, meta = {}, container }) {
  if (container) return container.name; // of an event
  if (meta["container.name"]) return [meta["container.name"], host ?? meta["container.host"]].filter(Boolean).join(" · ");
  return consul && consul.id !== id ? `${consul.id} · ${consul.node}` : id;
}

/** Return the length of the longest ID in the rows, for the width of its column. */
export const longestId = (rows) => rows.reduce((chars, { instance, event }) => Math.max(chars, titleOf(instance ?? event ?? { id: "" }).length), 0);

/** Format the cluster address or else the first address, and the first port, followed by the number of other ports. */
export function formatEndpoint(instance) {
  const address = instance.meta["container.cluster_address"] ?? instance.addresses[0];
  const host = address.includes(":") ? `[${address}]` : address;
  const ports = instance.ports.map((port) => port.port);
  if (!ports.length) return address;
  return `${host}:${ports[0]}${ports.length > 1 ? ` +${ports.length - 1}` : ""}`;
}

/** Return the remaining lease time in seconds, or `null` until the leader has reported it. */
export function remaining(instance) {
  if (!instance.left) return null;
  return Math.max(0, instance.left.seconds - (performance.now() - instance.left.at) / 1000);
}

/** Refresh the remaining lease times of the instances in these rows. */
export async function loadLeases(rows, registry) {
  const seen = rows.filter((row) => row.instance?.lease).map((row) => row.instance);
  const batches = [...Map.groupBy(seen, (instance) => instance.namespace)].flatMap(([namespace, all]) =>
    Array.from({ length: Math.ceil(all.length / LEASES_MAX) }, (_, part) =>
      [namespace, all.slice(part * LEASES_MAX, (part + 1) * LEASES_MAX)]));
  for (const [namespace, instances] of batches) {
    const names = instances.map((each) => `${each.service}/${each.id}`).join();
    const { leases } = await fetchJson(`api/v1/namespaces/${namespace}/leases?instances=${names}`);
    const at = performance.now();
    for (const { service, id, remaining } of leases) {
      const instance = registry.services.get(`${namespace}/${service}`)?.live.get(id);
      if (instance) instance.left = remaining === null ? null : { seconds: remaining, at };
    }
  }
}

function fillInstance(target, instance, service) {
  const [name, address, status, lease, share, location, about] = target.children;
  setText(name, printable(titleOf(instance)));
  name.title = name.textContent;
  setText(address, printable(formatEndpoint(instance)));
  const state = stateOf(instance);
  setText(status, nameOf(instance));
  const problem = state === "ready" ? "" : printable(problemOf(instance));
  setText(about, problem || printable([originOf(instance), ...instance.tags].filter(Boolean).join(" · "), 120));
  about.title = problem;
  target.classList.toggle("explained", Boolean(problem));
  target.dataset.status = state;
  fillLease(lease, instance);
  const outcome = outcomeOf(service, instance);
  setText(share, outcome.label);
  [share.title, share.dataset.state] = [outcome.text, outcome.state];
  setText(location, printable([instance.host, instance.locality].filter(Boolean).join(" · ")));
  location.title = location.textContent;
}

/** Animate the bar over one second to the value that the lease will have then. */
function fillLease(target, instance) {
  const [bar, left] = target.children;
  const seconds = remaining(instance);
  const ttl = instance.lease?.ttl;
  const part = ttl && seconds !== null ? seconds / ttl : null;
  bar.hidden = !ttl;
  target.dataset.state = part === null ? "unknown" : part < CRITICAL_FRACTION ? "last" : part < LATE_FRACTION ? "late" : "good";
  bar.firstChild.style.transform = `scaleX(${part === null ? 1 : Math.max(0, seconds - 1) / ttl})`;
  setText(left, !instance.lease ? "no expiry" : part === null ? "…" : span(Math.ceil(seconds)));
}

function fillDead(target, event) {
  const [name, address, status, , , , about] = target.children;
  setText(name, printable(titleOf(event)));
  name.title = printable(event.id);
  setText(address, printable(event.container?.address ?? ""));
  setText(status, event.kind === "check_failed" ? "failed" : labelOf(event));
  const age = `${span((now() - Date.parse(event.time)) / 1000)} ago`;
  setText(about, [age, printable(reasonOf(event))].filter(Boolean).join(": "));
  about.title = about.textContent;
}

function fillService(target, service) {
  const [name, address, status] = target.children;
  setText(name.firstChild, service.title);
  setText(name.lastChild, service.namespace === "default" ? "" : service.namespace);
  setText(address, dnsOf(service));
  setText(status, health(service));
  target.dataset.health = service.down || service.critical ? "bad" : service.ready < service.size ? "some" : "all";
}

function dnsOf(service) {
  const [first] = service.live.values();
  if (service.settings?.type === "external") return `→ ${service.settings.external_name}`;
  return [service.address, first?.dns[0]].filter(Boolean).join(" · ");
}

/** Summarize the health of a service. */
function health(service) {
  const size = service.size;
  if (!size) return service.down ? "all failed" : service.settings?.type === "external" ? "external" : "no instances";
  return service.ready === size ? `${count(size)} ready` : `${service.ready} of ${size} ready`;
}
