// The dialog of a change. It shows the effect, computes it again when the user confirms, and asks again if it has changed.

import { ApiError } from "./api.js";
import { $, button, protect, showError, showToast, submit } from "./controls.js";
import { element, printable, setText } from "./text.js";

const TYPING_PAUSE_MS = 250;
const CHANGED = "Not done, because something has changed in the meantime. Review the effect again.";

/** Invalid text in the field. */
export class InputError extends Error {}

let session = null; // the open `change`, the `base` state that it applies to, the `initial` text, and the stamp of what is `shown`
let previews = 0; // only the latest is displayed
let timer = 0;

/**
 * Open the dialog. Besides its `title`, its `help`, the `label` of its button and the `field` of its text, `change` has:
 *
 * - `load()`: a promise of the current state, and `textOf(state)`, the text that stands for it;
 * - `preview(state, text)`: the effect as `{ head, rows, warnings, notes, isEmpty }`, or a promise of it;
 * - `versionOf(state)`: what else must not have changed, if the effect does not show it;
 * - `save(state, text, isCanceled)`: a promise of the message of success. It fails with the status 412 if the state is outdated.
 */
export function openChange(change) {
  session = { change: { load: () => ({}), preview: () => ({}), ...change }, base: null, initial: "", shown: "" };
  setText($("change-title"), change.title);
  setText($("change-label"), change.field ?? "");
  setText($("change-help"), change.help);
  setText($("change-conflict"), "");
  setText($("change-save"), change.label);
  $("change-save").className = change.danger ? "danger" : "primary";
  $("change-field").hidden = !change.field;
  Object.assign($("change-text"), { value: "", readOnly: true, rows: change.rows ?? 4 });
  $("change").showModal();
  if (!change.field) $("change-cancel").focus();
  preview();
}

/** Remove the displayed effect, which disables the button. */
function invalidate() {
  clearTimeout(timer);
  $("change-save").disabled = true;
  $("change-effect").replaceChildren(element("p.note", "Computing the effect …"));
  setText($("change-error"), "");
  return ++previews;
}

const stampOf = (change, base, effect) => JSON.stringify([change.versionOf?.(base), effect]);

async function preview() {
  const [number, current] = [invalidate(), session];
  try {
    const base = current.base ?? await current.change.load();
    if (number !== previews) return;
    if (!current.base) adopt(base);
    const effect = await current.change.preview(base, $("change-text").value);
    if (number !== previews) return;
    current.shown = stampOf(current.change, base, effect);
    drawEffect(effect);
  } catch (error) {
    if (number !== previews) return;
    $("change-effect").replaceChildren();
    if (error instanceof InputError) return setText($("change-error"), error.message);
    showError($("change-error"), error, "The node is not responding, so the effect is unknown.");
    if (error.status !== 400) $("change-error").append(" ", button("Try again", preview));
  }
}

/** Make `base` the state that the user has seen. Only the first one fills the field. */
function adopt(base) {
  const text = session.change.textOf?.(base) ?? "";
  session.base = base;
  if ($("change-text").readOnly) Object.assign($("change-text"), { value: (session.initial = text), readOnly: false });
  else if (session.change.field) $("change-conflict").append(` The current value is: ${printable(text.replaceAll("\n", ", "), 4000) || "none"}. Your text is kept.`);
}

function drawEffect({ head, rows = [], warnings = [], notes = [], isEmpty = false }) {
  const rowOf = (tag, cells) => element("tr", ...cells.map((text) => element(tag, printable(text))));
  $("change-effect").replaceChildren(
    ...warnings.map((text) => element("p.warning", printable(text, 4000))),
    ...(rows.length ? [element("table", rowOf("th", head), ...rows.map((cells) => rowOf("td", cells)))] : []),
    ...notes.map((text) => element("p.note", printable(text, 4000))),
  );
  $("change-save").disabled = isEmpty;
}

/** Return the current state. Fails with the status 412 unless its effect is the one that the user has seen. */
async function recheck({ change, shown }, text) {
  try {
    const base = await change.load();
    if (stampOf(change, base, await change.preview(base, text)) !== shown) throw new ApiError(412, {});
    return base;
  } catch (error) {
    throw error instanceof ApiError ? error : new ApiError(503, { detail: "The node is not responding, so nothing was changed." });
  }
}

async function save() {
  const current = session;
  const text = $("change-text").value;
  $("change-text").readOnly = true; // text typed meanwhile would be lost
  try {
    const base = await recheck(current, text);
    if (current !== session) return;
    showToast(await current.change.save(base, text, () => current !== session));
    if (current === session) close();
  } catch (error) {
    if (current !== session) return showToast(`${current.change.title}: the change was not confirmed. Check the current state.`);
    $("change-text").readOnly = false;
    if (error.status !== 412) throw error;
    setText($("change-conflict"), error.conflict ?? CHANGED);
    current.base = null;
    await preview();
    $(current.change.field ? "change-text" : "change-cancel").focus();
  }
}

function close() {
  session = null;
  invalidate();
  $("change").close();
}

protect($("change"), () => session && $("change-text").value !== session.initial, () => setText($("change-error"), "You have unsaved changes. Save them or click Cancel."));
$("change").addEventListener("close", () => $("change").open || close());
$("change-cancel").addEventListener("click", close);
// The second half of a double click must not confirm an effect that the user has had no time to see.
$("change-save").addEventListener("click", (event) => event.detail > 1 || submit($("change-save"), $("change-error"), save));
$("change-text").addEventListener("input", () => {
  invalidate();
  timer = setTimeout(preview, TYPING_PAUSE_MS);
});
