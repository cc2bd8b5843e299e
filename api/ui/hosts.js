// The page of hosts: one row for each agent and each other node of the Consul catalog, and a dialog with its checks and instances.

import { guard, whoami } from "./access.js";
import { ApiError, fetchJson } from "./api.js";
import { openChange } from "./change.js";
import { drawChecks } from "./checks.js";
import { $, button, drawFacts, redraw } from "./controls.js";
import { changeHost, DRAIN, END_MAINTENANCE, isDrainable, START_MAINTENANCE, UNDRAIN } from "./drain.js";
import { drawHolds, fetchHolds } from "./holds.js";
import { openInstance } from "./instance.js";
import { nameOf } from "./list.js";
import { fetchOverview, serviceKeyOf, stateOf as healthOf } from "./registry.js";
import { Table } from "./table.js";
import { count, element, many, printable, setText, span } from "./text.js";

const LAG_REVISIONS_MAX = 100; // a smaller lag is normal under load
const SILENCE_MS_MAX = 5000; // of a node, as in `discovery status`
const INSTANCES_MAX = 100;
const SERVICES_MAX = 50; // whose permissions are checked in advance, because the names go in the URL
const COLUMNS = { name: "Host", role: "Role", address: "Address", locality: "Locality", state: "State", instances: "Instances", version: "Version", meta: "Metadata" };
const ACTIONS = { "host-drain": DRAIN, "host-undrain": UNDRAIN, "host-maintenance": START_MAINTENANCE, "host-maintenance-end": END_MAINTENANCE };

const ORDER = new Intl.Collator("en", { numeric: true });
const CATALOG = "catalog"; // the role of a host without an agent

/**
 * Return "alive", "failed", "silent" or "unknown". An agent's lease outlasts it for a while, and for as long as there is no
 * leader, so recent contact counts too.
 */
function livenessOf({ name, role, status, lag_revisions: lag, last_contact_ms: contactMs }, cluster) {
  if (status !== "alive") return "failed";
  if (role === "edge") return cluster.leaderless ? "unknown" : "alive";
  if (lag !== null) return "alive"; // it has just responded
  if (contactMs > SILENCE_MS_MAX || cluster.unreachable.includes(name)) return "silent";
  return cluster.leaderless ? "unknown" : "alive";
}

/** Return a host's state (good, late, bad or none) and its label. */
function stateOf({ role, status, liveness, is_stale: isStale, suspect, in_maintenance: isHeld, conditions = [], lag_revisions: lag, last_contact_ms: contactMs }) {
  if (role === CATALOG) return isHeld ? ["late", "in maintenance"] : ["none", "no agent"];
  if (isHeld && status !== "alive" && role === "edge") return ["late", "stopped, in maintenance"];
  if (status !== "alive") return ["bad", contactMs === null ? "failed" : `failed, no contact for ${span(contactMs / 1000)}`];
  if (liveness === "silent") return ["bad", contactMs === null ? "no contact" : `no contact for ${span(contactMs / 1000)}`];
  if (liveness === "unknown") return ["none", "unknown"];
  if (suspect) return ["bad", "suspect, does not respond"];
  if (conditions.length) {
    const names = [...new Set(conditions.map(({ name }) => name.replaceAll("_", " ")))].join(", ");
    return conditions[0].kind === "problem" ? ["bad", `needs attention: ${names}`] : ["late", `has advice: ${names}`];
  }
  if (isHeld) return ["late", "in maintenance"];
  if (lag === null || isStale) return ["good", "alive"];
  return [lag > LAG_REVISIONS_MAX ? "late" : "good", lag ? `${many(lag, "change")} behind` : "in sync"];
}

const metaOf = (agent) => Object.entries(agent.meta).map(([name, value]) => `${name}=${value}`).join(" · ");
const urgencyOf = (host) => (stateOf(host)[0] === "bad" ? 0 : host.role !== CATALOG ? 1 : host.critical ? 2 : 3);

function cellsOf(host) {
  const instances = `${count(host.size)}${host.critical ? ` (${count(host.critical)} critical)` : ""}`;
  return [host.name, host.role, host.address, host.locality ?? "", stateOf(host)[1], instances, host.version ?? "", metaOf(host)];
}

function factsOf(agent) {
  return [
    ...(agent.conditions ?? []).flatMap(({ kind, what, remedy }) =>
      [[kind === "problem" ? "Problem" : "Advice", [`${agent.name} ${what}`]], ["Remedy", [remedy]]]),
    ["Address", agent.address ? [agent.address] : []],
    ["Locality", agent.locality ? [agent.locality] : []],
    ["URL", agent.url ? [agent.url] : []],
    ["Version", agent.version ? [agent.version] : []],
    ...(agent.role === CATALOG ? [] : [
      ["Lag", [agent.lag_revisions === null ? "unknown" : many(agent.lag_revisions, "change")]],
      ["Last contact", [agent.last_contact_ms === null ? "unknown" : `${span(agent.last_contact_ms / 1000)} ago`]],
    ]),
    ...Object.entries(agent.meta).map(([name, value]) => [name, [value]]),
  ];
}

/** Return the agents and the other nodes of the catalog. */
async function fetchHosts() {
  const [{ agents }, nodes] = await Promise.all([fetchJson("api/v1/agents"), fetchJson("v1/catalog/nodes?stale")]);
  const names = new Set(agents.map((agent) => agent.name));
  return [...agents, ...nodes.filter((node) => !names.has(node.Node)).map(({ Node: name, Address: address, Meta: meta, Locality: where }) =>
    ({ name, address, meta: meta ?? {}, role: CATALOG, locality: [where?.Region, where?.Zone].filter(Boolean).join("/") }))];
}

/** Give each host the number of its instances (`size`), and of the `critical` ones. */
async function countInstances(hosts, namespace) {
  const overview = await fetchOverview("hosts", { namespace });
  const sizes = new Map(Object.entries(overview.hosts));
  const critical = new Map(Object.entries(overview.critical_hosts));
  for (const host of hosts) {
    host.size = sizes.get(host.name) ?? 0;
    host.critical = critical.get(host.name) ?? 0;
  }
}

export class Hosts {
  pollMs = 5000;
  placeholder = "Search hosts …";
  table = new Table($("hosts"), {
    kind: "host", columns: COLUMNS, cellsOf, keyOf: (host) => host.name,
    stateOf: (host) => `${stateOf(host)[0]}${host.critical ? " critical" : ""}`,
  });
  #agent = null;
  #instances = null; // the first ones of the displayed host, once they are loaded
  #namespace;
  #cluster;

  /** `namespace()` returns the chosen namespace, if there is one. */
  constructor(namespace, cluster) {
    this.#namespace = namespace;
    this.#cluster = cluster;
    $("host-remove").addEventListener("click", () => this.#confirmRemoval(this.#agent));
    for (const [id, action] of Object.entries(ACTIONS)) $(id).addEventListener("click", () => changeHost(this.#agent, action));
  }

  /** Load the hosts and display them, failed ones first. */
  async read() {
    let hosts;
    try {
      hosts = await fetchHosts();
      const holds = await fetchHolds();
      drawHolds(holds, (name) => changeHost({ name }, END_MAINTENANCE));
      const held = new Set(holds.hosts.map(({ name }) => name));
      for (const host of hosts) host.in_maintenance ||= held.has(host.name.toLowerCase()); // the catalog does not say
      // A host can be in maintenance although only its instances name it. They link to its row.
      const unlisted = held.difference(new Set(hosts.map(({ name }) => name.toLowerCase())));
      hosts.push(...[...unlisted].map((name) => ({ name, address: "", meta: {}, role: CATALOG, in_maintenance: true })));
      await countInstances(hosts, this.#namespace());
    } catch (error) {
      return this.table.fail(error);
    }
    const agents = hosts.filter((host) => host.role !== CATALOG);
    if (!agents.length && !(await whoami()).everywhere.includes("read")) {
      return this.table.fail(new ApiError(403, { detail: "This token may not list the hosts. That needs “read” on the namespace default." }));
    }
    for (const agent of agents) {
      agent.liveness = livenessOf(agent, this.#cluster);
      agent.is_stale = this.#cluster.leaderless;
    }
    const alive = `${count(agents.filter((agent) => agent.liveness === "alive" && !agent.suspect).length)} of ${many(agents.length, "agent")} alive`;
    const others = hosts.length > agents.length ? `, and ${many(hosts.length - agents.length, "catalog node")} without an agent` : "";
    this.table.search(hosts.sort((first, second) => urgencyOf(first) - urgencyOf(second) || ORDER.compare(first.name, second.name)), "host", `${alive}${others}.`);
    if (!$("host-dialog").open) return;
    this.#draw(this.table.find(this.#agent.name));
    await Promise.all([this.#loadInstances(), this.#loadChecks()]);
  }

  /** Remove the rows, whose states are unknown while the node does not respond. */
  forget() {
    this.table.set([], ["The state of the hosts is unknown, because the node is not responding."]);
  }

  fill(name) {
    const host = this.table.find(name) ?? this.table.find(name.toLowerCase());
    if (!host) return undefined;
    this.#instances = null;
    this.#draw(host);
    drawChecks($("host-checks"), []);
    setText($("host-checks-note"), "Loading …");
    Promise.all([this.#loadInstances(), this.#loadChecks()]).catch(() => {}); // the next poll tries again
    return $("host-dialog");
  }

  /** `current` is undefined if the displayed agent was removed. */
  #draw(current) {
    const agent = (this.#agent = current ?? this.#agent);
    const [state, label] = current ? stateOf(agent) : ["bad", "is not registered"];
    setText($("host-name"), printable(agent.name));
    setText($("host-role"), agent.role);
    setText($("host-state"), label);
    $("host-state").dataset.state = state;
    $("host-actions").hidden = !current;
    $("host-remove").hidden = agent.status === "alive" || agent.role !== "edge";
    const names = new Set(this.#instances?.filter(isDrainable).map(serviceKeyOf));
    const services = names.size ? [...names].slice(0, SERVICES_MAX) : undefined;
    for (const id of ["host-drain", "host-undrain"]) guard($(id), { permission: "register", services });
    $("host-maintenance").hidden = agent.in_maintenance;
    $("host-maintenance-end").hidden = !agent.in_maintenance;
    for (const id of ["host-maintenance", "host-maintenance-end", "host-remove"]) guard($(id), { permission: "operate" });
    drawFacts($("host-facts"), factsOf(agent));
    this.#drawInstances(agent);
  }

  #drawInstances(agent) {
    const listed = (this.#instances ?? []).map((instance) =>
      ({ instance, name: instance.consul?.name ?? serviceKeyOf(instance).replace(/^default\//, "") }));
    redraw($("host-instances"), listed.map(({ instance, name }) => [name, instance.id, instance.revision]), () => listed.map(({ instance, name }) => {
      const control = button(printable(name), () => openInstance(instance));
      control.append(" ", element("span", printable(instance.meta["container.name"] ?? instance.consul?.id ?? instance.id)));
      const item = element("li", control, element("span.status", nameOf(instance)));
      item.dataset.status = healthOf(instance);
      return item;
    }));
    let note = "";
    if (!this.#instances) note = "Loading …";
    else if (agent.size > listed.length) note = `And ${count(agent.size - listed.length)} more.`;
    else if (!listed.length) note = "None.";
    setText($("host-instances-note"), note);
  }

  async #loadInstances() {
    const { name } = this.#agent;
    const { instances } = await fetchOverview("hosts", { namespace: this.#namespace(), host: name, limit: INSTANCES_MAX });
    if (name !== this.#agent.name) return;
    this.#instances = instances;
    this.#draw(this.table.find(name));
  }

  async #loadChecks() {
    const { name } = this.#agent;
    let checks = [];
    let note = "None.";
    try {
      checks = await fetchJson(`v1/health/node/${encodeURIComponent(name)}?stale&filter=${encodeURIComponent('ServiceID == ""')}`);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      note = `Cannot read the checks: ${printable(error.message, 600)}`;
    }
    if (name !== this.#agent.name) return;
    drawChecks($("host-checks"), checks.map((check) =>
      ({ id: check.CheckID, name: check.Name, type: check.Type, status: check.Status, output: check.Output, notes: check.Notes })));
    setText($("host-checks-note"), checks.length ? "" : note);
  }

  #confirmRemoval({ name }) {
    openChange({
      title: `Remove ${printable(name)}?`,
      help: "The edge is removed with its node checks and the Consul services of its local clients. The token that it got from “discovery join” is revoked.",
      label: "Remove",
      danger: true,
      load: () => fetchJson("api/v1/agents"),
      preview({ agents }) {
        const isAlive = agents.some((each) => each.name === name && each.status === "alive");
        return { warnings: isAlive ? ["The edge is running again."] : [] };
      },
      async save() {
        await fetchJson(`api/v1/agents/${encodeURIComponent(name)}`, { method: "DELETE" });
        $("host-dialog").close();
        return `${printable(name)} is removed.`;
      },
    });
  }
}
