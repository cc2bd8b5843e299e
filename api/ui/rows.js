// A virtualized list: only the visible rows are in the document, so 10,000 rows cost as much as 40.
//
// The row height comes from the CSS variable `--row`. The current row has the focus and moves with the arrow keys. It
// stays in the document while it is scrolled out of view, so that the focus is never lost.

const OVERSCAN = 6; // extra rows above and below the visible ones

export class Rows {
  #scroller;
  #space;
  #make;
  #fill;
  #rows = [];
  #places = new Map();
  #elements = new Map();
  #current = "";
  #height = 32;

  /**
   * `scroller` scrolls, and `space` inside it contains the rows. `make(row)` creates an element and `fill(element, row)`
   * updates its content. `open(row)` is called on a click, Enter or Space.
   */
  constructor(scroller, space, { make, fill, open }) {
    this.#scroller = scroller;
    this.#space = space;
    this.#make = make;
    this.#fill = fill;
    scroller.addEventListener("scroll", () => this.#draw(false), { passive: true });
    new ResizeObserver(() => this.#draw(true)).observe(scroller);
    space.addEventListener("click", (event) => {
      const row = this.#rowOf(event.target);
      if (row) open(this.#focus(row));
    });
    space.addEventListener("keydown", (event) => this.#key(event, open));
  }

  /** Display these rows. Each needs a unique `key`. */
  set(rows) {
    const before = this.#places.get(this.#current) ?? 0;
    this.#rows = rows;
    this.#places = new Map(rows.map((row, place) => [row.key, place]));
    if (!this.#places.has(this.#current)) {
      const hasFocus = this.#space.contains(document.activeElement); // it passes to the row that moves up
      this.#current = rows[hasFocus ? Math.min(before, rows.length - 1) : 0]?.key ?? "";
    }
    this.#draw(true);
  }

  /** The rows that are in the document. */
  get seen() {
    return [...this.#elements.keys()].map((key) => this.#rows[this.#places.get(key)]);
  }

  /** Update the content of the visible rows. */
  refresh() {
    for (const [key, element] of this.#elements) this.#fill(element, this.#rows[this.#places.get(key)]);
  }

  toTop() {
    this.#scroller.scrollTop = 0;
  }

  #visiblePlaces() {
    const first = Math.max(0, Math.floor(this.#scroller.scrollTop / this.#height) - OVERSCAN);
    const last = Math.min(this.#rows.length, first + Math.ceil(this.#scroller.clientHeight / this.#height) + 2 * OVERSCAN);
    const places = Array.from({ length: Math.max(0, last - first) }, (_, offset) => first + offset);
    const current = this.#places.get(this.#current);
    if (current !== undefined && (current < first || current >= last)) places.push(current);
    return places;
  }

  #draw(refill) {
    if (refill) {
      this.#height = parseFloat(getComputedStyle(this.#space).getPropertyValue("--row"));
      this.#space.style.height = `${this.#rows.length * this.#height}px`;
    }
    const places = this.#visiblePlaces();
    const keys = new Set(places.map((place) => this.#rows[place].key));
    for (const [key, element] of this.#elements) {
      if (keys.has(key)) continue;
      element.remove();
      this.#elements.delete(key);
    }
    let before = null;
    for (const place of places) before = this.#place(place, refill, before);
  }

  /** Insert new elements after `before`, so that screen readers read them in visual order. */
  #place(place, refill, before) {
    const row = this.#rows[place];
    let element = this.#elements.get(row.key);
    if (element && !refill) return element;
    if (!element) {
      element = this.#make(row);
      element.dataset.key = row.key;
      this.#elements.set(row.key, element);
      if (before) before.after(element);
      else this.#space.prepend(element);
    }
    element.style.transform = `translateY(${place * this.#height}px)`;
    element.tabIndex = row.key === this.#current ? 0 : -1;
    element.setAttribute(element.role === "row" ? "aria-rowindex" : "aria-posinset", place + 1);
    this.#fill(element, row);
    return element;
  }

  #rowOf(target) {
    const element = target.closest("[data-key]");
    return element && this.#rows[this.#places.get(element.dataset.key)];
  }

  #focus(row) {
    const before = this.#elements.get(this.#current);
    if (before) before.tabIndex = -1;
    this.#current = row.key;
    this.#draw(false);
    const element = this.#elements.get(row.key);
    element.tabIndex = 0;
    element.focus({ preventScroll: true });
    return row;
  }

  #key(event, open) {
    const page = Math.max(1, Math.floor(this.#scroller.clientHeight / this.#height) - 1);
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
    const row = this.#rowOf(event.target);
    if (!row || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Enter" || event.key === " ") open(row);
    else if (event.key in steps) this.#move(this.#places.get(row.key) + steps[event.key]);
    else return;
    event.preventDefault();
  }

  #move(to) {
    const place = Math.max(0, Math.min(this.#rows.length - 1, to));
    const [top, seen] = [place * this.#height, this.#scroller.clientHeight];
    if (top < this.#scroller.scrollTop) this.#scroller.scrollTop = top;
    else if (top + this.#height > this.#scroller.scrollTop + seen) this.#scroller.scrollTop = top + this.#height - seen;
    this.#focus(this.#rows[place]);
  }
}
