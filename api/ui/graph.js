// Chooses the boxes and the links of the map: all services if they are few, or else one project and its neighbors. No I/O.

import { kindNameOf, stateOf } from "./calls.js";
import { serviceKeyOf } from "./registry.js";
import { brief, count, many } from "./text.js";

const EVERYTHING_MAX = 16; // services up to which the map starts with all projects
const SERVICES_MAX = 24; // of the chosen project
const NEIGHBORS_MAX = 4; // on each side of it, which have their own boxes
const PROJECTS_MAX = 6; // on each side, if the neighbors are more
const STYLES = ["ended", "allowed", "refused"]; // a link has the last one that any of its calls has
const OUTSIDE = "no project"; // no namespace has a space

export const isProject = (name) => Boolean(name) && name !== OUTSIDE;

const sum = (items, field) => items.reduce((total, item) => total + item[field], 0);
const isRefused = (call) => stateOf(call) === "refused";

/** Return the state (good, late, bad or none) of a service's counts, and its label. */
function healthOf(counts) {
  if (!counts) return ["none", "not registered"];
  const { size, ready, critical, warning, missing, isDown } = counts;
  if (isDown || (!ready && (critical || missing))) return ["bad", "down"];
  if (critical || missing) return ["bad", `${count(critical + missing)} failed, ${count(ready)} ready`];
  if (!size) return ["none", "no instances"];
  return ready < size ? ["late", `${count(ready)} of ${count(size)} ready`] : [warning ? "late" : "good", `${count(ready)} ready`];
}

/** The services, the other callers and the calls between them. */
export class Graph {
  #parties = new Map(); // by key; each has its `calls`, in both directions
  #calls;

  /** `services` has the counts by NAMESPACE/SERVICE. Unless it `isComplete`, the health of the others is unknown. */
  constructor(calls, services, isComplete) {
    const addService = (key) => {
      const [project, name] = key.split("/");
      const [state, note] = services.has(key) || isComplete ? healthOf(services.get(key)) : ["none", ""];
      return this.#add({ key, project, name: name || "one-off", path: name && key, state, note });
    };
    const addOther = (name) => this.#add({ key: name, project: OUTSIDE, name, state: "none" });
    // The nodes' own service would be on every map.
    for (const key of services.keys()) if (!key.startsWith("system/")) addService(key);
    this.#calls = calls.map((call) => ({
      ...call,
      from: call.caller.kind === "service" ? addService(serviceKeyOf(call.caller)) : addOther(kindNameOf(call.caller)),
      to: call.service ? addService(serviceKeyOf(call)) : addOther("no service"),
    }));
    for (const call of this.#calls) for (const party of new Set([call.from, call.to])) party.calls.push(call);
    for (const party of this.#parties.values()) {
      party.refused = sum(party.calls.filter((call) => call.to === party && isRefused(call)), "refused");
      party.note ??= brief([...new Set(party.calls.flatMap((call) => (call.to === party ? call.address : call.hosts)))], 2);
      party.urgency = 4 * party.calls.some(isRefused) + 2 * (party.state === "bad") + (party.calls.length > 0);
    }
  }

  #add(party) {
    if (!this.#parties.has(party.key)) this.#parties.set(party.key, { ...party, calls: [] });
    return this.#parties.get(party.key);
  }

  get #services() {
    return [...this.#parties.values()].filter((party) => party.project !== OUTSIDE);
  }

  /** Whether all projects fit on one map. */
  get isSmall() {
    return this.#services.length <= EVERYTHING_MAX;
  }

  /** The projects in name order, each with whether its services `refuse` a caller, and whether one has `failed`. */
  get projects() {
    const projects = [...Map.groupBy(this.#services, (party) => party.project)].map(([name, parties]) => ({
      name,
      refuses: parties.some((party) => party.refused),
      failed: parties.some((party) => party.state === "bad"),
      hasCalls: parties.some((party) => party.calls.length),
    }));
    return projects.sort((first, second) => first.name.localeCompare(second.name, "en", { numeric: true }));
  }

  /**
   * Return the `boxes`, `links` and `calls` of the services whose names have all `words`, and of their neighbors.
   * `project` is "" for all. `omitted` is the number of its matching services that have no room.
   */
  view(project, words) {
    const matching = this.#services.filter((party) => (!project || party.project === project) && words.every((word) => party.key.includes(word)));
    const chosen = new Set(byUrgency(matching).slice(0, SERVICES_MAX));
    const isEverything = !project && !words.length;
    const touches = (parties) => (call) => isEverything || parties.has(call.from) || parties.has(call.to);
    const omitted = new Set(matching.filter((party) => !chosen.has(party)));
    const drawn = this.#calls.filter(touches(chosen)).filter(({ from, to }) => from !== to && !omitted.has(from) && !omitted.has(to));

    const middle = new Map([...chosen].map((party) => [party, { ...party, group: party.project, title: party.project }]));
    const callers = neighborBoxes("left", drawn.filter((call) => !chosen.has(call.from)), (call) => call.from);
    const called = neighborBoxes("right", drawn.filter((call) => !chosen.has(call.to)), (call) => call.to);
    const endsOf = ({ from, to }) => [middle.get(from) ?? callers.get(from), middle.get(to) ?? called.get(to)].map((box) => box.key);
    const links = [...Map.groupBy(drawn, (call) => JSON.stringify(endsOf(call))).values()].map((calls) => {
      const [from, to] = endsOf(calls[0]);
      return { from, to, style: STYLES.findLast((style) => calls.some((call) => stateOf(call) === style)) };
    });
    return {
      boxes: [...new Set([...callers.values(), ...middle.values(), ...called.values()])].map(({ calls: _, ...box }) => box),
      links: links.sort((first, second) => STYLES.indexOf(first.style) - STYLES.indexOf(second.style)), // refusals on top
      calls: this.#calls.filter(touches(new Set(matching))),
      omitted: omitted.size,
    };
  }
}

const byUrgency = (parties) => parties.toSorted((first, second) => second.urgency - first.urgency || first.key.localeCompare(second.key, "en", { numeric: true }));

/** Return one box for some neighbors, given their calls on this map. Only those make it urgent, or count as its refusals. */
function merged(side, parties, calls) {
  const failed = parties.filter((party) => party.state === "bad").length;
  const refused = calls.filter(isRefused);
  const several = { state: failed ? "bad" : "none", note: failed ? `${count(failed)} failed` : brief(parties.map(({ name }) => name), 2) };
  return {
    ...(parties.length === 1 ? parties[0] : several),
    parties,
    side,
    urgency: 2 * Boolean(refused.length) + Boolean(failed),
    refused: side === "right" ? sum(refused, "refused") : 0,
  };
}

/** Return the box of each neighbor on one side. Many share a box for each project, and the least urgent projects the last one. */
function neighborBoxes(side, calls, partyOf) {
  const own = Map.groupBy(calls, partyOf);
  const boxOf = (parties, fields) => ({ ...merged(side, parties, parties.flatMap((party) => own.get(party))), ...fields });
  const parties = [...own.keys()];
  let boxes = byUrgency(parties.map((party) => boxOf([party], { key: `${side} ${party.key}`, group: `${side} ${party.project}`, title: party.project })));
  if (boxes.length > NEIGHBORS_MAX) {
    const shared = { group: side, title: side === "left" ? "calling projects" : "called projects", project: "" };
    boxes = byUrgency([...Map.groupBy(parties, (party) => party.project)].map(([project, members]) => {
      const box = boxOf(members, { ...shared, key: `${side} ${project}`, name: project });
      if (members.length > 1) return { ...box, opens: project };
      return { ...box, note: box.state === "bad" ? `${members[0].name}: ${box.note}` : members[0].name };
    }));
    if (boxes.length > PROJECTS_MAX) {
      const others = boxes.splice(PROJECTS_MAX - 1);
      const rest = boxOf(others.flatMap((box) => box.parties), { ...shared, key: side, isLast: true, name: `${count(others.length)} more` });
      boxes.push(rest.state === "bad" ? rest : { ...rest, note: "listed below" });
    }
  }
  return new Map(boxes.flatMap(({ parties: members, ...box }) => members.map((party) => [party, box])));
}
