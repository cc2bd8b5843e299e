// Start and end the drain or the maintenance of a whole host, as `discovery drain --host` and `discovery maintenance on --host` do.

import { whoami } from "./access.js";
import { ApiError, fetchAll, fetchJson } from "./api.js";
import { openChange } from "./change.js";
import { changeHold, fetchHolds, maintenancePathOf } from "./holds.js";
import { serviceKeyOf } from "./registry.js";
import { isMirrored, siteOf } from "./syncs.js";
import { count, many, printable } from "./text.js";

export const DRAIN = {
  label: "Drain",
  command: "drain",
  method: "PUT",
  done: "drained",
  applies: () => true,
  help: "The host's instances are removed from DNS immediately. They stay registered, and open connections are not affected. A drain ends at a reboot.",
};
export const UNDRAIN = {
  label: "Undrain",
  command: "undrain",
  method: "DELETE",
  done: "no longer drained",
  applies: ({ status, holds }) => status === "draining" || holds?.includes("host_drain"),
  help: "This ends the host's drain. An instance stays out of DNS if it has another hold, is stopping, or is not ready.",
};
export const START_MAINTENANCE = {
  label: "Start maintenance",
  command: "maintenance on",
  isMaintenance: true,
  method: "PUT",
  done: "in maintenance",
  applies: () => true,
  help: "The host's instances are removed from DNS immediately, and so are those that start later. Maintenance lasts through reboots, until you end it.",
};
export const END_MAINTENANCE = {
  label: "End maintenance",
  command: "maintenance off",
  isMaintenance: true,
  method: "DELETE",
  done: "no longer in maintenance",
  applies: ({ status }) => status === "maintenance",
  help: "This ends the host's maintenance. An instance stays out of DNS if it has another hold, is stopping, or is not ready.",
};

const nameOf = (instance) => `${serviceKeyOf(instance)}/${instance.id}`;
const isStart = (action) => action.method === "PUT";

/** Return whether a drain can concern an instance. Other sites may use the same addresses. */
export const isDrainable = (instance) => serviceKeyOf(instance) !== "system/discovery" && !siteOf(instance.namespace);

/** Return the instances that a drain of a host name or an address can concern. */
const fetchInstances = async (host) => (await fetchAll("api/v1/instances", "instances", { host, consistency: "strong" })).filter(isDrainable);

/** Return the server's preview of a hold, for each service on the host. During an upgrade, a node may lack that route. */
async function fetchEffect(host, action) {
  const tooOld = new ApiError(409, { detail: `Until all nodes are upgraded, use discovery ${action.command} --host instead.` });
  if (!(await fetchHolds()).is_supported) throw tooOld;
  const query = new URLSearchParams({ host: host.name, host_maintenance: Boolean(action.isMaintenance), consistency: "strong" });
  try {
    return (await fetchJson(`api/v1/holds/effect?${query}`)).services;
  } catch (error) {
    throw error.status === 404 ? tooOld : error;
  }
}

/** Return the instances to change (`targets`), those on the host that are `left` as they are, and the effect on `services`. */
async function loadPlan(host, action) {
  const effect = await fetchEffect(host, action);
  const onHost = await fetchInstances(host.name);
  const names = new Set(onHost.map(nameOf));
  const atAddress = host.address ? await fetchInstances(host.address) : [];
  const isTarget = (each) => !isMirrored(each) && action.applies(each);
  const targets = onHost.filter(isTarget);
  const byService = Map.groupBy(targets, serviceKeyOf);
  const services = effect.filter((each) => byService.has(serviceKeyOf(each))).map((each) => ({ ...each, changed: byService.get(serviceKeyOf(each)) }));
  const whyLeft = (each) => (isMirrored(each) ? "mirrored" : each.status.replace("_", " "));
  const left = [
    ...onHost.filter((each) => !isTarget(each)).map((each) => `${nameOf(each)} (${whyLeft(each)})`),
    ...atAddress.filter((each) => !names.has(nameOf(each))).map((each) => `${nameOf(each)} (only shares its address)`),
  ];
  const emptied = isStart(action) ? effect.filter((each) => each.is_emptied) : [];
  return { targets, left, services, down: emptied.map(describeEmptied) };
}

const describeEmptied = (each) => `${serviceKeyOf(each)}${each.suspect_after ? ` (apart from ${count(each.suspect_after)} suspect)` : ""}`;

async function previewPlan(action, { targets, left, services, down }) {
  const readsAll = (await whoami()).everywhere.includes("read");
  const afterOf = (each) => (isStart(action) ? each.ready_after : each.ready + each.changed.length);
  const rowOf = (each) => [serviceKeyOf(each), each.changed.map(({ id }) => id).join(", "), count(each.ready), count(afterOf(each))];
  const none = action.isMaintenance ? "No instance changes now." : `There is no instance to ${action.command}.`;
  return {
    head: ["Service", "Instances", "Ready now", isStart(action) ? "Afterward" : "Afterward, at most"],
    rows: services.map(rowOf),
    warnings: down.length ? [`No ready instance is left in ${down.join(", ")}.`] : [],
    notes: [
      !targets.length && none,
      left.length && `Not changed: ${left.join(", ")}.`,
      !readsAll && `Instances that your token may not read are ${action.isMaintenance ? "not listed" : "neither listed nor changed"}.`,
    ].filter(Boolean),
    isEmpty: !targets.length && !action.isMaintenance,
  };
}

/** Change a host's maintenance, unless that would now leave other services down than the user has seen. */
async function applyMaintenance(host, action, seen) {
  const { down } = await loadPlan(host, action);
  if (down.join() !== seen.down.join()) throw new ApiError(412, {});
  await fetchJson(maintenancePathOf(host.name), { method: action.method });
  return `${printable(host.name)} is ${action.done}.`;
}

/** Apply the drain that the user has seen, unless it would now change other instances or leave other services down. */
async function applyDrain(host, action, seen, isCanceled) {
  const stampOf = ({ targets, down }) => JSON.stringify([targets.map((each) => [nameOf(each), each.created_revision, each.lease?.id, each.status]), down]);
  const plan = await loadPlan(host, action);
  let done = 0;
  try {
    if (stampOf(plan) !== stampOf(seen)) throw new ApiError(412, {});
    for (const each of plan.targets) {
      if (isCanceled()) return `Canceled: ${count(done)} of ${many(plan.targets.length, "instance")} changed.`;
      await changeHold(each, "host_drain", action.method);
      done += 1;
    }
  } catch (error) {
    const progress = `${count(done)} of ${many(seen.targets.length, "instance")} changed.`;
    if (error.status === 404) error.status = 412; // it was deregistered
    error.conflict = `Stopped, because the instances have changed in the meantime: ${progress} Review the effect again.`;
    if (error instanceof ApiError) error.message = `${progress} ${error.message}`;
    throw error;
  }
  return `${many(done, "instance")} on ${printable(host.name)} ${done === 1 ? "is" : "are"} ${action.done}.`;
}

/** Open the dialog of an action. `refresh()` is called after the change. */
export function changeHost(host, action, refresh) {
  const apply = action.isMaintenance ? applyMaintenance : applyDrain;
  openChange({
    title: `${action.label}${action.isMaintenance ? " of" : ""} ${printable(host.name)}?`,
    label: action.label,
    help: action.help,
    load: () => loadPlan(host, action),
    preview: (plan) => previewPlan(action, plan),
    async save(plan, _, isCanceled) {
      const message = await apply(host, action, plan, isCanceled);
      refresh().catch(() => {}); // the next poll tries again
      return message;
    },
  });
}
