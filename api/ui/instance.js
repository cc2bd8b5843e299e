// The dialog of an instance: details, check results, events and actions.

import { guard } from "./access.js";
import { ApiError, fetchJson, now, pathOf, setStatus } from "./api.js";
import { drawChecks, MARKS } from "./checks.js";
import { $, button, confirmAction, drawFacts, redraw, showToast } from "./controls.js";
import { labelOf, reasonOf } from "./events.js";
import { holdNameOf } from "./holds.js";
import { remaining, titleOf } from "./list.js";
import { queryOf, stateOf } from "./registry.js";
import { openDialog } from "./route.js";
import { outcomeOf } from "./selection.js";
import { isMirrored, originOf } from "./syncs.js";
import { clock, element, setText, printable, span } from "./text.js";
import { editWeight, weightObstacleOf } from "./traffic.js";

const EVENTS = 8;
const STYLES = { ready: "good", critical: "bad" };

const CHANGED = "The instance has changed in the meantime, so nothing was done. Review it and try again.";

/** The actions on an instance. `applyAction` makes sure that they do not affect a replacement with the same ID. */
const ACTIONS = {
  drain: {
    label: "Drain",
    when: (item) => stateOf(item) !== "drained",
    text: "The instance is removed from DNS immediately. It stays registered, and open connections are not affected.",
    done: () => "is draining and no longer in DNS",
    status: "draining",
  },
  restore: {
    label: "Return to service",
    when: canReturn,
    text: "The instance is added to DNS again, unless a check is critical.",
    done: ({ status }) => (status === "ready" ? "is back in service" : `is no longer drained, but is still ${status.replace("_", " ")}`),
    status: "ready",
  },
  remove: {
    label: "Deregister",
    danger: true,
    when: () => true,
    text: "The instance is removed from the registry and DNS immediately. If its process is still running, it will register again; drain it instead, or stop it first.",
    done: () => "is deregistered",
  },
};

/** Return whether an operator can end what keeps an instance out of DNS. That is not so for a check or Consul's maintenance mode. */
function canReturn(item) {
  if (item.holds?.includes("host_maintenance")) return false; // it ends on the page of hosts
  if (item.holds?.some((kind) => kind !== "weight")) return true;
  const lacks = (isBlocking) => Boolean(item.results?.checks.every((check) => !isBlocking(check)));
  if (item.status === "not_ready") return item.consul ? lacks((check) => check.status === "critical") : !item.checks;
  return item.status === "maintenance" && item.consul ? lacks((check) => check.type === "maintenance") : item.status !== "ready";
}

/** Apply the action to the displayed instance, identified by its lease or, if it has none, by its revision. */
async function applyAction(action, item) {
  const condition = item.lease ? `lease=${item.lease.id}` : `if_revision=${item.revision}`;
  if (action === ACTIONS.remove) return fetchJson(`${pathOf(item)}?${condition}`, { method: "DELETE" });
  // With ?lease=, a status would count as the instance's own and not as an operator's.
  const current = await fetchJson(pathOf(item));
  if (item.lease ? current.lease?.id !== item.lease.id : current.revision !== item.revision) throw new ApiError(412, {});
  return setStatus(current, action.status);
}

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
    if (name === this.#name) this.#events = events.reverse();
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
    const actions = gone || isMirrored(item) ? [] : Object.values(ACTIONS).filter((action) => action.when(item));
    const need = { permission: "register", services: [`${item.namespace}/${item.service}`] };
    const obstacle = actions.length ? weightObstacleOf(item) : "";
    redraw($("instance-actions"), [actions.map((action) => action.label), need, obstacle], () => [
      ...actions.map((action) => guard(button(`${action.label}…`, () => this.#confirm(action), action.danger), need)),
      ...(actions.length ? [guard(button("Change weight…", () => editWeight(this.#item)), { ...need, obstacle })] : []),
    ]);
  }

  #confirm(action) {
    const item = this.#item;
    const { label, danger } = action;
    const isLast = item.status === "ready" && this.#serviceOf(item)?.ready === 1;
    const text = `${isLast ? "This is the last ready instance of its service. " : ""}${action.text}`;
    const run = async () => {
      const result = await applyAction(action, item).catch((error) => {
        throw error.status === 412 ? new ApiError(412, { detail: CHANGED }) : error;
      });
      if (action === ACTIONS.remove) this.#dialog.close();
      showToast(`${printable(titleOf(item))} ${action.done(result)}.`);
    };
    confirmAction({ title: `${label} ${printable(titleOf(item))}?`, text, label, danger, run });
  }
}

function headlineOf(item) {
  const state = { critical: item.has_failed ? "critical, suspect" : "critical, not ready", warning: item.suspect ? "ready, but suspect" : "ready with a warning" }[stateOf(item)] ?? item.status;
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
  if (!item.addresses) return [];
  const outcome = service && outcomeOf(service, item).text;
  const { "container.name": container, "container.cluster_address": clusterAddress, ...meta } = item.meta;
  const port = (each) => `${each.port}/${each.protocol}${each.name ? ` ${each.name}` : ""}`;
  const network = (place) => (item.networks?.[place] ? ` on ${item.networks[place]}` : "");
  const { consul } = item;
  return [
    ["Origin", isMirrored(item) ? [`It is ${originOf(item)}, and can be changed only at its source.`] : []],
    ["Suspect", item.suspect ? [`It gets no traffic while others can take it, because ${MARKS[item.suspect]}.`] : []],
    ["Holds", (item.holds ?? []).map((kind) => holdNameOf(kind, item))],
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
