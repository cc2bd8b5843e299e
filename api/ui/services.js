// The sidebar: each service with its health, for navigating a large registry. Also the buttons of the selected service.

import { guard } from "./access.js";
import { fetchJson, servicePathOf } from "./api.js";
import { openChange } from "./change.js";
import { $ } from "./controls.js";
import { count, element, many, setText } from "./text.js";

/** Return the row for all services, followed by those of the loaded page. */
export const rowsOf = (registry) => [{ key: "", registry }, ...registry.sidebar.map((service) => ({ key: service.key, service }))];

/** Display the buttons of the selected service, if there is one. */
export function drawActions(service) {
  $("service-actions").hidden = !service?.details || Boolean(service.site) || service.settings?.type === "external";
  if ($("service-actions").hidden) return;
  $("service-dismiss").hidden = !service.outage?.lost;
  for (const control of $("service-actions").querySelectorAll(":scope > button")) guard(control, { permission: "operate", services: [service.key] });
}

/** Ask whether to forget the lost instances of a service, and call `done` if they are. */
export function confirmDismissal({ namespace, name, title }, done) {
  openChange({
    title: `Dismiss the lost instances of ${title}?`,
    help: "They no longer count as an outage, here, in “discovery status” or in alerts. The service keeps its settings and its other instances.",
    label: "Dismiss",
    load: () => fetchJson("api/v1/outages"),
    preview({ services }) {
      const lost = services.find((each) => each.namespace === namespace && each.service === name)?.lost ?? 0;
      return { notes: [`The service has lost ${many(lost, "instance")}.`], isEmpty: !lost };
    },
    async save() {
      await fetchJson(`${servicePathOf(namespace, name)}/lost`, { method: "DELETE" });
      done();
      return `The lost instances of ${title} are dismissed.`;
    },
  });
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
