// The list of agents: one row for each node and edge, with its liveness and lag.

import { ApiError, fetchJson } from "./api.js";
import { Rows } from "./rows.js";
import { element, many, printable, setText, span } from "./text.js";

const LAG_REVISIONS_MAX = 100; // a smaller lag is normal under load

const $ = (id) => document.getElementById(id);

/** Return an agent's state (good, late or bad) and its label. */
function stateOf({ status, lag_revisions: lag, last_contact_ms: contactMs }) {
  if (status !== "alive") return ["bad", contactMs === null ? "failed" : `failed, no contact for ${span(contactMs / 1000)}`];
  if (lag === null) return ["good", "alive"];
  return [lag > LAG_REVISIONS_MAX ? "late" : "good", lag ? `${many(lag, "change")} behind` : "in sync"];
}

const metaOf = (agent) => Object.entries(agent.meta).map(([name, value]) => `${name}=${value}`).join(" · ");
const cellsOf = (agent) => [agent.name, agent.role, agent.address, stateOf(agent)[1], agent.version, metaOf(agent)];

export class Hosts {
  #rows;

  constructor() {
    this.#rows = new Rows($("hosts").querySelector(".scroll"), $("hosts").querySelector(".space"), {
      make: () => {
        const row = element("div.host", ...["name", "role", "address", "state", "version", "meta"].map((name) => element(`span.${name}`)));
        row.role = "option";
        return row;
      },
      fill: (target, { agent }) => {
        cellsOf(agent).forEach((text, place) => setText(target.children[place], printable(text)));
        target.dataset.state = stateOf(agent)[0];
        target.ariaSelected = "false";
      },
      open: () => {},
    });
  }

  /** Load the agents and display those that match every word of `search`, failed ones first. */
  async read(search) {
    try {
      const { agents } = await fetchJson("api/v1/agents");
      const words = search.toLowerCase().split(/\s+/);
      const matches = agents.filter((agent) => words.every((word) => cellsOf(agent).join(" ").toLowerCase().includes(word)));
      matches.sort((first, second) => (first.status === "alive") - (second.status === "alive"));
      this.#rows.set(matches.map((agent) => ({ key: agent.name, agent })));
      const alive = agents.filter((agent) => agent.status === "alive").length;
      const summary = `${alive} of ${many(agents.length, "host")} alive.${matches.length ? "" : " None matches the search."}`;
      setText($("hosts-summary"), agents.length ? summary : "Hosts are listed once every node has been upgraded.");
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#rows.set([]);
      setText($("hosts-summary"), printable(error.message, 600));
    }
  }
}
