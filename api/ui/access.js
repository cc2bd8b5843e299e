// Disables the controls that the token may not use, and says why. The node applies the token's rules.

import { fetchJson } from "./api.js";
import { askForToken, button } from "./controls.js";
import { element, printable } from "./text.js";

const RETRY_MS = 3000;

const answers = new Map(); // promises, by query
let notes = 0;

/** Return the token's permissions, also on the `services` or the `key` in the query. */
export function whoami(parameters = {}) {
  const query = String(new URLSearchParams(parameters));
  if (!answers.has(query)) {
    answers.set(query, fetchJson(`api/v1/whoami?${query}`));
    answers.get(query).catch(() => setTimeout(() => answers.delete(query), RETRY_MS));
  }
  return answers.get(query);
}

/** Return the reason why the token lacks `permission` on one of the `services`, on all of the `keys`, or else on everything. */
async function refusalOf({ permission, services, keys }) {
  const queries = keys?.map((key) => ({ key })) ?? [services ? { services } : {}];
  const all = await Promise.all(queries.map(whoami));
  const [{ name, everywhere, services: byService }] = all;
  const lacks = (granted) => !granted.includes(permission);
  const refusal = (scope) => `${name ? `The token “${name}” does` : "Without a token, you do"} not have the permission “${permission}” on ${scope}.`;
  if (keys) return all.every((answer) => Object.values(answer.keys).every(lacks)) ? refusal(keys[0] ? `the key ${printable(keys[0])}` : "all keys") : "";
  if (!services) return lacks(everywhere) ? refusal("the cluster") : "";
  const refused = Object.keys(byService).find((service) => lacks(byService[service]));
  return refused ? refusal(`the service ${refused}`) : "";
}

/**
 * Disable `control` unless the token has what it needs, and return it. `need.obstacle` is a reason that no token overcomes.
 * If the node does not answer, the control stays usable, and its request reports the error.
 */
export function guard(control, need) {
  control.need = need;
  control.classList.add("guarded");
  refusalOf(need).catch((error) => (error.status === 401 ? printable(error.message) : "")).then((refusal) => {
    if (control.need !== need) return;
    control.reason = need.obstacle || refusal;
    control.ariaDisabled = control.reason ? "true" : null; // `disabled` would hide it and its reason from the keyboard
    if (control.parentElement) explain(control.parentElement);
  });
  return control;
}

/** Display each reason once below a group of controls, as their description. */
function explain(group) {
  const visible = [...group.querySelectorAll(".guarded:not([hidden])")];
  const stamp = JSON.stringify(visible.map((control) => control.reason));
  if (group.reasons === stamp && group.querySelector(".refusal")) return; // keeps the focus
  group.reasons = stamp;
  for (const note of group.querySelectorAll(".refusal")) note.remove();
  for (const [reason, controls] of Map.groupBy(visible, (control) => control.reason ?? "")) {
    const id = reason && `refusal-${++notes}`;
    for (const control of controls) control.setAttribute("aria-describedby", id);
    const remedy = controls[0].need.obstacle ? [] : [" ", button("Use another token…", () => askForToken(reason))];
    if (reason) group.append(element("p.note.refusal", Object.assign(element("span", reason), { id }), ...remedy));
  }
}

/** Check all controls again after the token has changed. */
export function recheckAccess() {
  answers.clear();
  for (const control of document.querySelectorAll(".guarded")) guard(control, { ...control.need });
}

document.addEventListener("click", (event) => event.target.closest(".guarded")?.reason && event.stopPropagation(), true);
