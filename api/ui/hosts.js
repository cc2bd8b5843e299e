// The page of hosts: one row for each node and edge, and a dialog with its checks and instances.

import { ApiError, fetchJson } from "./api.js";
import { drawChecks } from "./checks.js";
import { $, button, confirmAction, drawFacts, redraw, showToast } from "./controls.js";
import { nameOf } from "./list.js";
import { siteOf } from "./syncs.js";
import { matching, Table } from "./table.js";
import { count, element, many, printable, setText, span } from "./text.js";

const LAG_REVISIONS_MAX = 100; // a smaller lag is normal under load
const INSTANCES_MAX = 100;
const COLUMNS = { name: "Host", role: "Role", address: "Address", locality: "Locality", state: "State", version: "Version", meta: "Metadata" };

/** Return an agent's state (good, late or bad) and its label. */
function stateOf({ status, lag_revisions: lag, last_contact_ms: contactMs }) {
  if (status !== "alive") return ["bad", contactMs === null ? "failed" : `failed, no contact for ${span(contactMs / 1000)}`];
  if (lag === null) return ["good", "alive"];
  return [lag > LAG_REVISIONS_MAX ? "late" : "good", lag ? `${many(lag, "change")} behind` : "in sync"];
}

const metaOf = (agent) => Object.entries(agent.meta).map(([name, value]) => `${name}=${value}`).join(" · ");
const cellsOf = (agent) => [agent.name, agent.role, agent.address, agent.locality ?? "", stateOf(agent)[1], agent.version, metaOf(agent)];

function factsOf(agent) {
  return [
    ["Address", [agent.address]],
    ["Locality", agent.locality ? [agent.locality] : []],
    ["URL", agent.url ? [agent.url] : []],
    ["Version", agent.version ? [agent.version] : []],
    ["Lag", [agent.lag_revisions === null ? "unknown" : many(agent.lag_revisions, "change")]],
    ["Last contact", [agent.last_contact_ms === null ? "unknown" : `${span(agent.last_contact_ms / 1000)} ago`]],
    ...Object.entries(agent.meta).map(([name, value]) => [name, [value]]),
  ];
}

/** An instance that names no host is on the host that has its address. Several nodes may share one address. */
function isOnHost(instance, agent) {
  if (siteOf(instance.namespace)) return false; // another site may use the same names and addresses
  if (instance.namespace === "system" && instance.service === "discovery") return instance.id === agent.name;
  return instance.host ? instance.host === agent.name : instance.addresses.includes(agent.address);
}

export class Hosts {
  table = new Table($("hosts"), {
    kind: "host", columns: COLUMNS, cellsOf, stateOf: (agent) => stateOf(agent)[0], open: (agent) => this.#open(agent),
  });
  #agent = null;
  #services;
  #openInstance;

  /** `services()` returns all services of the registry. */
  constructor(services, openInstance) {
    this.#services = services;
    this.#openInstance = openInstance;
    $("host-remove").addEventListener("click", () => this.#confirmRemoval(this.#agent));
  }

  /** Load the agents and display those that match every word of `search`, failed ones first. */
  async read(search) {
    let agents;
    try {
      ({ agents } = await fetchJson("api/v1/agents"));
    } catch (error) {
      return this.table.fail(error);
    }
    const matches = matching(agents, search, cellsOf).sort((first, second) => (first.status === "alive") - (second.status === "alive"));
    const alive = agents.filter((agent) => agent.status === "alive").length;
    const summary = `${alive} of ${many(agents.length, "host")} alive.${matches.length ? "" : " None matches the search."}`;
    this.table.set(matches, agents.length ? summary : "Hosts are listed once every node has been upgraded.");
    if (!$("host-dialog").open) return;
    this.#draw(agents.find((agent) => agent.name === this.#agent.name));
    await this.#loadChecks();
  }

  #open(agent) {
    this.#draw(agent);
    drawChecks($("host-checks"), []);
    setText($("host-checks-note"), "Loading …");
    $("host-dialog").showModal();
    this.#loadChecks().catch(() => {}); // the next poll tries again
  }

  /** `current` is undefined if the displayed agent was removed. */
  #draw(current) {
    const agent = (this.#agent = current ?? this.#agent);
    const [state, label] = current ? stateOf(agent) : ["bad", "is not registered"];
    setText($("host-name"), printable(agent.name));
    setText($("host-role"), agent.role);
    setText($("host-state"), label);
    $("host-state").dataset.state = state;
    $("host-actions").hidden = !current || agent.status === "alive" || agent.role !== "edge";
    drawFacts($("host-facts"), factsOf(agent));
    this.#drawInstances(agent);
  }

  #drawInstances(agent) {
    const all = this.#services().flatMap((service) =>
      service.sorted.filter((instance) => isOnHost(instance, agent)).map((instance) => ({ service, instance })));
    const listed = all.slice(0, INSTANCES_MAX).map(({ service, instance }) =>
      ({ instance, name: service.consulName || service.key.replace(/^default\//, "") }));
    redraw($("host-instances"), listed.map(({ instance, name }) => [name, instance.id, instance.revision]), () => listed.map(({ instance, name }) => {
      const control = button(printable(name), () => this.#openInstance(instance));
      control.append(" ", element("span", printable(instance.id)));
      const item = element("li", control, element("span.status", nameOf(instance.status)));
      item.dataset.status = instance.status;
      return item;
    }));
    setText($("host-instances-note"), all.length > INSTANCES_MAX ? `And ${count(all.length - INSTANCES_MAX)} more.` : all.length ? "" : "None.");
  }

  async #loadChecks() {
    const { name } = this.#agent;
    let checks = [];
    let note = "None.";
    try {
      checks = await fetchJson(`v1/health/node/${encodeURIComponent(name)}?filter=${encodeURIComponent('ServiceID == ""')}`);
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
    confirmAction({
      title: `Remove ${printable(name)}?`,
      text: "The host is removed with its node checks and the Consul services of its local clients. If the edge starts again, it registers again without them.",
      label: "Remove",
      danger: true,
      run: async () => {
        await fetchJson(`api/v1/agents/${encodeURIComponent(name)}`, { method: "DELETE" });
        $("host-dialog").close();
        showToast(`${printable(name)} is removed.`);
      },
    });
  }
}
