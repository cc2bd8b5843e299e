// The buttons that turn the pages of a list. The start of the current page is in the URL.

import { button } from "./controls.js";
import { go, route } from "./route.js";
import { element, setText } from "./text.js";

export class Pager {
  #element = element("div.pager", button("Previous", () => this.#turnBack()), button("Next", () => this.#turn()));
  #parameter;
  #next = "";
  #previous = new Map(); // the start of a page -> the start of the one before it

  /** Append the buttons to `section`. `parameter` is the name of the page's start in the URL. */
  constructor(section, parameter = "after") {
    this.#parameter = parameter;
    this.#element.hidden = true;
    section.append(this.#element);
  }

  get #after() {
    return route.query[this.#parameter] ?? "";
  }

  /** `next` is the start of the following page, if there is one. */
  draw(next = "") {
    const [back, forward] = this.#element.children;
    this.#next = next;
    this.#element.hidden = !this.#after && !next;
    setText(back, !this.#after || this.#previous.has(this.#after) ? "Previous" : "First page");
    back.ariaDisabled = this.#after ? null : "true";
    forward.ariaDisabled = next ? null : "true";
  }

  #turn() {
    if (!this.#next || this.#next === this.#after) return;
    this.#previous.set(this.#next, this.#after);
    go({ [this.#parameter]: this.#next });
  }

  #turnBack() {
    go({ [this.#parameter]: this.#previous.get(this.#after) });
  }
}
