// Who may call a service in the mesh, and what keeps them from it.

import { fetchAll } from "./api.js";
import { fetchCounts, queryOf } from "./registry.js";
import { brief } from "./text.js";

const NAMES_MAX = 5;
const LINE_ENTRIES = 16;

export const isWildcard = (entry) => entry.endsWith("/*");

/** Return the entries that match no service. `scope` is the watched namespace or service; the others are unknown. */
export async function fetchAbsent(callers, scope) {
  const entries = callers.filter((entry) => !scope || entry.startsWith(`${scope}/`));
  const services = await fetchCounts(entries.filter((entry) => !isWildcard(entry)), queryOf(scope));
  const namespaces = entries.some(isWildcard) ? await fetchAll("api/v1/namespaces", "namespaces") : [];
  return entries.filter((entry) => (isWildcard(entry) ? !namespaces.includes(queryOf(entry).namespace) : !services.has(entry)));
}

/** Return the lines that list the `callers` of a service and its `problems`. Both are empty if it is not in the mesh. */
export function meshOf(service, allowed = service?.settings?.allow_from ?? [], absent = service?.absentCallers) {
  if (!service?.details || service.site) return { callers: [], problems: [] };
  const { meshed: byStatus, bare, mixed } = service.details;
  const meshed = Object.keys(byStatus).length > 0;
  const reachable = byStatus.ready || (byStatus.not_ready && service.settings?.publish_not_ready);
  if (!allowed.length && !meshed) return { callers: [], problems: [] };
  const callers = allowed.length ? [] : [`Nobody: its sidecars refuse every caller once they have contact with a leader. Run: discovery service set ${service.key} --allow-from CALLER`];
  for (let start = 0; start < allowed.length; start += LINE_ENTRIES) callers.push(allowed.slice(start, start + LINE_ENTRIES).join(", "));
  const problems = [
    !meshed && "No instance has a mesh port, so sidecars cannot call it. Start its instances with discovery run --mesh.",
    meshed && !reachable && "No instance with a mesh port is ready.",
    bare.count && `Anyone can call the instances without a mesh port: ${brief(bare.names, NAMES_MAX, bare.count)}.`,
    mixed.count && `Anyone can call the plain ports beside the mesh ports of ${brief(mixed.names, NAMES_MAX, mixed.count)}.`,
    absent.length && `No service matches ${brief(absent)}. Check the spelling.`,
  ];
  return { callers, problems: problems.filter(Boolean) };
}
