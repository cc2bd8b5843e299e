// The event log, newest first. Events of one revision, kind and service are merged into one line.

import { open } from "./api.js";
import { clock, element, many, setText, printable, span } from "./text.js";
import { queryOf } from "./registry.js";
import { hashOf } from "./route.js";

const EVENTS_MAX = 500;
const MARK_EVENTS_MAX = 100; // in addition, and fewer than the lines, so that they cannot fill the log
const LINES = 200;
const FAILURES = new Set(["expired", "container_died", "check_failed"]);

const LABELS = {
  registered: "registered",
  updated: "updated",
  deregistered: "deregistered",
  drained: "drained",
  expired: "expired",
  container_died: "died",
  check_failed: "failed its check",
  revoked: "revoked",
  braked: "held by the brake",
  suspect: "suspect",
  cleared: "no longer suspect",
};

/** The IDs of the cluster's nodes; `null` until they are known. */
export const members = { ids: null };

/** Return whether an event is the end of a node that an operator has removed. */
const isRemovedNode = ({ kind, namespace, service, id }) =>
  kind === "expired" && namespace === "system" && service === "discovery" && members.ids?.has(id) === false;

const isFailure = (event) => FAILURES.has(event.kind) && !event.planned && !isRemovedNode(event);

/** Describe why an instance failed, or what changed. */
export function reasonOf(event) {
  if (isRemovedNode(event)) return "";
  const silence = event.last_heartbeat && (Date.parse(event.time) - Date.parse(event.last_heartbeat)) / 1000;
  if (event.kind === "expired") return silence ? `no heartbeat for ${span(silence)}` : "no heartbeat received";
  if (event.kind === "braked") return "too many instances of its service missed their heartbeats";
  if (event.kind === "revoked") return event.detail || "its lease was revoked";
  return event.detail.replace(/^status (\S+) -> (\S+)$/, "$1 → $2").replace("not_ready", "not ready");
}

export const labelOf = (event) => (isRemovedNode(event) ? "left the cluster" : LABELS[event.kind] ?? event.kind);

/** The latest events, oldest first, and the element that displays them. */
export class Events {
  all = [];
  #position = null; // the scope of the events, and the revision up to which they are loaded
  #list;
  #lines = new Map();

  constructor(list) {
    this.#list = list;
  }

  /** Make the next load replace all events. */
  reset() {
    this.#position = null;
  }

  /** Load the new events of "", NAMESPACE or NAMESPACE/SERVICE, and return whether one of them is a failure. */
  async load(scope) {
    const since = this.#position?.scope === scope ? this.#position.revision : 0;
    const position = { scope, revision: 0 }; // after an error, the next load starts again
    this.#position = position;
    const query = { ...queryOf(scope), limit: EVENTS_MAX, marks: true };
    if (since) query.since = since;
    const response = await open(`api/v1/events?${new URLSearchParams(query)}`);
    const { events } = await response.json();
    if (position !== this.#position) return false; // it was reset during the request
    position.revision = Number(response.headers.get("X-Registry-Revision"));
    const { marks = [], others = [] } = Object.groupBy([...(since ? this.all : []), ...events], (event) => (event.suspect ? "marks" : "others"));
    this.all = [...others.slice(-EVENTS_MAX), ...marks.slice(-MARK_EVENTS_MAX)].sort((first, second) => first.revision - second.revision);
    return events.some(isFailure);
  }

  /** Display the events of the selected service, or of all services. `services` has their Consul names. */
  draw(selected, now, services) {
    const groups = this.#groups(selected);
    const keys = new Set(groups.map((group) => group.key));
    for (const [key, line] of this.#lines) {
      if (keys.has(key)) continue;
      line.remove();
      this.#lines.delete(key);
    }
    let before = null;
    for (const group of groups) {
      const line = this.#lines.get(group.key) ?? lineOf(group.events[0]);
      if (!this.#lines.has(group.key)) {
        if (before) before.after(line);
        else this.#list.prepend(line);
        this.#lines.set(group.key, line);
      }
      fill(line, group.events, now, services);
      before = line;
    }
  }

  #groups(selected) {
    const groups = new Map();
    for (let place = this.all.length; place--; ) {
      const event = this.all[place];
      if (selected && `${event.namespace}/${event.service}` !== selected) continue;
      const key = `${event.revision} ${event.kind} ${event.namespace}/${event.service}`;
      if (!groups.has(key) && groups.size === LINES) break;
      if (!groups.has(key)) groups.set(key, { key, events: [] });
      groups.get(key).events.push(event);
    }
    return [...groups.values()];
  }
}

function lineOf(event) {
  const link = element("a.subject");
  link.href = hashOf(`${event.namespace}/${event.service}`);
  const line = element("li.event", element("time"), element("p", link, " ", element("span.kind")), element("p.reason"));
  line.classList.toggle("registration", event.kind === "registered" || event.kind === "cleared");
  line.classList.toggle("suspect", event.kind === "suspect");
  return line;
}

function fill(line, events, now, services) {
  const [event] = events;
  const time = Date.parse(event.time);
  const [when, what, reason] = line.children;
  line.classList.toggle("failure", isFailure(event));
  when.dateTime = event.time;
  setText(when, clock(time, now));
  setText(what.firstChild, events.length > 1 ? many(events.length, "instance") : printable(event.container?.name ?? event.id));
  setText(what.lastChild, labelOf(event));
  const implied = events.length === 1 && event.id.startsWith(event.service); // the ID web-0 already names the service web
  const title = services.get(`${event.namespace}/${event.service}`)?.title ?? event.service;
  const where = event.namespace === "default" ? (implied ? "" : title) : `${event.namespace}/${event.service}`;
  setText(reason, [where, printable(reasonOf(event))].filter(Boolean).join(" · "));
}
