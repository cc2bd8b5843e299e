// The page of tokens: list, create and revoke. A new secret exists only in its dialog, until that is closed.

import { guard } from "./access.js";
import { fetchAll, fetchJson, now } from "./api.js";
import { openChange } from "./change.js";
import { $, button, drawDetails, protect, submit } from "./controls.js";
import { Table } from "./table.js";
import { dateOf, many, printable, setText, span } from "./text.js";

const OPERATE = { permission: "operate" };
const COLUMNS = { name: "Token", rules: "Rules", creator: "Created by", created: "Created", state: "Expires" };

const secondsTo = (time) => (Date.parse(time) - now()) / 1000;
const inTime = (time) => (!time ? "never" : secondsTo(time) <= 0 ? "expired" : `in ${span(secondsTo(time))}`);
const oldSecretsOf = (item) => (item.old_secrets ?? []).filter((secret) => inTime(secret.expires) !== "expired");
const stateOf = (item) => (inTime(item.expires) === "expired" ? "bad" : item.state === "expiring" || oldSecretsOf(item).length ? "late" : "good");

function cellsOf(item) {
  const overlaps = oldSecretsOf(item).map((secret) => (secret.expires ? `old secret ends ${inTime(secret.expires)}` : "old secret still valid"));
  const expiry = [item.state === "expiring" ? `soon, ${inTime(item.expires)}` : inTime(item.expires), ...overlaps].join(" · ");
  return [item.name, item.allow.join(" · "), item.creator ?? "", dateOf(item.created), expiry];
}

export class Tokens {
  pollMs = 30_000;
  placeholder = "Search tokens …";
  table = new Table($("tokens"), { kind: "token", columns: COLUMNS, cellsOf, stateOf, keyOf: (item) => item.name });

  constructor() {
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

  /** Load the tokens and display them, those that need attention first. */
  async read() {
    guard($("tokens-new"), OPERATE);
    try {
      const all = (await fetchAll("api/v1/tokens", "tokens")).sort((first, second) => (stateOf(first) === "good") - (stateOf(second) === "good"));
      const expiring = all.filter((item) => item.state === "expiring").length;
      this.table.search(all, "token", `${many(all.length, "token")}.${expiring ? ` ${many(expiring, "expires", "expire")} soon.` : ""}`);
    } catch (error) {
      this.table.fail(error, "Managing tokens needs a token with the rule “operate”.");
    }
  }

  fill(name) {
    const item = this.table.find(name);
    const when = (time) => (time ? `${dateOf(time)} (${inTime(time)})` : "never");
    return item && drawDetails(name, [
      ["Rules", item.allow],
      ["Created", [`${dateOf(item.created)}${item.creator ? ` by ${item.creator}` : ""}`]],
      ["Expires", [when(item.expires)]],
      ["Old secrets", oldSecretsOf(item).map((secret) => `Valid until ${secret.expires ? when(secret.expires) : "it is retired"}`)],
    ], { action: guard(button("Revoke…", () => this.#confirmRevocation(item), true), OPERATE) });
  }

  #confirmRevocation({ name }) {
    openChange({
      title: `Revoke ${printable(name)}?`,
      help: "Every client that uses this token is refused immediately, including this page if you entered it here. This cannot be undone.",
      label: "Revoke",
      danger: true,
      load: async () => (await fetchAll("api/v1/tokens", "tokens")).find((each) => each.name === name) ?? { allow: [] },
      versionOf: ({ created }) => created,
      preview: ({ allow, created }) => ({ notes: [created ? `Its rules: ${allow.join(", ")}.` : "It no longer exists."], isEmpty: !created }),
      async save() {
        await fetchJson(`api/v1/tokens/${encodeURIComponent(name)}`, { method: "DELETE" });
        $("details-dialog").close();
        return `${printable(name)} is revoked.`;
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
