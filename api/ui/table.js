// The table of a page that is loaded by polling: hosts, keys, sessions, tokens or the audit trail.

import { ApiError } from "./api.js";
import { redraw, showError } from "./controls.js";
import { Pager } from "./pager.js";
import { openDialog, route } from "./route.js";
import { Rows } from "./rows.js";
import { element, many, printable, setText } from "./text.js";

export class Table {
  #rows;
  #grid;
  #summary;
  #cellsOf;
  #keyOf;
  #all = [];
  #pager;
  /** Whether the last read lacked a permission. Polling pauses until the token or the URL changes. */
  denied = false;
  failed = false;

  /**
   * `kind` is the class of a row, and `columns` maps the class of each cell to its heading. `cellsOf(item)` returns the
   * texts of a row, and `keyOf(item)` its name in the URL. `stateOf(item)` is good, late, bad or another style.
   */
  constructor(section, { kind, columns, cellsOf, keyOf, stateOf = () => "", open = (item) => openDialog("open", keyOf(item)) }) {
    const withRole = (role, node) => Object.assign(node, { role });
    const cells = Object.entries(columns);
    const head = withRole("row", element("div.head", ...cells.map(([name, text]) => withRole("columnheader", element(`span.${name}`, text)))));
    const space = withRole("rowgroup", element("div.space"));
    const scroller = element("div.scroll", space);
    this.#grid = withRole("grid", element("div.table", head, scroller));
    this.#grid.setAttribute("aria-labelledby", `${section.id}-title`);
    this.#grid.hidden = true;
    section.append(this.#grid);
    this.#pager = new Pager(section);
    this.#summary = section.querySelector(".summary");
    [this.#cellsOf, this.#keyOf] = [cellsOf, keyOf];
    this.#rows = new Rows(scroller, space, {
      make: () => withRole("row", element(`div.line.${kind}`, ...cells.map(([name], place) =>
        withRole(place ? "gridcell" : "rowheader", element(`span.${name}`))))),
      fill: (target, { item }) => {
        cellsOf(item).forEach((text, place) => setText(target.children[place], printable(text)));
        target.dataset.state = stateOf(item);
      },
      open: ({ item }) => open(item),
    });
  }

  /** Display the items below a summary of texts and links. `next` is the start of the following page, if there is one. */
  set(items, summary, next = "") {
    this.denied = this.failed = false;
    this.#draw(items, next);
    redraw(this.#summary, summary.map((part) => part.textContent ?? part), () => summary.filter(Boolean));
  }

  /** Display the items whose cells contain every word of the search. `noun` names one of them. */
  search(all, noun, summary = `${many(all.length, noun)}.`) {
    const words = (route.query.q ?? "").toLowerCase().split(/\s+/);
    const matches = all.filter((item) => {
      const text = this.#cellsOf(item).join(" ").toLowerCase();
      return words.every((word) => text.includes(word));
    });
    this.set(matches, all.length ? [summary, matches.length ? "" : " None matches the search."] : [`There are no ${noun}s.`]);
    this.#all = all;
  }

  /** Return the item with this key from the last read, even if the search hides it. */
  find(key) {
    return this.#all.find((item) => this.#keyOf(item) === key);
  }

  toTop() {
    this.#rows.toTop();
  }

  /** Display the error of a read in place of the items. Without a response, the last known items stay. */
  fail(error, advice = "") {
    if (!(error instanceof ApiError)) throw error;
    [this.denied, this.failed] = [error.isAuthError, true];
    this.#draw([], "");
    redraw(this.#summary, [error.message], () => {
      const text = element("span.error");
      showError(text, error);
      return this.denied && advice ? [element("b", advice), text] : [text];
    });
  }

  #draw(items, next) {
    this.#all = items;
    this.#grid.hidden = !items.length;
    this.#grid.ariaRowCount = String(items.length + 1);
    this.#rows.set(items.map((item) => ({ key: this.#keyOf(item), item })));
    this.#pager.draw(next);
  }
}
