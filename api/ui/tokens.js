// The page of tokens: list, create and revoke. A new secret exists only in its dialog, until that is closed.

import { fetchJson, now } from "./api.js";
import { $, confirmAction, drawFacts, protect, showToast, submit } from "./controls.js";
import { matching, Table } from "./table.js";
import { many, printable, setText, span } from "./text.js";

const COLUMNS = { name: "Token", rules: "Rules", created: "Created", state: "Expires" };
const SOON_S = 7 * 86_400;

const secondsLeft = (item) => (item.expires ? (Date.parse(item.expires) - now()) / 1000 : Infinity);
const stateOf = (item) => (secondsLeft(item) <= 0 ? "bad" : secondsLeft(item) < SOON_S ? "late" : "good");
const expiryOf = (item) => (!item.expires ? "never" : secondsLeft(item) <= 0 ? "expired" : `in ${span(secondsLeft(item))}`);
const dateOf = (time) => `${time.slice(0, 10)} ${time.slice(11, 16)} UTC`;
const cellsOf = (item) => [item.name, item.allow.join(" · "), dateOf(item.created), expiryOf(item)];

async function fetchTokens() {
  const all = [];
  for (let after = ""; after !== undefined; ) {
    const page = await fetchJson(`api/v1/tokens${after && `?after=${encodeURIComponent(after)}`}`);
    all.push(...page.tokens);
    after = page.next;
  }
  return all;
}

export class Tokens {
  table = new Table($("tokens"), { kind: "token", columns: COLUMNS, cellsOf, stateOf, open: (item) => this.#open(item) });
  #item = null;

  constructor() {
    $("token-revoke").addEventListener("click", () => this.#confirmRevocation(this.#item));
    $("tokens-new").addEventListener("click", () => {
      $("create-form").reset();
      setText($("create-error"), "");
      $("create-dialog").showModal();
    });
    $("create-form").addEventListener("submit", (event) => {
      event.preventDefault();
      submit($("create-submit"), $("create-error"), create);
    });
    protect($("secret-dialog"), () => $("secret").textContent !== "", () => setText($("secret-note"), "Click Done when you have copied it."));
    $("secret-copy").addEventListener("click", copySecret);
    $("secret-done").addEventListener("click", () => {
      setText($("secret"), "");
      $("secret-dialog").close();
    });
  }

  /** Load the tokens and display those that match every word of `search`. */
  async read(search) {
    try {
      const all = await fetchTokens();
      const matches = matching(all, search, cellsOf);
      this.table.set(matches, all.length ? `${many(all.length, "token")}.${matches.length ? "" : " None matches the search."}` : "There are no tokens.");
    } catch (error) {
      this.table.fail(error, "Managing tokens needs a token with the rule “operate”.");
    } finally {
      $("tokens-new").hidden = this.table.denied;
    }
  }

  #open(item) {
    this.#item = item;
    setText($("details-name"), printable(item.name));
    drawFacts($("details-facts"), [
      ["Rules", item.allow],
      ["Created", [dateOf(item.created)]],
      ["Expires", [item.expires ? `${dateOf(item.expires)} (${expiryOf(item)})` : "never"]],
    ]);
    $("details-dialog").showModal();
  }

  #confirmRevocation({ name }) {
    confirmAction({
      title: `Revoke ${printable(name)}?`,
      text: "Every client that uses this token is refused immediately, including this page if you entered it here. This cannot be undone.",
      label: "Revoke",
      danger: true,
      run: async () => {
        await fetchJson(`api/v1/tokens/${encodeURIComponent(name)}`, { method: "DELETE" });
        $("details-dialog").close();
        showToast(`${printable(name)} is revoked.`);
      },
    });
  }
}

async function create() {
  const allow = $("create-rules").value.split("\n").map((rule) => rule.trim()).filter(Boolean);
  const body = { name: $("create-name").value.trim(), allow, ttl: Number($("create-ttl").value) || null };
  const { name, token } = await fetchJson("api/v1/tokens", { method: "POST", body }).catch((error) => {
    if (error.status === 400) error.message = error.message.replace(/allow\[(\d+)\]/gi, (_, place) => `Rule ${Number(place) + 1}`);
    throw error;
  });
  $("create-dialog").close();
  setText($("secret-title"), `Token ${printable(name)} is created`);
  setText($("secret"), token);
  setText($("secret-note"), "");
  $("secret-dialog").showModal();
}

async function copySecret() {
  try {
    await navigator.clipboard.writeText($("secret").textContent);
    setText($("secret-note"), "Copied.");
  } catch { // the clipboard needs HTTPS or localhost, and a permission
    getSelection().selectAllChildren($("secret"));
    setText($("secret-note"), "The secret is selected. Copy it with the keyboard or the context menu.");
  }
}
