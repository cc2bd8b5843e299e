// The dialogs: instance details, confirmation of an action, and token entry.

import { ApiError, fetchJson, now, pathOf, token } from "./api.js";
import { labelOf, reasonOf } from "./events.js";
import { nameOf, remaining } from "./list.js";
import { clock, element, setText, printable, printableLines, span } from "./text.js";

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
    text: "The instance is added to DNS again.",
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

const $ = (id) => document.getElementById(id);

function button(label, run, danger = false) {
  const control = element(danger ? "button.danger" : "button", label);
  control.type = "button";
  control.addEventListener("click", run);
  return control;
}

/** The token dialog. The token is stored until the tab is closed, and sent only to this node. */
export class TokenDialog {
  constructor(changed) {
    const dialog = $("token-dialog");
    const field = $("token-field");
    $("token-form").addEventListener("submit", (event) => {
      event.preventDefault();
      token.set(field.value.trim());
      dialog.close();
      changed();
    });
    $("token-forget").addEventListener("click", () => {
      token.set("");
      dialog.close();
      changed();
    });
    $("token-cancel").addEventListener("click", () => dialog.close());
  }

  /** `reason`: the error of the last request, or "". */
  open(reason = "") {
    setText($("token-reason"), reason);
    $("token-field").value = token.get();
    $("token-forget").hidden = !token.get();
    $("token-dialog").showModal();
  }
}

/** The live details of an instance. For a removed instance, its last known details and its events. */
export class InstanceDialog {
  #dialog = $("instance-dialog");
  #item = null;
  #events;
  #token;
  #notify;

  constructor({ events, token: dialog, notify }) {
    this.#events = events;
    this.#token = dialog;
    this.#notify = notify;
    $("instance-close").addEventListener("click", () => this.#dialog.close());
    $("confirm-cancel").addEventListener("click", () => $("confirm").close());
  }

  /** `item`: an instance, or the event of its failure. */
  open(item) {
    this.#item = item;
    this.draw(item.addresses ? item : undefined);
    this.#dialog.showModal();
  }

  /** Redraw after a registry change. `find` returns the current version of the instance. */
  update(find) {
    if (this.#dialog.open) this.draw(find(this.#item));
  }

  draw(instance) {
    const item = instance ?? this.#item;
    const gone = !instance;
    this.#item = item;
    setText($("instance-name"), printable(item.id));
    setText($("instance-where"), `${item.service} in ${item.namespace}`);
    setText($("instance-state"), gone ? "is not registered" : stateOf(item));
    $("instance-state").dataset.status = gone ? "gone" : item.status;
    this.#facts(item);
    const actions = gone ? [] : Object.values(ACTIONS).filter((action) => action.when(item));
    const labels = actions.map((action) => action.label).join();
    if ($("instance-actions").dataset.labels !== labels) {
      $("instance-actions").dataset.labels = labels;
      $("instance-actions").replaceChildren(...actions.map((action) => button(`${action.label}…`, () => this.#confirm(action), action.danger)));
    }
  }

  #facts(item) {
    const events = this.#events.of(item.namespace, item.service, item.id, EVENTS);
    const stamp = `${item.namespace}/${item.service}/${item.id} ${item.revision} ${events[0]?.revision}`;
    if ($("instance-facts").dataset.stamp === stamp) return;
    $("instance-facts").dataset.stamp = stamp;
    $("instance-facts").replaceChildren(...factsOf(item).flatMap(([name, values]) =>
      [element("dt", name), ...values.map((value) => element("dd", printableLines(value, 4000)))]));
    $("instance-events").replaceChildren(...events.map((event) =>
      element("li", element("time", clock(Date.parse(event.time), now())), ` ${[labelOf(event), printable(reasonOf(event))].filter(Boolean).join(": ")}`)));
  }

  #confirm(action) {
    const item = this.#item;
    setText($("confirm-title"), `${action.label} ${printable(item.id)}?`);
    setText($("confirm-text"), action.text);
    setText($("confirm-error"), "");
    const confirmButton = button(action.label, () => this.#submit(action, item, confirmButton), action.danger);
    $("confirm-actions").replaceChildren($("confirm-cancel"), confirmButton);
    $("confirm").showModal();
    $("confirm-cancel").focus();
  }

  async #submit(action, item, confirmButton) {
    confirmButton.disabled = true;
    try {
      await applyAction(action, item);
      $("confirm").close();
      if (action === ACTIONS.remove) this.#dialog.close();
      this.#notify(`${printable(item.id)} ${action.done}.`);
    } catch (error) {
      this.#failed(error);
    } finally {
      confirmButton.disabled = false;
    }
  }

  #failed(error) {
    const hasResponse = error instanceof ApiError;
    const text = hasResponse ? (error.status === 412 ? CHANGED : error.message) : "No response, so the change may or may not have been applied. The list shows the current state.";
    $("confirm-error").replaceChildren(printable(text, 600));
    if (hasResponse && error.isAuthError) {
      $("confirm-error").append(" ", button("Use another token…", () => this.#token.open(error.message)));
    }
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

function factsOf(item) {
  if (!item.addresses) return [];
  const port = (each) => `${each.port}/${each.protocol}${each.name ? ` ${each.name}` : ""}`;
  const network = (place) => (item.networks?.[place] ? ` on ${item.networks[place]}` : "");
  return [
    ["DNS", item.dns],
    ["Address", item.addresses.map((address, place) => address + network(place))],
    ["Host", item.node ? [item.node] : []],
    ["Ports", item.ports.map(port)],
    ["Checks", (item.checks ?? []).map(checkOf)],
    ["Weight", item.weight === 1 && item.priority === 0 ? [] : [`${item.weight}, priority ${item.priority}`]],
    ["Tags", item.tags],
    ...Object.entries(item.meta).map(([name, value]) => [printable(name), [value]]),
    ["Revision", [`${item.revision}, created at ${item.created_revision}`]],
  ].filter(([, values]) => values.length);
}
