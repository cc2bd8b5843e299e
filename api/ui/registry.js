// The client's copy of the registry: live instances from the watch, and failed instances from the events.

import { siteOf } from "./syncs.js";
import { printable } from "./text.js";

const FAILURES = new Set(["expired", "container_died", "check_failed"]);
const RETURNS = new Set(["registered", "deregistered", "drained", "revoked"]); // these events show that a failed instance had come back
const REMEMBERED_MS = 15 * 60_000;
const VALUE_CHARS = 200; // searchable characters of a metadata value

const STATES = { ready: "ready", not_ready: "critical", draining: "drained", maintenance: "drained" };

/** The IDs of the cluster's nodes; `null` until they are known. */
export const members = { ids: null };

/** Return whether an event is the end of a node that an operator has removed. */
export const isRemovedNode = ({ kind, namespace, service, id }) =>
  kind === "expired" && namespace === "system" && service === "discovery" && members.ids?.has(id) === false;

export const isFailure = (event) => FAILURES.has(event.kind) && !event.planned && !isRemovedNode(event);

/** Return the state of an instance: ready, warning (a check warns, or it is suspect), critical or drained. */
export const stateOf = (instance) => (instance.status === "ready" && (instance.warning || instance.suspect) ? "warning" : STATES[instance.status]);

/** The number of instances, in all and by state. `ready` includes those with a warning. */
class Counts {
  size = 0;
  ready = 0;
  warning = 0;
  critical = 0;
  drained = 0;

  /** Count an instance, if there is one, as added (`step` 1) or removed (-1). */
  count(instance, step) {
    if (!instance) return;
    const state = stateOf(instance);
    this.size += step;
    this[state] += step;
    if (state === "warning") this.ready += step;
  }
}

/** A service, with its `live` and `dead` (recently failed) instances by ID. */
class Service extends Counts {
  live = new Map();
  dead = new Map();
  settings = null;
  outage = null; // its entry in the cluster's list of outages
  changes = 0; // counts the lines of the watch
  selection = null; // the last result of its policy
  meshPorts = null; // its instances by their kinds of ports
  sites = []; // its instance counts at other sites
  sitesAt = -Infinity;
  consulName = ""; // the original name, if it differs from the label
  #order = null;

  constructor(namespace, name) {
    super();
    this.namespace = namespace;
    this.name = name;
    this.key = `${namespace}/${name}`;
    this.site = siteOf(namespace);
  }

  put(instance) {
    const before = this.live.get(instance.id);
    if (!before) this.#order = null;
    if (instance.consul) this.consulName = instance.consul.name === this.name ? "" : instance.consul.name;
    if (before?.lease?.id === instance.lease?.id) instance.left = before?.left;
    if (before?.status === instance.status && before.results) instance.results = { ...before.results, at: -Infinity };
    this.live.set(instance.id, instance);
    if (this.dead.get(instance.id)?.revision < instance.created_revision) this.dead.delete(instance.id);
  }

  remove(id) {
    this.#order = null;
    this.live.delete(id);
  }

  /** The live instances in natural order: web-2 before web-10. */
  get sorted() {
    return (this.#order ??= [...this.live.keys()].sort(ORDER.compare)).map((id) => this.live.get(id));
  }

  /** The events of recently failed instances that have not come back, newest first. */
  get missed() {
    return [...this.dead.values()].filter((event) => !this.live.has(event.id) && isFailure(event)).reverse();
  }

  /** The name that its users know. */
  get title() {
    return printable(this.consulName || this.name);
  }

  get missing() {
    return this.dead.size && this.missed.length;
  }

  /** Whether it should have a ready instance, but has none. Only the cluster knows whether the others were lost. */
  get down() {
    return !this.ready && (this.critical > 0 || this.outage?.state === "down");
  }

  /** How much attention it needs, from 0 for the most. */
  get urgency() {
    return this.down ? 0 : this.critical || this.missing ? 1 : this.warning ? 2 : 3;
  }

  get empty() {
    return !this.live.size && !this.settings && !this.dead.size && !this.outage;
  }
}

export const ORDER = new Intl.Collator("en", { numeric: true });

/** All services in the watched scope. */
export class Registry extends Counts {
  services = new Map();
  synced = false;
  #order = null;

  service(namespace, name) {
    const key = `${namespace}/${name}`;
    let found = this.services.get(key);
    if (!found) {
      found = new Service(namespace, name);
      this.services.set(key, found);
      this.#order = null;
    }
    return found;
  }

  /** Apply a line of the watch. */
  applyLine(line) {
    if (line.kind === "synced") this.synced = true;
    if (!line.service) return;
    const service = this.service(line.namespace, line.service);
    const before = service.live.get(line.id);
    service.changes += 1;
    if (line.resource === "service") service.settings = line.settings ?? null;
    else if (line.kind === "put") service.put(line.instance);
    else service.remove(line.id);
    for (const counts of [service, this]) {
      counts.count(before, -1);
      counts.count(line.instance, 1);
    }
    this.#removeIfEmpty(service);
  }

  /** Apply the next event. Failed instances are remembered for a while. */
  applyEvent(event, now) {
    if (RETURNS.has(event.kind)) this.services.get(`${event.namespace}/${event.service}`)?.dead.delete(event.id);
    if (!FAILURES.has(event.kind) || now - Date.parse(event.time) > REMEMBERED_MS) return;
    const service = this.service(event.namespace, event.service);
    if (!(service.live.get(event.id)?.created_revision > event.revision)) {
      service.dead.delete(event.id); // keeps the map in time order
      service.dead.set(event.id, event);
    }
  }

  /** Replace the outages. A service that has lost all its instances stays listed while it has one. */
  setOutages(outages) {
    for (const service of this.services.values()) service.outage = null;
    for (const outage of outages) this.service(outage.namespace, outage.service).outage = outage;
    for (const service of this.services.values()) this.#removeIfEmpty(service);
  }

  /** Forget old failures, and return whether there were any. */
  forget(now) {
    let changed = false;
    for (const service of this.services.values()) {
      for (const event of service.dead.values()) {
        if (now - Date.parse(event.time) <= REMEMBERED_MS) break;
        changed = service.dead.delete(event.id);
      }
      this.#removeIfEmpty(service);
    }
    return changed;
  }

  #removeIfEmpty(service) {
    if (service.empty && this.services.delete(service.key)) this.#order = null;
  }

  /** The services by name: first the local ones, then those of each other site. */
  get sorted() {
    return (this.#order ??= [...this.services.values()]
      .sort((a, b) => (a.site === b.site ? ORDER.compare(a.key, b.key) : a.site < b.site ? -1 : 1)));
  }

  /** The services by urgency, and then by name. */
  get urgent() {
    const groups = [[], [], [], []];
    for (const service of this.sorted) groups[service.urgency].push(service);
    return groups.flat();
  }

  /** The number of recently failed instances that have not come back. */
  get missing() {
    let total = 0;
    for (const service of this.services.values()) total += service.missing;
    return total;
  }
}

/** Return the searchable text of an instance or event in lower case. It is built on first use. */
function words(item) {
  return (item.words ??= [
    item.namespace, item.service, item.id, item.status ?? "", stateOf(item) ?? "", item.hostname ?? "", item.detail ?? "", item.node ?? "",
    item.host ?? "", item.locality ?? "", item.mirror?.sync ?? "", item.consul?.id ?? "",
    ...(item.addresses ?? []), ...(item.ports ?? []).map((port) => `${port.name ?? ""}:${port.port}`), ...(item.tags ?? []),
    ...Object.entries(item.meta ?? {}).map(([name, value]) => `${name}=${value.slice(0, VALUE_CHARS)}`),
  ].join(" ").toLowerCase());
}

/** Return whether an instance or event matches a word of the search. `status:` takes the start of a state, or Consul's name for it. */
function hasTerm(item, term) {
  if (!term.startsWith("status:")) return words(item).includes(term);
  const states = item.status ? [item.status, stateOf(item).replace("ready", "passing")] : ["failed"];
  return states.some((state) => `status:${state}`.startsWith(term));
}

/**
 * Return the table rows: each service followed by its matching instances.
 *
 * `selected`: the key of one service, or ""; `find`: text in lower case; `show`: all, failed or a state.
 */
export function rowsOf(registry, { selected, find, show }) {
  const terms = find.split(/\s+/).filter(Boolean);
  const rows = [];
  for (const service of selected ? [registry.services.get(selected)].filter(Boolean) : registry.urgent) {
    const names = terms.length ? [service.consulName.toLowerCase(), ...(service.settings?.aliases ?? [])].join(" ") : "";
    const fits = (item) => terms.every((word) => names.includes(word) || hasTerm(item, word));
    const live = service.sorted.filter((item) => (show === "all" || show === stateOf(item)) && fits(item));
    if (service.critical) live.sort((first, second) => (stateOf(second) === "critical") - (stateOf(first) === "critical"));
    const dead = (show === "all" || show === "failed") && service.dead.size ? service.missed.filter(fits) : [];
    const bare = !service.live.size && !service.dead.size && (show === "all" || (show === "failed" && service.down)) && terms.every((word) => `${service.key} ${names}`.includes(word));
    if (!live.length && !dead.length && !bare) continue;
    rows.push({ key: service.key, service });
    for (const event of dead) rows.push({ key: `${service.key}/${event.id} ${event.revision}`, service, event });
    for (const instance of live) rows.push({ key: `${service.key}/${instance.id}`, service, instance });
  }
  return rows;
}
