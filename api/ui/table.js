// The table of a page that is loaded by polling: hosts, keys or tokens.

import { ApiError } from "./api.js";
import { redraw, showError } from "./controls.js";
import { Rows } from "./rows.js";
import { element, printable, setText } from "./text.js";

/** Return the items whose cells contain every word of `search`. */
export function matching(items, search, cellsOf) {
  const words = search.toLowerCase().split(/\s+/);
  return items.filter((item) => {
    const text = cellsOf(item).join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

export class Table {
  #rows;
  #grid;
  #summary;
  #keyOf;
  /** Whether the last read lacked a permission. Polling pauses until the token or the search changes. */
  denied = false;

  /**
   * `kind` is the class of a row, and `columns` maps the class of each cell to its heading. `cellsOf(item)` returns the
   * texts of a row, the first of which is unique. `stateOf(item)` is good, late or bad.
   */
  constructor(section, { kind, columns, cellsOf, stateOf = () => "", open }) {
    const withRole = (role, node) => Object.assign(node, { role });
    const cells = Object.entries(columns);
    const head = withRole("row", element("div.head", ...cells.map(([name, text]) => withRole("columnheader", element(`span.${name}`, text)))));
    const space = withRole("rowgroup", element("div.space"));
    const scroller = element("div.scroll", space);
    this.#grid = withRole("grid", element("div.table", head, scroller));
    this.#grid.setAttribute("aria-labelledby", `${section.id}-title`);
    this.#grid.hidden = true;
    section.append(this.#grid);
    this.#summary = section.querySelector(".summary");
    this.#keyOf = (item) => cellsOf(item)[0];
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

  /** Display the items, and a line of text above them. */
  set(items, summary) {
    this.denied = false;
    this.#draw(items);
    redraw(this.#summary, summary, () => (summary ? [summary] : []));
  }

  /** Display the error of a read in place of the items. Without a response, the last known items stay. */
  fail(error, advice = "") {
    if (!(error instanceof ApiError)) throw error;
    this.denied = error.isAuthError;
    this.#draw([]);
    redraw(this.#summary, [error.message], () => {
      const text = element("span.error");
      showError(text, error);
      return this.denied && advice ? [element("b", advice), text] : [text];
    });
  }

  #draw(items) {
    this.#grid.hidden = !items.length;
    this.#grid.ariaRowCount = String(items.length + 1);
    this.#rows.set(items.map((item) => ({ key: this.#keyOf(item), item })));
  }
}
