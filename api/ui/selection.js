// The selection policy of a service. The server applies the rules; this module only loads and displays the result.

import { ApiError, batchesOf, fetchJson, servicePathOf } from "./api.js";
import { $, drawFacts } from "./controls.js";
import { meshOf } from "./mesh.js";
import { hostFactsOf } from "./projects.js";
import { sitesOf } from "./syncs.js";
import { count, printable, setText } from "./text.js";

const REUSE_MS = 15_000; // an agent may restart with another locality, which the watch does not report
const RETRY_MS = 3000;
const LIST = new Intl.ListFormat("en-GB");
const EXCLUSIONS = { split: "no share", priority: "standby", weight: "weight 0", locality: "farther tier" };

export const percent = (value) => (value > 0 && value < 0.01 ? "<0.01%" : `${Number(value.toFixed(2))}%`);

/** Describe each rule in the settings of a service. The list is empty if it has no policy. */
export function rulesOf(service) {
  const { prefer = [], prefer_min: minimum = 1, use_priority: byPriority, use_weight: byWeight, split = {}, failover = [] } = service?.settings ?? {};
  const addressesMax = service?.settings?.max_addresses;
  const shares = Object.entries(split).map(([tag, share]) => `${printable(tag)} ${percent(share)}`);
  return [
    shares.length && `split ${shares.join(", ")}`,
    byPriority && "use priority",
    prefer.length && `prefer ${prefer.join(", ")}${minimum > 1 ? ` (at least ${count(minimum)} ready)` : ""}`,
    byWeight && "use weight",
    addressesMax && `limit A and AAAA answers to ${count(addressesMax)}`,
    failover.length && `fail over to ${failover.map((site) => (site === "*" ? "any other site" : site)).join(", then ")}`,
  ].filter(Boolean);
}

function isCurrent({ selection, changes }, ids) {
  if (!selection) return false;
  const ageMs = performance.now() - selection.at;
  if (selection.error) return ageMs < RETRY_MS;
  return ageMs < REUSE_MS && selection.changes === changes && ids.every((id) => selection.outcomes.has(id));
}

/** Load `service.selection` with the outcomes of these instances, unless it is current. Return whether it was loaded. */
export async function loadSelection(service, ids) {
  if (!rulesOf(service).length || isCurrent(service, ids)) return false;
  const selection = { changes: service.changes, outcomes: new Map(ids.map((id) => [id, null])), steps: [] };
  try {
    for (const batch of batchesOf(ids)) {
      const query = batch.length ? `limit=1&id=${batch.map(encodeURIComponent).join()}` : "limit=1";
      const { position, steps, site, outcomes = [] } = await fetchJson(`${servicePathOf(service.namespace, service.name)}/selection?${query}`);
      Object.assign(selection, { position, steps, site });
      // After a failover, the outcomes are those of the other site's instances, which may have the same IDs.
      for (const outcome of site ? [] : outcomes) selection.outcomes.set(outcome.id, outcome);
    }
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    Object.assign(selection, { error: error.message, outcomes: new Map() });
  }
  service.selection = { ...selection, at: performance.now() };
  return true;
}

/** Return the `state` of an instance under the policy (selected, excluded or ""), a short `label` and a full `text`. */
export function outcomeOf(service, instance) {
  const outcome = rulesOf(service).length ? service.selection?.outcomes.get(instance.id) : undefined;
  if (outcome === undefined) return { state: "", label: service?.selection?.error ? "unknown" : "…", text: "" };
  if (outcome === null) return { state: "", label: "none", text: "Not selected: it is not ready." };
  if (outcome.rule) return { state: "excluded", label: EXCLUSIONS[outcome.rule] ?? outcome.rule, text: `Not selected: it ${printable(outcome.detail)}.` };
  const [share, tags] = [percent(outcome.percent), printable(outcome.tags.join(", "))];
  return { state: "selected", label: tags ? `${share} · ${tags}` : share, text: `Selected${tags && ` for ${tags}`}, with ${share} of the traffic.` };
}

/** Display the hosts, policy, service address, aliases, callers and other sites of the selected service, if it has any, and the columns that go with a policy. */
export function drawPolicy(registry, { selected }) {
  const service = registry.services.get(selected);
  const { callers, problems } = meshOf(service);
  const [rules, aliases, sites] = [rulesOf(service), service?.settings?.aliases ?? [], sitesOf(service)];
  const address = addressOf(service);
  const hosts = hostFactsOf(selected, registry.surroundingsOf(selected).projects);
  $("table").classList.toggle("policy", rules.length > 0);
  $("policy").hidden = !hosts.length && !rules.length && !address.length && !aliases.length && !callers.length && !sites.length;
  if ($("policy").hidden) return;
  const { position, steps = [], error } = (rules.length && service.selection) || {};
  const subjects = [hosts.length && "hosts", rules.length && "selection policy", address.length && "service address", aliases.length && "aliases", callers.length && "allowed callers"].filter(Boolean);
  setText($("policy-title"), (LIST.format(subjects) || "other sites").replace(/^./, (letter) => letter.toUpperCase()));
  drawFacts($("policy-facts"), [
    ...hosts,
    ["Rules", rules.length ? [rules.join(" · ")] : []],
    ["Position", position ? [`${position.host || "this agent"}${position.locality ? ` in ${position.locality}` : ", which has no locality"}`] : []],
    ["Result", error ? [`Cannot read the selection: ${printable(error, 600)}`] : resultOf(service, position, steps)],
    ["Service address", address],
    ["Sites", sites],
    ["Aliases", aliases.length ? [aliases.join(", ")] : []],
    ["Allowed callers", callers],
    ["Mesh", problems],
  ]);
}

/** Describe the service address and the service's own choice, if it has either. */
function addressOf(service) {
  const choice = service?.settings?.service_address ?? null; // null follows the cluster
  if (choice === false) return ["turned off for this service"];
  if (service?.address) return [choice ? `${service.address}, turned on for this service` : service.address];
  return choice ? ["turned on for this service, but not in use; “discovery explain” says why"] : [];
}

function resultOf(service, position, steps) {
  if (!position) return [];
  const note = service.settings.type === "virtual" ? ["The policy applies to the instances, not to the virtual IPs."] : [];
  return [...(steps.length ? steps.map((step) => printable(step.detail, 4000)) : ["No instance is ready."]), ...note];
}
