// Changes to the traffic of a service: its split, its allowed callers and the weight of an instance.

import { fetchJson, pathOf, servicePathOf } from "./api.js";
import { InputError, openChange } from "./change.js";
import { fetchAbsent, isWildcard, meshOf } from "./mesh.js";
import { percent } from "./selection.js";
import { count, many, printable } from "./text.js";

const NAMED_CALLERS_MAX = 100; // of one namespace
const CALLER = /^[\w-]+(\/([\w-]+|\*))?$/;

const linesOf = (text) => text.split("\n").map((line) => line.trim()).filter(Boolean);
const selectionOf = (namespace, service, query) =>
  fetchJson(`${servicePathOf(namespace, service)}/selection?${new URLSearchParams({ limit: 1, ...query })}`);

/** Return the part of a change that loads a resource, and writes `bodyOf(text, base)` to `target` if it still has that revision. */
function editing(path, bodyOf, message, target = path) {
  return {
    label: "Save",
    load: () => fetchJson(`${path}?consistency=strong`),
    versionOf: (base) => base.revision,
    save: (base, text) => fetchJson(`${target}?if_revision=${base.revision}`, { method: "PUT", body: bodyOf(text, base) }).then(() => message),
  };
}

function parseSplit(text) {
  const shares = new Map();
  for (const line of linesOf(text.replace(/(=\s*[\d.]+%?)[ ,]+/g, "$1\n"))) { // also several on one line
    const [, tag, share] = line.match(/^(.+?)\s*=\s*(\d+(?:\.\d\d?)?)%?$/s) ?? [];
    if (!tag) throw new InputError(`“${printable(line)}” must be TAG=PERCENT with at most two decimals, such as v1=90.`);
    if (shares.has(tag)) throw new InputError(`The tag “${printable(tag)}” is given twice.`);
    shares.set(tag, Number(share));
  }
  const total = percent([...shares.values()].reduce((sum, share) => sum + share, 0));
  if (shares.size && total !== "100%") throw new InputError(`The shares add up to ${total}, not 100%.`);
  return Object.fromEntries(shares);
}

async function previewSplit({ namespace, name, split: stored }, text) {
  const split = parseSplit(text);
  const [before, after] = await Promise.all([stored, split].map((each) => selectionOf(namespace, name, { split: JSON.stringify(each) })));
  const groupOf = ({ groups }, tag) => groups.find((group) => group.tag === tag);
  const shareOf = (group) => (group ? `${percent(group.percent)} to ${many(group.size, "instance")}` : "0%");
  const tags = new Set([...[...before.groups, ...after.groups].map((group) => group.tag), ...Object.keys(split)]);
  return {
    head: ["Tag", "Traffic now", "Afterward"],
    rows: [...tags].map((tag) => [tag ?? "(any tag)", shareOf(groupOf(before, tag)), shareOf(groupOf(after, tag))]),
    warnings: Object.keys(split).filter((tag) => split[tag] && !groupOf(after, tag))
      .map((tag) => `No ready instance serves the tag “${tag}”, so it does not get its ${percent(split[tag])}.`),
    notes: after.steps.map((step) => step.detail),
  };
}

export function editSplit(service) {
  const { tags } = service.details;
  openChange({
    ...editing(servicePathOf(service.namespace, service.name), (text, base) => ({ ...base, split: parseSplit(text) }), `The split of ${service.title} is saved.`),
    title: `Split of ${service.title}`,
    field: "TAG=PERCENT, one per line",
    help: `Leave it empty for no split. Tags in use: ${printable(tags.names.join(", ")) || "none"}${tags.count > tags.names.length ? ", …" : "."}`,
    textOf: ({ split }) => Object.entries(split).map(([tag, share]) => `${tag}=${share}`).join("\n"),
    preview: previewSplit,
  });
}

/** Return the first services that NAMESPACE/* stands for. */
async function fetchCallers(wildcard) {
  const [namespace] = wildcard.split("/");
  const { services } = await fetchJson(`api/v1/namespaces/${namespace}/services?limit=${NAMED_CALLERS_MAX}`);
  return services.map(({ name }) => `${namespace}/${name}`);
}

/** `scope` is the watched part of the registry, in which the effect reports callers that do not exist. */
export function editCallers(service, scope) {
  const parse = (text) => linesOf(text.toLowerCase().replaceAll(",", "\n")).map((entry) => {
    if (!CALLER.test(entry)) throw new InputError(`“${printable(entry)}” must be SERVICE, NAMESPACE/SERVICE or NAMESPACE/*.`);
    return entry.includes("/") ? entry : `${service.namespace}/${entry}`;
  });
  const accessOf = (entries, name) => (entries.includes(name) || entries.includes(name.replace(/\/.*/, "/*")) ? "allowed" : "refused");
  const preview = async ({ allow_from: before }, text) => {
    const after = parse(text);
    const hasNoSidecar = service.details?.bare.count && !Object.keys(service.details.meshed).length;
    if (hasNoSidecar && after.some((entry) => accessOf(before, entry) === "refused")) {
      throw new InputError("A new caller is refused, because no instance has a sidecar to enforce the list. Start one with discovery run --mesh, and open this dialog again.");
    }
    const changed = [...before, ...after].filter((entry) => before.includes(entry) !== after.includes(entry));
    const covered = await Promise.all(changed.filter(isWildcard).map(fetchCallers));
    const absent = await fetchAbsent(after, scope);
    const rows = [...new Set([...before, ...after, ...covered.flat()])].sort()
      .map((name) => [name.replace(/(.*)\/\*$/, "any other service in $1"), accessOf(before, name), accessOf(after, name)]).filter(([, now, then]) => now !== then);
    const losers = rows.filter(([, now]) => now === "allowed").map(([name]) => name);
    return {
      head: ["Caller", "Now", "Afterward"],
      rows,
      warnings: losers.length ? [`These callers lose access: ${losers.join(", ")}.`] : [],
      notes: [...(rows.length ? [] : ["No caller gains or loses access."]), ...meshOf(service, after, absent).problems],
    };
  };
  openChange({
    ...editing(servicePathOf(service.namespace, service.name), (text, base) => ({ ...base, allow_from: parse(text) }), `The allowed callers of ${service.title} are saved.`),
    title: `Allowed callers of ${service.title}`,
    field: "Callers, one per line",
    help: "Each is SERVICE, NAMESPACE/SERVICE or NAMESPACE/*. The service's sidecars refuse all other callers.",
    textOf: (base) => base.allow_from.join("\n"),
    preview,
  });
}

/** Return why the weight of an instance cannot be changed here, or "". */
export const weightObstacleOf = ({ consul, node }) => (consul || node ? "Its weight comes from its Consul registration or service file. Change it there." : "");

function parseWeight(text) {
  if (!/^\d+$/.test(text.trim())) throw new InputError("The weight must be a whole number, such as 10.");
  return Number(text);
}

/** With `?weight=`, the server previews the share for clients that use weights, and that of address answers. */
async function previewWeight(base, text) {
  const weights = [base.weight, parseWeight(text)];
  const select = (query) => selectionOf(base.namespace, base.service, { id: base.id, ...query });
  const shareOf = ({ site, outcomes }) => (site ? 0 : outcomes[0]?.percent ?? 0);
  const previews = await Promise.all(weights.map((weight) => select({ weight })));
  const shares = previews.map(shareOf);
  const plainShares = previews.map(({ site, outcomes }) => (site ? 0 : outcomes[0]?.address_percent ?? 0));
  return {
    head: ["Instance", "Now", "Afterward"],
    rows: [
      ["Weight", ...weights.map(count)],
      ["Share of A and AAAA traffic", ...plainShares.map(percent)],
      ["Share of clients that use weights", ...shares.map(percent)],
    ],
    warnings: [...shares, ...plainShares].some(Boolean) ? [] : ["It gets no traffic with either weight."],
    notes: ["The weight lasts until you end its hold on the page of hosts."],
  };
}

export function editWeight(instance) {
  openChange({
    ...editing(pathOf(instance), (text) => ({ weight: parseWeight(text) }), `The weight of ${printable(instance.id)} is saved.`, `${pathOf(instance)}/weight`),
    title: `Weight of ${printable(instance.id)}`,
    field: "Weight",
    rows: 1,
    help: "SRV records, the Python client and Envoy follow weights. A and AAAA answers do so only if the service has use_weight. With weight 0, it gets no traffic while another instance can take it.",
    textOf: (base) => String(base.weight),
    preview: previewWeight,
  });
}
