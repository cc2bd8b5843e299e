// Keeps the keyboard's focus nearby when its element is removed or hidden, and the toast above the open dialog.

const USABLE = ":not([hidden] *, [hidden], dialog:not([open]) *)";

let focused = null;
let section = null; // the part of the page that last had the focus
let key = ""; // of the row or box that had it there

const topDialog = (selector = "dialog[open]") => [...document.querySelectorAll(selector)].at(-1);

/** Return the same item after a redraw, or else the current row of its list, or else the section itself. */
function successorIn(part) {
  const same = part.querySelector(`[data-key="${CSS.escape(key)}"]${USABLE}`);
  return same ?? part.querySelector(`[data-key][tabindex="0"]${USABLE}`) ?? Object.assign(part, { tabIndex: -1 });
}

function restoreFocus() {
  if (!focused || (focused.isConnected && focused.matches(USABLE))) return;
  const part = section?.matches(USABLE) ? section : document.querySelector("main > section:not([hidden])");
  const successor = topDialog()?.querySelector(`button${USABLE}`) ?? successorIn(part);
  focused = null;
  successor.focus({ preventScroll: true });
}

/** A modal dialog covers everything outside itself, and hides it from screen readers. That of a change closes on success. */
function raiseToast() {
  const toast = document.getElementById("toast");
  const parent = topDialog("dialog[open]:not(#change)") ?? document.body;
  if (toast.parentElement !== parent) parent.append(toast);
}

export function keepFocus() {
  document.addEventListener("focusin", ({ target }) => {
    focused = target;
    if (target.closest("dialog")) return;
    section = target.closest("main > section");
    key = target.dataset.key ?? "";
  });
  document.addEventListener("pointerdown", () => (focused = focused?.closest("dialog") ? focused : null), true); // a click on nothing ends the focus
  new MutationObserver(restoreFocus).observe(document.body, { subtree: true, childList: true, attributeFilter: ["hidden", "open"] });
  new MutationObserver(raiseToast).observe(document.body, { subtree: true, attributeFilter: ["open"] });
}
