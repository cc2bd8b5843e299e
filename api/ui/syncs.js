// Syncs and other sites: which syncs run, which cannot reach their source, and where an instance comes from.

import { ApiError, fetchJson, now, servicePathOf } from "./api.js";
import { $, redraw } from "./controls.js";
import { clock, count, element, many, printable } from "./text.js";

const SITES_REUSE_MS = 2000;

let syncs = [];

/** Return the site of a mirror namespace, or "" for a local one. */
export const siteOf = (namespace) => namespace.split("@")[1] ?? "";

/** Return whether an instance is a copy, which only its source can change. */
export const isMirrored = (instance) => Boolean(instance.mirror || siteOf(instance.namespace));

/** Describe where an instance comes from, or return "" for one that was registered here. */
export function originOf(instance) {
  if (!isMirrored(instance)) return "";
  const sync = instance.mirror?.sync ?? `cluster/${siteOf(instance.namespace)}`;
  return `mirrored by ${printable(sync)}${syncs.some((each) => each.sync === sync && each.stale) ? " (stale)" : ""}`;
}

function stateOf({ stale, stale_since: since, replicas, instances }) {
  if (stale) return ["bad", since ? `stale since ${clock(Date.parse(since), now())}` : "stale"];
  return replicas ? ["good", many(instances, "instance")] : ["late", "not running"];
}

/** Load and display the syncs. A client that may not list them sees none. */
export async function loadSyncs() {
  try {
    ({ syncs } = await fetchJson("api/v1/syncs"));
  } catch (error) {
    if (!(error instanceof ApiError) || error.status >= 500) return; // keep the last known list
    syncs = [];
  }
  const entries = syncs.map((sync) => [printable(sync.sync), ...stateOf(sync), printable(sync.reason, 600)]);
  $("syncs").hidden = !entries.length;
  redraw($("syncs"), entries, () => entries.map(([name, state, text, reason]) => {
    const item = element(`li.node.${state}`, element("b", name), " ", element("span", text));
    item.title = reason;
    return item;
  }));
}

/** Load `service.sites` unless they are recent. Return whether they have changed. */
export async function loadSites(service) {
  if (siteOf(service.namespace) || performance.now() - service.sitesAt < SITES_REUSE_MS) return false;
  service.sitesAt = performance.now();
  const { sites } = await fetchJson(`${servicePathOf(service.namespace, service.name)}/sites`);
  if (JSON.stringify(sites) === JSON.stringify(service.sites)) return false;
  service.sites = sites;
  service.changes += 1; // the selection may depend on them
  return true;
}

/** Describe the instances of a service at other sites, and why it does not use them although none is ready here. */
export function sitesOf(service) {
  const [sites, failover] = [service?.sites ?? [], service?.settings?.failover ?? []];
  const lines = sites.map(({ site, ready, instances, stale }) =>
    `${site}: ${count(ready)} of ${count(instances)} ready${stale ? ", stale because no sync follows it" : ""}`);
  const unused = sites.filter(({ site, ready }) => ready && !failover.includes(site) && !failover.includes("*"));
  if (!unused.length || service.ready || service.selection?.site) return lines;
  return [...lines, `No local instance is ready, but the service has no failover to ${unused.map(({ site }) => site).join(", ")}.`];
}
