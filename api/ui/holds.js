// Operators' holds: their list on the page of hosts, and the requests that start and end them.

import { guard } from "./access.js";
import { fetchJson, pathOf } from "./api.js";
import { $, button, confirmAction, redraw, showToast } from "./controls.js";
import { count, element, printable, setText } from "./text.js";

const LISTED_MAX = 100;

/** Return the body of /api/v1/holds. During an upgrade, the request may reach a node that lacks this route. */
export async function fetchHolds() {
  try {
    return await fetchJson("api/v1/holds");
  } catch (error) {
    if (error.status !== 404) throw error;
    return { hosts: [], instances: [], is_supported: false };
  }
}

export const holdNameOf = (kind, { weight }) => (kind === "weight" ? `weight ${weight}` : kind.replace("_", " "));

export const maintenancePathOf = (host) => `api/v1/hosts/${encodeURIComponent(host)}/maintenance`;

/** Start (PUT) or end (DELETE) a hold of an instance, if it still has its revision. */
export const changeHold = (instance, kind, method) => fetchJson(`${pathOf(instance)}/holds/${kind}?if_revision=${instance.revision}`, { method });

function rowsOf({ hosts, instances }) {
  const ofHosts = hosts.map(({ name }) => ({
    subject: `host ${name}`,
    hold: "maintenance",
    path: maintenancePathOf(name),
    need: { permission: "operate" },
  }));
  const absentFirst = instances.toSorted((first, second) => first.is_registered - second.is_registered);
  const ofInstances = absentFirst.flatMap((each) => each.holds.map((kind) => ({
    subject: `${each.namespace}/${each.service}/${each.id}${each.is_registered ? "" : " (not registered)"}`,
    hold: holdNameOf(kind, each),
    path: `${pathOf(each)}/holds/${kind}`,
    need: { permission: "register", services: [`${each.namespace}/${each.service}`] },
  })));
  return [...ofHosts, ...ofInstances];
}

function confirmEnd({ subject, hold, path }) {
  const run = async () => {
    await fetchJson(path, { method: "DELETE" });
    showToast(`The ${hold} of ${printable(subject)} has ended.`);
    drawHolds(await fetchHolds());
  };
  confirmAction({
    title: `End the ${hold} of ${printable(subject)}?`,
    text: "Other holds stay. Without any, the client and the checks decide again.",
    label: "End",
    run,
  });
}

/** Draw the body of /api/v1/holds. */
export function drawHolds(holds) {
  const rows = holds.is_supported ? rowsOf(holds) : [];
  const listed = rows.slice(0, LISTED_MAX);
  $("holds").hidden = !rows.length;
  const cutNote = rows.length > LISTED_MAX ? `, of which ${LISTED_MAX} are listed` : "";
  setText($("holds-title"), `Holds: ${count(rows.length)}${cutNote}`);
  redraw($("holds-list"), listed, () => listed.map((row) => {
    const end = guard(button("End…", () => confirmEnd(row)), row.need);
    return element("li", element("span", `${printable(row.subject)}: ${row.hold}`), end);
  }));
}
