// Text and time formatting. Registry data is always inserted as text, never as HTML.

// Control, format and private-use characters can hide or reorder text. Joiners are needed by some scripts and emoji.
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Co}\p{Cs}\u2028\u2029]/gu;
const JOINERS = "\u200c\u200d";

/** Return the text with invisible characters escaped, truncated to `maxChars` characters. */
export function printable(text, maxChars = 300) {
  const short = text.length > maxChars ? `${text.slice(0, maxChars)}… (${text.length.toLocaleString("en")} characters)` : text;
  return short.replace(INVISIBLE, (char) => (JOINERS.includes(char) ? char : `\\u{${char.codePointAt(0).toString(16)}}`));
}

/** Like `printable`, but keep line breaks and tabs. */
export function printableLines(text, maxChars) {
  return text.split("\n").map((line) => line.split("\t").map((part) => printable(part, maxChars)).join("\t")).join("\n");
}

/** Create an element: `element("li.event", "text", child, …)`. Strings become text nodes. */
export function element(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const node = document.createElement(tag);
  if (classes.length) node.className = classes.join(" ");
  node.append(...children);
  return node;
}

/** Set the text of an element only if it differs, which saves a layout. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

export const count = (number) => number.toLocaleString("en");
export const many = (number, singular, plural = `${singular}s`) => `${count(number)} ${number === 1 ? singular : plural}`;

/** List the first names of `total`, and count the others. */
export function brief(names, namesMax = 5, total = names.length) {
  return printable(names.slice(0, namesMax).join(", "), 4000) + (total > namesMax ? ` and ${count(total - namesMax)} more` : "");
}

/** Format a duration: 8 s, 5 min, 3 h, 2 d. */
export function span(seconds) {
  const rounded = Math.max(0, Math.round(seconds));
  if (rounded < 120) return `${rounded} s`;
  if (rounded < 7200) return `${Math.round(rounded / 60)} min`;
  return rounded < 172_800 ? `${Math.round(rounded / 3600)} h` : `${Math.round(rounded / 86_400)} d`;
}

/** Format an RFC 3339 time in UTC, to the minute or the second. */
export const dateOf = (time, withSeconds = false) => `${time.slice(0, 10)} ${time.slice(11, withSeconds ? 19 : 16)} UTC`;

const TIME = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

/** Format the time of day, with the date if it is at least 12 hours ago. */
export function clock(time, now) {
  const date = new Date(time);
  return (now - time < 43_200_000 ? TIME : DAY).format(date);
}
