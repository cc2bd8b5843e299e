// Who may call a service in the mesh, and what keeps them from it.

import { printable } from "./text.js";

const PORT_PREFIX = "mesh-";
const METRICS_PORT = "envoy-metrics";
const NAMES_MAX = 5;
const LINE_ENTRIES = 16;

const isMeshPort = (port) => Boolean(port.name?.startsWith(PORT_PREFIX));
const brief = (names) => printable(names.slice(0, NAMES_MAX).join(", "), 1000) + (names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "");

/** Sort the instances by their ports. The result is reused until the service changes. */
function portsOf(service) {
  if (service.meshPorts?.changes === service.changes) return service.meshPorts;
  const found = { changes: service.changes, meshed: 0, reachable: 0, bare: [], mixed: [] };
  for (const { id, ports, status } of service.live.values()) {
    if (!ports.some(isMeshPort)) {
      found.bare.push(id);
      continue;
    }
    found.meshed += 1;
    if (status === "ready" || (status === "not_ready" && service.settings?.publish_not_ready)) found.reachable += 1;
    if (ports.some((port) => !isMeshPort(port) && port.name !== METRICS_PORT)) found.mixed.push(id);
  }
  return (service.meshPorts = found);
}

/** Return the entries that match no service. `scope` is the watched namespace or service; the others are unknown. */
function absentOf(callers, registry, scope) {
  const namespaces = new Set(callers.some((entry) => entry.endsWith("/*")) ? registry.sorted.map((service) => `${service.namespace}/*`) : []);
  return callers.filter((entry) => (!scope || entry.startsWith(`${scope}/`)) && !registry.services.has(entry) && !namespaces.has(entry));
}

/** Return the lines that list the `callers` of a service and its `problems`. Both are empty if it is not in the mesh. */
export function meshOf(service, registry, scope, allowed = service?.settings?.allow_from ?? []) {
  if (!service || service.site) return { callers: [], problems: [] };
  const { meshed, reachable, bare, mixed } = portsOf(service);
  if (!allowed.length && !meshed) return { callers: [], problems: [] };
  const callers = allowed.length ? [] : [`Nobody: its sidecars refuse every caller once they have contact with a leader. Run: discovery service set ${service.key} --allow-from CALLER`];
  for (let start = 0; start < allowed.length; start += LINE_ENTRIES) callers.push(allowed.slice(start, start + LINE_ENTRIES).join(", "));
  const absent = registry.synced ? absentOf(allowed, registry, scope) : [];
  const problems = [
    !meshed && "No instance has a mesh port, so sidecars cannot call it. Start its instances with discovery run --mesh.",
    meshed && !reachable && "No instance with a mesh port is ready.",
    bare.length && `Anyone can call the instances without a mesh port: ${brief(bare)}.`,
    mixed.length && `Anyone can call the plain ports beside the mesh ports of ${brief(mixed)}.`,
    absent.length && `No service matches ${brief(absent)}. Check the spelling.`,
  ];
  return { callers, problems: problems.filter(Boolean) };
}
