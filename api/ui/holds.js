// Operators' holds: their effect, their list on the page of hosts, and the dialog that ends one.

import { guard } from "./access.js";
import { fetchJson, pathOf } from "./api.js";
import { openChange } from "./change.js";
import { whyNotReady } from "./checks.js";
import { $, button, redraw } from "./controls.js";
import { serviceKeyOf } from "./registry.js";
import { count, element, printable, setText } from "./text.js";

const LISTED_MAX = 100;
const LIST = new Intl.ListFormat("en-GB");

/** The own status that ends together with a hold, if the instance was only registered with it. */
const RELEASED_STATUS = { drain: "draining", maintenance: "maintenance" };

export const fetchHolds = () => fetchJson("api/v1/holds");

export const holdNameOf = (kind, { weight }) => (kind === "weight" ? `weight ${weight}` : kind.replace("_", " "));

/** Start (PUT) or end (DELETE) a hold of an instance, if it still has its revision. */
export const changeHold = (instance, kind, method) => fetchJson(`${pathOf(instance)}/holds/${kind}?if_revision=${instance.revision}`, { method });

/** Return the server's dry run of a hold, for each service that has a selected instance. */
export async function fetchEffect(selection) {
  const { services } = await fetchJson(`api/v1/holds/effect?${new URLSearchParams({ ...selection, consistency: "strong" })}`);
  return services;
}

/** Return the current state of an `instance`, and the dry run for its `services`. */
export async function loadInstance({ namespace, service, id }) {
  const instance = await fetchJson(`${pathOf({ namespace, service, id })}?consistency=strong`);
  return { instance, services: await fetchEffect({ namespace, service, id }) };
}

/** Return the effect of taking the selected instances of these services out of DNS. */
export function effectOfLeaving(services) {
  const emptied = services.filter((each) => each.is_emptied)
    .map((each) => `${serviceKeyOf(each)}${each.suspect_after ? ` (apart from ${count(each.suspect_after)} suspect)` : ""}`);
  const emptiedTags = services.flatMap((each) => (each.emptied_tags ?? []).map((tag) =>
    `No ready instance with the tag “${tag}” is left in ${serviceKeyOf(each)}, so that tag loses its share of the split.`));
  return {
    head: ["Service", "Instances", "Ready now", "Afterward"],
    rows: services.map((each) => [serviceKeyOf(each), each.selected.join(", "), count(each.ready), count(each.ready_after)]),
    warnings: [...(emptied.length ? [`No ready instance is left in ${emptied.join(", ")}.`] : []), ...emptiedTags],
  };
}

/** Say what keeps an instance from being ready once the hold `ended` is gone, or return "". */
function obstaclesOf(instance, ended) {
  const { status, own_status: own = status, holds = [] } = instance;
  const remaining = holds.filter((kind) => kind !== ended && kind !== "weight");
  const keepsOwn = Object.values(RELEASED_STATUS).includes(own) && (own !== RELEASED_STATUS[ended] || instance.status_reported);
  return LIST.format([
    ...remaining.map((kind) => `its ${holdNameOf(kind, instance)} remains`),
    instance.inactive && "its service has another active host",
    keepsOwn && `its own status is ${own}`,
    whyNotReady(instance),
  ].filter(Boolean));
}

/** Return the effect of ending one kind of hold of some instances. `services` is the dry run that selects them. */
export function effectOfEnding(kind, instances, services) {
  const byService = Map.groupBy(instances, serviceKeyOf);
  const rowOf = (service) => {
    const changed = byService.get(serviceKeyOf(service));
    const returning = changed.filter((each) => each.status !== "ready" && !obstaclesOf(each, kind));
    return [serviceKeyOf(service), changed.map(({ id }) => id).join(", "), count(service.ready), count(service.ready + returning.length)];
  };
  return {
    head: ["Service", "Instances", "Ready now", "Afterward, at most"],
    rows: services.filter((each) => byService.has(serviceKeyOf(each))).map(rowOf),
    warnings: instances.filter((each) => obstaclesOf(each, kind)).map((each) => `${each.id} does not become ready: ${obstaclesOf(each, kind)}.`),
  };
}

/** Say whether an instance is ready, and otherwise why not. */
export const readinessOf = (instance) => (obstaclesOf(instance) ? `It is not ready: ${obstaclesOf(instance)}.` : "It is ready.");

/** Like `loadInstance`, but the instance need not be registered. It then has only its names and its holds. */
async function loadHeld(names) {
  try {
    return await loadInstance(names);
  } catch (error) {
    if (error.status !== 404) throw error;
    const listed = (await fetchHolds()).instances.find((each) => pathOf(each) === pathOf(names));
    return { instance: { ...listed, revision: 0 }, services: [] };
  }
}

/** Return whether ending this kind of hold can change an instance. */
export function hasHold({ status, own_status: own = status, holds = [], node, status_reported: isReported }, kind) {
  return holds.includes(kind) || (own === RELEASED_STATUS[kind] && !isReported && !node); // only Consul's API ends `consul maint`
}

/** Open the dialog that ends one hold of an instance. `title` is the instance's name for users. */
export function endHold(names, kind, title) {
  const name = kind.replace("_", " ");
  openChange({
    title: `End the ${name} of ${printable(title)}?`,
    label: `End ${name}`,
    help: `This ends only its ${name}. Other holds stay, and so do the results of its checks.`,
    load: () => loadHeld(names),
    versionOf: ({ instance }) => [instance.revision, instance.since],
    preview({ instance, services }) {
      if (!hasHold(instance, kind)) return { notes: [`It has no ${name} any more.`], isEmpty: true };
      return effectOfEnding(kind, [instance], services);
    },
    async save({ instance }) {
      const after = await changeHold(instance, kind, "DELETE");
      return `The ${name} of ${printable(title)} has ended. ${after ? readinessOf(after) : "It is not registered."}`;
    },
  });
}

function rowsOf({ hosts, instances }) {
  const ofHosts = hosts.map(({ name }) => ({ subject: `host ${name}`, hold: "maintenance", host: name, need: { permission: "operate" } }));
  const absentFirst = instances.toSorted((first, second) => first.is_registered - second.is_registered);
  const ofInstances = absentFirst.flatMap((each) => each.holds.map((kind) => ({
    subject: `${serviceKeyOf(each)}/${each.id}${each.is_registered ? "" : " (not registered)"}`,
    hold: holdNameOf(kind, each),
    instance: each,
    kind,
    need: { permission: "register", services: [serviceKeyOf(each)] },
  })));
  return [...ofHosts, ...ofInstances];
}

/** Draw the body of /api/v1/holds. `endMaintenance(name)` opens the dialog for a host. */
export function drawHolds(holds, endMaintenance) {
  const rows = rowsOf(holds);
  const listed = rows.slice(0, LISTED_MAX);
  $("holds").hidden = !rows.length;
  const cutNote = rows.length > LISTED_MAX ? `, of which ${LISTED_MAX} are listed` : "";
  setText($("holds-title"), `Holds: ${count(rows.length)}${cutNote}`);
  redraw($("holds-list"), listed, () => listed.map((row) => {
    const open = () => (row.host ? endMaintenance(row.host) : endHold(row.instance, row.kind, row.subject));
    const end = guard(button("End…", open), row.need);
    return element("li", element("span", `${printable(row.subject)}: ${row.hold}`), end);
  }));
}
