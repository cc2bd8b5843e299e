// Start and end the drain or the maintenance of a whole host, as `discovery drain --host` and `discovery maintenance on --host` do.

import { whoami } from "./access.js";
import { ApiError, fetchAll, fetchJson } from "./api.js";
import { callerNotes } from "./calls.js";
import { openChange } from "./change.js";
import { changeHold, effectOfEnding, effectOfLeaving, fetchEffect } from "./holds.js";
import { serviceKeyOf } from "./registry.js";
import { isMirrored, siteOf } from "./syncs.js";
import { count, many, printable } from "./text.js";

export const DRAIN = {
  label: "Drain",
  method: "PUT",
  applies: () => true,
  help: "The host's instances are removed from DNS immediately. They stay registered, and open connections are not affected. A drain ends at a reboot.",
};
export const UNDRAIN = {
  label: "Undrain",
  method: "DELETE",
  applies: ({ holds }) => holds?.includes("host_drain"),
  help: "This ends only the host's drain. Other holds stay, and so do the results of checks.",
};
export const START_MAINTENANCE = {
  label: "Start maintenance",
  isMaintenance: true,
  method: "PUT",
  done: "in maintenance",
  applies: () => true,
  help: "The host's instances are removed from DNS immediately, and so are those that start later. Maintenance lasts through reboots, until you end it.",
};
export const END_MAINTENANCE = {
  label: "End maintenance",
  isMaintenance: true,
  method: "DELETE",
  done: "no longer in maintenance",
  applies: ({ holds }) => holds?.includes("host_maintenance"),
  help: "This ends only the host's maintenance. Other holds stay, and so do the results of checks.",
};

const nameOf = (instance) => `${serviceKeyOf(instance)}/${instance.id}`;
const isStart = (action) => action.method === "PUT";

/** Return whether a drain can concern an instance. Other sites may use the same addresses. */
export const isDrainable = (instance) => serviceKeyOf(instance) !== "system/discovery" && !siteOf(instance.namespace);

/** Return the instances that a drain of a host name or an address can concern. */
const fetchInstances = async (host) => (await fetchAll("api/v1/instances", "instances", { host, consistency: "strong" })).filter(isDrainable);

/** Return the instances to change (`targets`), those on the host that are `left` as they are, and the effect on `services`. */
async function loadPlan(host, action) {
  const services = await fetchEffect({ host: host.name, host_maintenance: Boolean(action.isMaintenance) });
  const onHost = await fetchInstances(host.name);
  const names = new Set(onHost.map(nameOf));
  const atAddress = host.address ? await fetchInstances(host.address) : [];
  const isTarget = (each) => !isMirrored(each) && action.applies(each);
  const targets = onHost.filter(isTarget);
  const whyLeft = (each) => (isMirrored(each) ? "mirrored" : each.status.replace("_", " "));
  const left = [
    ...onHost.filter((each) => !isTarget(each)).map((each) => `${nameOf(each)} (${whyLeft(each)})`),
    ...atAddress.filter((each) => !names.has(nameOf(each))).map((each) => `${nameOf(each)} (only shares its address)`),
  ];
  return { targets, left, services };
}

async function previewPlan(action, { targets, left, services }, notesOn) {
  const readsAll = (await whoami()).everywhere.includes("read");
  const kind = action.isMaintenance ? "host_maintenance" : "host_drain";
  const none = action.isMaintenance ? "No instance changes now." : `There is no instance to ${action.label.toLowerCase()}.`;
  return {
    ...(isStart(action) ? effectOfLeaving(services) : effectOfEnding(kind, targets, services)),
    notes: [
      !targets.length && none,
      ...await notesOn(services),
      left.length && `Not changed: ${left.join(", ")}.`,
      !readsAll && `Instances that your token may not read are ${action.isMaintenance ? "not listed" : "neither listed nor changed"}.`,
    ].filter(Boolean),
    isEmpty: !targets.length && !action.isMaintenance,
  };
}

async function applyMaintenance(host, action) {
  await fetchJson(`api/v1/hosts/${encodeURIComponent(host.name)}/maintenance`, { method: action.method });
  return `${printable(host.name)} is ${action.done}.`;
}

/** Change the instances one by one, and stop at the first that has changed since the plan. */
async function applyDrain(host, action, plan, isCanceled) {
  let done = 0;
  try {
    for (const each of plan.targets) {
      if (isCanceled()) return `Canceled: ${count(done)} of ${many(plan.targets.length, "instance")} changed.`;
      await changeHold(each, "host_drain", action.method);
      done += 1;
    }
  } catch (error) {
    const progress = `${count(done)} of ${many(plan.targets.length, "instance")} changed.`;
    if (error.status === 404) error.status = 412; // it was deregistered
    error.conflict = `Stopped, because the instances have changed in the meantime: ${progress} Review the effect again.`;
    if (error instanceof ApiError) error.message = `${progress} ${error.message}`;
    throw error;
  }
  return `The host's drain has ${isStart(action) ? "started" : "ended"} for ${many(done, "instance")} on ${printable(host.name)}.`;
}

/** Open the dialog of an action. */
export function changeHost(host, action) {
  const apply = action.isMaintenance ? applyMaintenance : applyDrain;
  const notesOn = isStart(action) ? callerNotes() : () => [];
  openChange({
    title: `${action.label}${action.isMaintenance ? " of" : ""} ${printable(host.name)}?`,
    label: action.label,
    help: action.help,
    load: () => loadPlan(host, action),
    preview: (plan) => previewPlan(action, plan, notesOn),
    versionOf: ({ targets }) => targets.map((each) => [each.created_revision, each.lease?.id]),
    save: (plan, _, isCanceled) => apply(host, action, plan, isCanceled),
  });
}
