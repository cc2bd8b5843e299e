// The sidebar: each service with its health, for navigating a large registry.

import { count, element, setText } from "./text.js";

/** Return the rows for all services, or for those that match the search. */
export function rowsOf(registry, view, found) {
  const some = view.find && !view.selected ? found.filter((row) => !row.instance && !row.event).map((row) => row.service) : registry.urgent;
  return [{ key: "", registry }, ...some.map((service) => ({ key: service.key, service }))];
}

export function make() {
  const entry = element("div.entry", element("span.name"), element("span.place"), element("span.failed"), element("span.size"));
  entry.role = "option";
  return entry;
}

export function fill(target, row, selected) {
  const [name, place, died, size] = target.children;
  const { service, registry } = row;
  const { ready, size: all, critical, warning, missing, down } = service ?? registry;
  target.ariaSelected = String(row.key === selected);
  target.dataset.state = missing || critical || down ? "bad" : ready < all || warning ? "late" : all ? "good" : "none";
  size.classList.toggle("critical", Boolean(service && (critical || down)));
  setText(name, service?.title ?? "All services");
  setText(place, service && service.namespace !== "default" ? service.namespace : "");
  setText(died, service && missing ? `${count(missing)} failed` : "");
  setText(size, ready === all || !service ? count(all) : `${count(ready)}/${count(all)}`);
  target.title = service ? `${row.key}: ${ready} of ${all} ready, ${critical} critical` : "";
}
