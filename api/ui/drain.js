// Drain and undrain a whole host, as `discovery drain --host` and `discovery undrain --host` do.

import { whoami } from "./access.js";
import { ApiError, fetchAll } from "./api.js";
import { openChange } from "./change.js";
import { changeHold, fetchHolds } from "./holds.js";
import { fetchCounts, serviceKeyOf } from "./registry.js";
import { isMirrored, siteOf } from "./syncs.js";
import { count, many, printable } from "./text.js";

export const DRAIN = {
  label: "Drain",
  method: "PUT",
  done: "drained",
  applies: () => true,
  help: "The host's instances are removed from DNS immediately. They stay registered, and open connections are not affected.",
};
export const UNDRAIN = {
  label: "Undrain",
  method: "DELETE",
  done: "no longer drained",
  applies: ({ status, holds }) => status === "draining" || holds?.includes("host_drain"),
  help: "This ends the host's drain. An instance stays out of DNS if it has another hold, is stopping, or is not ready.",
};

const nameOf = (instance) => `${serviceKeyOf(instance)}/${instance.id}`;
const readyOf = (instances) => instances.filter((instance) => instance.status === "ready").length;

/** Return whether a drain can concern an instance. Other sites may use the same addresses. */
export const isDrainable = (instance) => serviceKeyOf(instance) !== "system/discovery" && !siteOf(instance.namespace);

/** Return the instances that a drain of a host name or an address can concern. */
const fetchInstances = async (host) => (await fetchAll("api/v1/instances", "instances", { host, consistency: "strong" })).filter(isDrainable);

/** Return the instances to change (`targets`), those on the host that are `left` as they are, and the effect on `services`. */
async function loadPlan(host, action) {
  if (!(await fetchHolds()).is_supported) {
    throw new ApiError(409, { detail: `Until all nodes are upgraded, use discovery ${action.label.toLowerCase()} --host instead.` });
  }
  const onHost = await fetchInstances(host.name);
  const names = new Set(onHost.map(nameOf));
  const atAddress = host.address ? await fetchInstances(host.address) : [];
  const isTarget = (each) => !isMirrored(each) && action.applies(each);
  const targets = onHost.filter(isTarget);
  const byService = Map.groupBy(targets, serviceKeyOf);
  const counts = await fetchCounts([...byService.keys()], { consistency: "strong" });
  const services = [...byService].map(([name, changed]) => {
    const before = Math.max(counts.get(name)?.ready ?? 0, readyOf(changed)); // the service may have changed between the reads
    return { name, changed, before, after: before + (action === DRAIN ? -readyOf(changed) : changed.length) };
  });
  const whyLeft = (each) => (isMirrored(each) ? "mirrored" : each.status.replace("_", " "));
  const left = [
    ...onHost.filter((each) => !isTarget(each)).map((each) => `${nameOf(each)} (${whyLeft(each)})`),
    ...atAddress.filter((each) => !names.has(nameOf(each))).map((each) => `${nameOf(each)} (only shares its address)`),
  ];
  return { targets, left, services, down: services.filter(({ after }) => !after).map(({ name }) => name) };
}

async function previewPlan(action, { targets, left, services, down }) {
  const readsAll = (await whoami()).everywhere.includes("read");
  return {
    head: ["Service", "Instances", "Ready now", action === DRAIN ? "Afterward" : "Afterward, at most"],
    rows: services.map(({ name, changed, before, after }) => [name, changed.map(({ id }) => id).join(", "), count(before), count(after)]),
    warnings: down.length ? [`No ready instance is left in ${down.join(", ")}.`] : [],
    notes: [
      !targets.length && `There is no instance to ${action.label.toLowerCase()}.`,
      left.length && `Not changed: ${left.join(", ")}.`,
      !readsAll && "Instances that your token may not read are neither listed nor changed.",
    ].filter(Boolean),
    isEmpty: !targets.length,
  };
}

/** Apply the plan that the user has seen, unless it would now change other instances or leave other services down. */
async function applyPlan(host, action, seen, isCanceled) {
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

export function changeHost(host, action) {
  openChange({
    title: `${action.label} ${printable(host.name)}?`,
    label: action.label,
    help: action.help,
    load: () => loadPlan(host, action),
    preview: (plan) => previewPlan(action, plan),
    save: (plan, _, isCanceled) => applyPlan(host, action, plan, isCanceled),
  });
}
