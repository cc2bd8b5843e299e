// The dialog of an instance: details, check results, events and actions.

import { guard } from "./access.js";
import { fetchJson, now, pathOf } from "./api.js";
import { callerNotes } from "./calls.js";
import { openChange } from "./change.js";
import { drawChecks, MARKS, whyNotReady } from "./checks.js";
import { $, button, drawFacts, link, redraw } from "./controls.js";
import { labelOf, reasonOf } from "./events.js";
import { changeHold, effectOfLeaving, endHold, hasHold, holdNameOf, loadInstance, readinessOf } from "./holds.js";
import { nameOf, remaining, titleOf } from "./list.js";
import { queryOf, stateOf } from "./registry.js";
import { hashOf, openDialog } from "./route.js";
import { outcomeOf } from "./selection.js";
import { isMirrored, originOf } from "./syncs.js";
import { clock, element, setText, printable, span } from "./text.js";
import { editWeight, weightObstacleOf } from "./traffic.js";

const EVENTS = 8;
const STYLES = { ready: "good", critical: "bad" };

/** Return whether only an operator can make an instance ready. Otherwise its checks or its client decide. */
const awaitsOperator = (item) => item.status === "not_ready" && !item.checks && !item.lease && !item.status_reported;

const describe = (instance) => `${instance.id} has the address ${instance.addresses.join(", ")}. ${readinessOf(instance)}`;

/** Open the dialog of a change to an instance. It asks again after any change of the instance, such as a replacement. */
function changeInstance(item, change) {
  openChange({
    title: `${change.label} ${printable(titleOf(item))}?`,
    load: () => loadInstance(item),
    versionOf: ({ instance }) => instance.revision,
    ...change,
  });
}

/** Return the preview of a change that takes an instance out of DNS. */
function leaving({ namespace, service }) {
  const notesOn = callerNotes({ namespace, service });
  return async ({ instance, services }) => ({ ...effectOfLeaving(services), notes: [describe(instance), ...await notesOn(services)] });
}

function drain(item) {
  changeInstance(item, {
    label: "Drain",
    help: "The instance is removed from DNS immediately. It stays registered, and open connections are not affected.",
    preview: leaving(item),
    async save({ instance }) {
      await changeHold(instance, "drain", "PUT");
      return `${printable(titleOf(item))} is draining and no longer in DNS.`;
    },
  });
}

function returnToService(item) {
  changeInstance(item, {
    title: `Return ${printable(titleOf(item))} to service?`,
    label: "Return to service",
    help: "The instance is set to ready. This ends no hold, and overrides no check.",
    preview: ({ instance }) => ({ notes: [describe(instance)], isEmpty: !awaitsOperator(instance) }),
    async save({ instance }) {
      const after = await fetchJson(`${pathOf(instance)}/status?if_revision=${instance.revision}`, { method: "PUT", body: { status: "ready" } });
      return after.status === "ready" ? `${printable(titleOf(item))} is back in service.` : readinessOf(after);
    },
  });
}

function deregister(item) {
  changeInstance(item, {
    label: "Deregister",
    danger: true,
    help: "The instance is removed from the registry and DNS immediately, and its drains end. If its process is still running, it will register again; drain it instead, or stop it first.",
    preview: leaving(item),
    async save({ instance }) {
      const condition = instance.lease ? `lease=${instance.lease.id}` : `if_revision=${instance.revision}`;
      await fetchJson(`${pathOf(instance)}?${condition}`, { method: "DELETE" });
      $("instance-dialog").close();
      return `${printable(titleOf(item))} is deregistered.`;
    },
  });
}

const ending = (kind, label) => ({ label, when: (item) => hasHold(item, kind), open: (item) => endHold(item, kind, titleOf(item)) });
const passesChecks = ({ results }) => Boolean(results?.checks.every((check) => check.status !== "critical"));

const ACTIONS = [
  { label: "Drain", when: (item) => stateOf(item) !== "drained", open: drain },
  ending("drain", "End drain"),
  ending("host_drain", "End host drain"),
  ending("maintenance", "End maintenance"),
  { label: "Return to service", when: (item) => awaitsOperator(item) && passesChecks(item), open: returnToService },
  { label: "Deregister", when: () => true, open: deregister, danger: true },
];

/** Open the dialog of an instance, or of the one that an event is about. */
export const openInstance = ({ namespace, service, id }) => openDialog("instance", `${namespace}/${service}/${id}`);

/** The live details of an instance. For a removed instance, its last known details and its events. */
export class InstanceDialog {
  #dialog = $("instance-dialog");
  #item = null;
  #events = []; // newest first
  #name = "";
  #serviceOf;

  /** `serviceOf(item)` returns the service of an instance, if it exists. */
  constructor(serviceOf) {
    this.#serviceOf = serviceOf;
  }

  /** Return the current version of an instance, if it is registered. */
  #find(item) {
    return this.#serviceOf(item)?.live.get(item.id);
  }

  /** The displayed instance, if the dialog is open and the instance is registered. */
  get instance() {
    return this.#dialog.open ? this.#find(this.#item) : undefined;
  }

  /** Fill and return the dialog. `name` is NAMESPACE/SERVICE/ID. */
  fill(name) {
    const [namespace, service = "", id = ""] = name.split("/");
    this.#item = { namespace, service, id };
    this.#name = name;
    this.#events = [];
    this.#draw(this.#find(this.#item));
    return this.#dialog;
  }

  /** Load the events of the displayed instance, which may be older than those of the event log. */
  async loadEvents() {
    const name = this.#name;
    const query = queryOf(name);
    if (!this.#dialog.open || !query.id) return;
    const { events } = await fetchJson(`api/v1/events?${new URLSearchParams({ ...query, limit: EVENTS, marks: true })}`);
    if (name !== this.#name) return;
    this.#events = events.reverse();
    if (!this.#item.addresses) this.#item.container = events[0]?.container; // it was gone before the dialog opened
  }

  /** Redraw after a change. */
  update() {
    if (this.#dialog.open) this.#draw(this.instance);
  }

  #draw(instance) {
    const item = (this.#item = instance ?? this.#item);
    const gone = !instance;
    setText($("instance-name"), printable(titleOf(item)));
    setText($("instance-where"), printable(`${item.service} in ${item.namespace}`));
    setText($("instance-state"), gone ? "is not registered" : headlineOf(item));
    $("instance-state").dataset.state = gone ? "bad" : STYLES[stateOf(item)] ?? "late";
    const { checks = [], error = "" } = instance?.results ?? {};
    $("instance-results").hidden = !checks.length && !error;
    drawChecks($("instance-checks"), checks);
    setText($("instance-checks-note"), error && `Cannot read the check results: ${printable(error, 600)}`);
    drawFacts($("instance-facts"), factsOf(item, gone ? undefined : this.#serviceOf(item)));
    const events = this.#events
      .map((event) => [clock(Date.parse(event.time), now()), [labelOf(event), printable(reasonOf(event))].filter(Boolean).join(": ")]);
    redraw($("instance-events"), events, () => events.map(([time, text]) => element("li", element("time", time), ` ${text}`)));
    const actions = gone || isMirrored(item) ? [] : ACTIONS.filter((action) => action.when(item));
    const need = { permission: "register", services: [`${item.namespace}/${item.service}`] };
    const obstacle = actions.length ? weightObstacleOf(item) : "";
    redraw($("instance-actions"), [actions.map((action) => action.label), need, obstacle], () => [
      ...actions.map((action) => guard(button(`${action.label}…`, () => action.open(this.#item), action.danger), need)),
      ...(actions.length ? [guard(button("Change weight…", () => editWeight(this.#item)), { ...need, obstacle })] : []),
    ]);
  }
}

function headlineOf(item) {
  const state = { critical: item.has_failed ? "critical, suspect" : "critical, not ready", warning: item.suspect ? "ready, but suspect" : "ready with a warning" }[stateOf(item)] ?? nameOf(item);
  const seconds = remaining(item);
  if (!item.lease) return `${state}, no expiry`;
  const left = seconds === null ? "" : `; ${span(Math.ceil(seconds))} left`;
  return `${state}, lease TTL ${span(item.lease.ttl)}${left}`;
}

function checkOf({ type, target, address = target, port, path, service, alias, interval }) {
  if (type === "alias") return `alias of ${Object.values(alias).join("/")}`;
  return `${type} ${address.includes(":") ? `[${address}]` : address}:${port}${path ?? ""}${service ? ` ${service}` : ""} every ${span(interval)}`;
}

function factsOf(item, service) {
  if (!item.addresses) return item.container ? [["Instance ID", [item.id]], ["Address", [item.container.address]]] : [];
  const outcome = service && outcomeOf(service, item).text;
  const { "container.name": container, "container.cluster_address": clusterAddress, ...meta } = item.meta;
  const port = (each) => `${each.port}/${each.protocol}${each.name ? ` ${each.name}` : ""}`;
  const network = (place) => (item.networks?.[place] ? ` on ${item.networks[place]}` : "");
  const holdOf = (kind) => (kind === "host_maintenance" ? link("host maintenance", hashOf("/hosts", { open: item.host || item.node })) : holdNameOf(kind, item));
  const { consul } = item;
  return [
    ["Origin", isMirrored(item) ? [`It is ${originOf(item)}, and can be changed only at its source.`] : []],
    ["Suspect", item.suspect ? [`It gets no traffic while others can take it, because ${MARKS[item.suspect]}.`] : []],
    ["Inactive", item.inactive ? ["It gets no calls, because its service has another active host. To change that, use discovery service promote."] : []],
    ["Not ready", [whyNotReady(item)].filter(Boolean)],
    ["Holds", (item.holds ?? []).map(holdOf)],
    ["Own status", item.own_status ? [item.own_status.replace("_", " ")] : []],
    ["Source node", item.mirror?.node ? [item.mirror.node] : []],
    ["Source checks", (item.mirror?.checks ?? []).map((check) => `${check.status}: ${check.name || check.id}`)],
    ["Consul name", consul ? [consul.name] : []],
    ["Consul ID", consul ? [consul.id] : []],
    ["Container", container ? [container] : []],
    ["Instance ID", titleOf(item) === item.id ? [] : [item.id]],
    ["DNS", item.dns],
    ["Service address", service?.address ? [service.address] : []],
    ["Cluster address", clusterAddress ? [clusterAddress] : []],
    ["Address", item.addresses.map((address, place) => address + network(place))],
    ["Host", item.host ? [item.host] : []],
    ["Consul node", item.node && item.node !== item.host ? [item.node] : []],
    ["Locality", item.locality ? [item.locality] : []],
    ["Selection", outcome ? [outcome] : []],
    ["Ports", item.ports.map(port)],
    ["Checks", (item.checks ?? []).map(checkOf)],
    ["Weight", item.weight === 1 && item.priority === 0 ? [] : [`${item.weight}, priority ${item.priority}`]],
    ["Tags", item.tags],
    ...Object.entries(meta).map(([name, value]) => [name, [value]]),
    ["Revision", [`${item.revision}, created at ${item.created_revision}`]],
  ];
}
