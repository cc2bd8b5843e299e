// The displayed part of the registry. The node counts, searches and sorts, and sends one page of each list.

import { batchesOf, fetchJson, now } from "./api.js";
import { siteOf } from "./syncs.js";
import { printable } from "./text.js";

const REMEMBERED_MS = 15 * 60_000; // how long a failed instance is listed
const PAGE_SIZE = 200;
const SERVICE_KEY = /^[\w@-]+\/[\w-]+$/;
const NOTHING = { services: [], instances: [], failures: [] };

const STATES = { ready: "ready", not_ready: "critical", draining: "drained", maintenance: "drained" };

/** Return the state of an instance: ready, warning (a check warns, or it is newly suspect), critical or drained. */
export function stateOf(instance) {
  if (instance.has_failed) return "critical";
  return instance.status === "ready" && (instance.warning || instance.suspect) ? "warning" : STATES[instance.status];
}

/** Return NAMESPACE/SERVICE for an instance, an event or an outage. */
export const serviceKeyOf = ({ namespace, service }) => `${namespace}/${service}`;

/** Return the parameters that select "", NAMESPACE, NAMESPACE/SERVICE or NAMESPACE/SERVICE/ID. */
export function queryOf(name) {
  const [namespace, service, id] = name.split("/");
  return withoutEmpty({ namespace, service, id });
}

/** Return whether a text from the URL has the form NAMESPACE/SERVICE. */
export const isServiceKey = (text) => SERVICE_KEY.test(text);

const withoutEmpty = (query) => Object.fromEntries(Object.entries(query).filter(([, value]) => value));

/** Return the overview of services, instances or hosts. */
export function fetchOverview(overview, query) {
  const from = new Date(now() - REMEMBERED_MS).toISOString();
  return fetchJson(`api/v1/instances?${new URLSearchParams(withoutEmpty({ overview, from, limit: PAGE_SIZE, ...query }))}`);
}

/** Return the counts of those of the named services that exist, by NAMESPACE/SERVICE. */
export async function fetchCounts(keys, query) {
  const found = new Map();
  if (!keys.length) return found;
  for (const batch of batchesOf(keys)) {
    const { services } = await fetchOverview("services", { ...query, services: batch.join() });
    for (const { namespace, name, counts } of services) found.set(`${namespace}/${name}`, countsOf(counts));
  }
  return found;
}

/** `ready` includes the instances with a warning. `missing` are those that failed recently and have not come back. */
export function countsOf({ passing = 0, warning = 0, critical = 0, drained = 0, failed = 0 }) {
  const ready = passing + warning;
  return { size: ready + critical + drained, ready, warning, critical, drained, missing: failed };
}

/** A service with its counts. `live` has only its displayed instances, by ID. */
class Service {
  live = new Map();
  settings = null;
  address = ""; // its service address
  details = null; // its tags and mesh ports, while it is selected
  absentCallers = []; // its allowed callers that match no service
  outage = null; // its entry in the cluster's list of outages
  changes = 0; // grows whenever its selection may have changed
  selection = null; // the last result of its policy
  sites = []; // its instance counts at other sites
  sitesAt = -Infinity;
  consulName = ""; // the original name, if it differs from the label
  #index = 0;

  constructor(namespace, name) {
    this.namespace = namespace;
    this.name = name;
    this.key = `${namespace}/${name}`;
    this.site = siteOf(namespace);
  }

  update({ counts, index, settings = null, address = "", consul_name: consulName = "" }) {
    Object.assign(this, countsOf(counts));
    if (index !== this.#index) this.changes += 1;
    this.#index = index;
    this.settings = settings;
    this.address = address;
    this.consulName = consulName === this.name ? "" : consulName;
  }

  /** Replace the displayed instances, and keep the lease times and check results that still apply. */
  setInstances(instances) {
    this.live = new Map(instances.map((loaded) => {
      const before = this.live.get(loaded.id);
      const instance = { ...loaded, stamp: JSON.stringify(loaded) };
      if (before?.stamp === instance.stamp) return [instance.id, before];
      if (before?.lease?.id === instance.lease?.id) instance.left = before?.left;
      if (before?.status === instance.status && before.results) instance.results = { ...before.results, at: -Infinity };
      return [instance.id, instance];
    }));
  }

  /** The name that its users know. */
  get title() {
    return printable(this.consulName || this.name);
  }

  /** Whether it should have a ready instance, but has none. Only the cluster knows whether the others were lost. */
  get down() {
    return !this.ready && (this.critical > 0 || this.outage?.state === "down");
  }
}

const ignoreInvalidName = (error) => (error.status === 400 ? NOTHING : Promise.reject(error));

/** Return the overviews that a view displays: the `top` services, the `sidebar`, the `table`, the `service` and the `dialog`. */
export async function fetchScreen({ scope, selected, find, show, after, servicesAfter, instance }) {
  const search = show === "all" ? find : `${find} status:${show}`;
  const sidebar = { search: find && !selected ? search : "", after: servicesAfter };
  const opened = queryOf(instance);
  const top = fetchOverview("services", queryOf(scope));
  const service = isServiceKey(selected) ? fetchOverview("services", queryOf(selected)).catch(ignoreInvalidName) : NOTHING;
  const ignoreInvalidService = async (error) => {
    if (selected && await service === NOTHING) return NOTHING;
    throw error;
  };

  const requests = { top, sidebar: top, table: NOTHING, service, dialog: NOTHING };
  if (sidebar.search || sidebar.after) requests.sidebar = fetchOverview("services", { ...queryOf(scope), ...sidebar });
  if (!selected || isServiceKey(selected)) {
    requests.table = fetchOverview("instances", { ...queryOf(selected || scope), search, after }).catch(ignoreInvalidService);
  }
  if (opened.id) requests.dialog = fetchOverview("instances", opened).catch(ignoreInvalidName);

  const overviews = await Promise.all(Object.entries(requests).map(async ([name, request]) => [name, await request]));
  return Object.fromEntries(overviews);
}

/** The counts of the watched scope, and the services and instances of one view. */
export class Registry {
  services = new Map();
  view = null; // what `screen` was loaded for
  screen = null;
  error = null; // why the last load failed
  sidebar = []; // services
  rows = []; // each service of the table, followed by its instances
  downServices = [];
  downCount = 0; // may exceed those that are known by name
  surroundings = {}; // the `calls` of the service `key`, and the `projects`
  #outages = { services: [], down: 0 };

  constructor() {
    Object.assign(this, countsOf({}));
  }

  get synced() {
    return this.screen !== null;
  }

  /** Whether only the nodes themselves are registered. */
  get hasOnlyNodes() {
    return this.synced && [...this.services.values()].every((service) => service.namespace === "system");
  }

  surroundingsOf(key) {
    return this.surroundings.key === key ? this.surroundings : {};
  }

  /** Return whether the loaded rows are those of this view. */
  shows(view) {
    return ["selected", "find", "show", "after"].every((name) => view[name] === this.view?.[name]);
  }

  setScreen(view, screen) {
    Object.assign(this, { view, screen }, countsOf(screen.top.totals));
    this.#build();
  }

  /** Take the body of /api/v1/outages. A service that has lost all its instances stays listed while it has one. */
  setOutages(outages) {
    this.#outages = outages;
    if (this.synced) this.#build();
  }

  #build() {
    const { scope, selected, find, servicesAfter } = this.view;
    this.#buildServices();
    this.downServices = [...this.services.values()].filter((service) => service.down);
    this.downCount = Math.max(this.downServices.length, scope ? 0 : this.#outages.down);
    const lost = this.downServices.filter((service) => !service.size && !service.missing);
    const matching = lost.filter((service) => find.split(/\s+/).every((word) => service.key.includes(word)));
    const leading = find && !selected ? matching : this.downServices;
    this.sidebar = this.#servicesOf(this.screen.sidebar, servicesAfter ? [] : leading);
    this.#buildRows(matching.filter((service) => !selected || service.key === selected));
  }

  #buildServices() {
    const { top, sidebar, table, service: chosen, dialog } = this.screen;
    const { scope } = this.view;
    const inScope = this.#outages.services.filter((outage) => !scope || `${serviceKeyOf(outage)}/`.startsWith(`${scope}/`));
    const outages = new Map(inScope.map((outage) => [serviceKeyOf(outage), outage]));
    // The overviews with settings come last, so that their entries count.
    const listed = [top, sidebar, table, chosen, dialog].flatMap((page) => page.services);
    const summaries = new Map(listed.map((each) => [`${each.namespace}/${each.name}`, each]));
    for (const [key, { namespace, service: name, state, not_ready: unready, suspect = 0, draining, maintenance }] of outages) {
      const critical = unready + suspect;
      if (state === "down" && !summaries.has(key)) summaries.set(key, { namespace, name, counts: { critical, drained: draining + maintenance } });
    }
    const instances = Map.groupBy([...table.instances, ...dialog.instances], serviceKeyOf);
    this.services = new Map([...summaries].map(([key, summary]) => {
      const service = this.services.get(key) ?? new Service(summary.namespace, summary.name);
      service.update(summary);
      service.setInstances(instances.get(key) ?? []);
      service.outage = outages.get(key) ?? null;
      service.details = key === this.view.selected ? chosen.details : null;
      return [key, service];
    }));
  }

  #servicesOf(page, leading) {
    const listed = page.services.map(({ namespace, name }) => this.services.get(`${namespace}/${name}`));
    return [...new Set([...leading, ...listed])];
  }

  /** `lost` are the matching services of which only an outage is left. */
  #buildRows(lost) {
    const { table } = this.screen;
    const showsLost = !this.view.after && ["all", "failed"].includes(this.view.show);
    const failures = Map.groupBy(table.failures, serviceKeyOf);
    const instances = Map.groupBy(table.instances, serviceKeyOf);
    this.rows = this.#servicesOf(table, showsLost ? lost : []).flatMap((service) => [
      { key: service.key, service },
      ...(failures.get(service.key) ?? []).map((event) => ({ key: `${service.key}/${event.id} ${event.revision}`, service, event })),
      ...(instances.get(service.key) ?? []).map(({ id }) => ({ key: `${service.key}/${id}`, service, instance: service.live.get(id) })),
    ]);
  }
}
