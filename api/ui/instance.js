// The dialog of an instance: details, check results, events and actions.

import { ApiError, fetchJson, now, pathOf } from "./api.js";
import { drawChecks } from "./checks.js";
import { $, button, confirmAction, drawFacts, redraw, showToast } from "./controls.js";
import { labelOf, reasonOf } from "./events.js";
import { nameOf, remaining } from "./list.js";
import { outcomeOf } from "./selection.js";
import { isMirrored, originOf } from "./syncs.js";
import { clock, element, setText, printable, span } from "./text.js";

const EVENTS = 8;

const CHANGED = "The instance has changed in the meantime, so nothing was done. Review it and try again.";

/** The actions on an instance. `applyAction` makes sure that they do not affect a replacement with the same ID. */
const ACTIONS = {
  drain: {
    label: "Drain",
    when: (item) => item.status === "ready",
    text: "The instance is removed from DNS immediately. It stays registered, and open connections are not affected.",
    done: "is draining and no longer in DNS",
    send: (item) => ["PUT", `${pathOf(item)}/status`, { status: "draining" }],
  },
  restore: {
    label: "Return to service",
    when: (item) => item.status !== "ready",
    text: "The instance is added to DNS again. A failing check can take it out again.",
    done: "is back in service",
    send: (item) => ["PUT", `${pathOf(item)}/status`, { status: "ready" }],
  },
  remove: {
    label: "Deregister",
    danger: true,
    when: () => true,
    text: "The instance is removed from the registry and DNS immediately. If its process is still running, it will register again; drain it instead, or stop it first.",
    done: "is deregistered",
    send: (item) => ["DELETE", pathOf(item)],
  },
};

/** Apply the action to the displayed instance, identified by its lease or, if it has none, by its revision. */
async function applyAction(action, item) {
  const [method, path, body] = action.send(item);
  if (item.lease) return fetchJson(`${path}?lease=${item.lease.id}`, { method, body });
  if (method === "DELETE") return fetchJson(`${path}?if_revision=${item.revision}`, { method });
  // A status change has no if_revision. A wrong one in this short window can be undone with another click.
  const { revision } = await fetchJson(pathOf(item));
  if (revision !== item.revision) throw new ApiError(412, {});
  return fetchJson(path, { method, body });
}

/** The live details of an instance. For a removed instance, its last known details and its events. */
export class InstanceDialog {
  #dialog = $("instance-dialog");
  #item = null;
  #events;
  #serviceOf;

  /** `serviceOf(item)` returns the service of an instance, if it exists. */
  constructor(events, serviceOf) {
    this.#events = events;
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

  /** `item`: an instance, or the event of its failure. */
  open(item) {
    this.#item = item;
    this.#draw(this.#find(item));
    this.#dialog.showModal();
  }

  /** Redraw after a change. */
  update() {
    if (this.#dialog.open) this.#draw(this.instance);
  }

  #draw(instance) {
    const item = (this.#item = instance ?? this.#item);
    const gone = !instance;
    setText($("instance-name"), printable(item.id));
    setText($("instance-where"), `${item.service} in ${item.namespace}`);
    setText($("instance-state"), gone ? "is not registered" : stateOf(item));
    $("instance-state").dataset.state = gone ? "bad" : item.status === "ready" ? "good" : "late";
    const { checks = [], error = "" } = instance?.results ?? {};
    $("instance-results").hidden = !checks.length && !error;
    drawChecks($("instance-checks"), checks);
    setText($("instance-checks-note"), error && `Cannot read the check results: ${printable(error, 600)}`);
    drawFacts($("instance-facts"), factsOf(item, gone ? "" : outcomeOf(this.#serviceOf(item), item).text));
    const events = this.#events.of(item.namespace, item.service, item.id, EVENTS)
      .map((event) => [clock(Date.parse(event.time), now()), [labelOf(event), printable(reasonOf(event))].filter(Boolean).join(": ")]);
    redraw($("instance-events"), events, () => events.map(([time, text]) => element("li", element("time", time), ` ${text}`)));
    const actions = gone || isMirrored(item) ? [] : Object.values(ACTIONS).filter((action) => action.when(item));
    redraw($("instance-actions"), actions.map((action) => action.label), () =>
      actions.map((action) => button(`${action.label}…`, () => this.#confirm(action), action.danger)));
  }

  #confirm(action) {
    const item = this.#item;
    const { label, text, danger } = action;
    const run = async () => {
      await applyAction(action, item).catch((error) => {
        throw error.status === 412 ? new ApiError(412, { detail: CHANGED }) : error;
      });
      if (action === ACTIONS.remove) this.#dialog.close();
      showToast(`${printable(item.id)} ${action.done}.`);
    };
    confirmAction({ title: `${label} ${printable(item.id)}?`, text, label, danger, run });
  }
}

function stateOf(item) {
  const seconds = remaining(item);
  if (!item.lease) return `${nameOf(item.status)}, no expiry`;
  const left = seconds === null ? "" : `; ${span(Math.ceil(seconds))} left`;
  return `${nameOf(item.status)}, lease TTL ${span(item.lease.ttl)}${left}`;
}

function checkOf({ type, address, port, path, service, instance, interval }) {
  if (type === "alias") return `alias of ${[service, instance].filter(Boolean).join("/")}`;
  return `${type} ${address.includes(":") ? `[${address}]` : address}:${port}${path ?? ""}${service ? ` ${service}` : ""} every ${span(interval)}`;
}

function factsOf(item, outcome) {
  if (!item.addresses) return [];
  const port = (each) => `${each.port}/${each.protocol}${each.name ? ` ${each.name}` : ""}`;
  const network = (place) => (item.networks?.[place] ? ` on ${item.networks[place]}` : "");
  const consul = item.results?.consul;
  return [
    ["Origin", isMirrored(item) ? [`It is ${originOf(item)}, and can be changed only at its source.`] : []],
    ["Source node", item.mirror?.node ? [item.mirror.node] : []],
    ["Source checks", (item.mirror?.checks ?? []).map((check) => `${check.status}: ${check.name || check.id}`)],
    ["Consul name", consul ? [consul.service] : []],
    ["Consul ID", consul ? [consul.id] : []],
    ["DNS", item.dns],
    ["Address", item.addresses.map((address, place) => address + network(place))],
    ["Host", item.host ? [item.host] : []],
    ["Consul node", item.node && item.node !== item.host ? [item.node] : []],
    ["Locality", item.locality ? [item.locality] : []],
    ["Selection", outcome ? [outcome] : []],
    ["Ports", item.ports.map(port)],
    ["Checks", (item.checks ?? []).map(checkOf)],
    ["Weight", item.weight === 1 && item.priority === 0 ? [] : [`${item.weight}, priority ${item.priority}`]],
    ["Tags", item.tags],
    ...Object.entries(item.meta).map(([name, value]) => [name, [value]]),
    ["Revision", [`${item.revision}, created at ${item.created_revision}`]],
  ];
}
