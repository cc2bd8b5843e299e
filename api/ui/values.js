// Conversion between stored values and the text in the editor. No I/O.
//
// A text area holds only Unicode text with LF line ends. Everything else about a value is its format, which is restored
// when it is saved. A value that would not survive that round trip is read-only.

import { count, printableLines } from "./text.js";

export const VALUE_BYTES_MAX = 512 * 1024;
export const KEY_BYTES_MAX = 512;
export const CONSUL_KEY_BYTES_MAX = 4608; // as stored
export const CONSUL = "consul/";
export const CONSUL_KV = "consul/kv/";
const PREVIEW_CHARS = 20_000;
const HEX_BYTES = 2048; // displayed of a binary value
const BOM = "\ufeff";
const BINARY = /[\0-\x08\x0e-\x1a\x1c-\x1f]/; // control characters that text files do not have

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();
const DEFAULT_HEADER = '{"flags":0,"lock_index":0,"session":""}\n';

/** Whether a key is one of the daemon's own records. */
export const isInternal = (key) => key.startsWith(CONSUL) && !key.startsWith(CONSUL_KV);

const escape = (text) => text.replace(/[%\0]/g, encodeURIComponent);
const escapeSegment = (text) => (text === "." || text === ".." ? `%2E${text.slice(1)}` : escape(text));

/** Return the stored name of a Consul key, by the rules of `names.py`. */
export const consulKey = (name) => CONSUL_KV + name.split("/").map(escapeSegment).join("/");

/** Return the stored form of a prefix of Consul keys. Its last segment is incomplete, so dots in it stay. */
export const consulPrefix = (prefix) => consulKey(`${prefix}x`).slice(0, -1);

/** Return the name by which the clients of a stored key know it. */
export const nameOf = (key) => (key.startsWith(CONSUL_KV) ? key.slice(CONSUL_KV.length).replace(/%(25|2F|00|2E)/g, decodeURIComponent) : key);

/** Return the stored name of a new native key. Under the prefix of the Consul API, percent signs are escaped. */
export const nativeKey = (key) => (key.startsWith(CONSUL_KV) ? key.replace(/%(?!25|2F|00|2E)/g, "%25") : key);

export const formatSize = (bytes) => (bytes === 1 ? "1 byte" : bytes < 2048 ? `${count(bytes)} bytes` : `${count(Math.round(bytes / 1024))} KiB`);

function textOf(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** Return the first line of a Consul key's value if it is a header, by the rules of `kv_entry.py`, or else `null`. */
function headerOf(binary) {
  const line = binary.slice(0, binary.indexOf("\n") + 1);
  let fields;
  try {
    fields = JSON.parse(line);
  } catch {
    return null;
  }
  if (Object.keys(fields ?? {}).sort().join() !== "flags,lock_index,session" || typeof fields.session !== "string") return null;
  // The flags have 64 bits, which a JavaScript number cannot hold.
  const [flags, lockIndex] = ["flags", "lock_index"].map((name) => line.match(new RegExp(`"${name}"\\s*:\\s*(\\d+)\\s*[,}]`))?.[1]);
  if (!flags || !lockIndex || BigInt(flags) >= 2n ** 64n || BigInt(lockIndex) > 2n ** 53n) return null;
  return { line, flags, session: fields.session };
}

/** Return the `size` without a Consul header, and the `session` with the lock, of a key that is listed with the start of its value. */
export function summaryOf(item) {
  const header = item.key.startsWith(CONSUL_KV) ? headerOf(atob(item.value_base64)) : null;
  return { size: item.size - (header?.line.length ?? 0), session: header?.session };
}

/**
 * Decode a listed key. The result adds `header` (of a Consul key), `bytes` (after the header), `text` (for the editor,
 * or `null` for a binary value), `format` and `readOnly` (the reason, or "").
 */
export function decode(item) {
  const binary = atob(item.value_base64);
  const header = item.key.startsWith(CONSUL_KV) ? headerOf(binary) : null;
  const bytes = Uint8Array.from(binary.slice(header?.line.length ?? 0), (char) => char.charCodeAt(0));
  const raw = textOf(bytes);
  if (raw === null || BINARY.test(raw)) return { ...item, header, bytes, text: null, format: {}, readOnly: readOnlyReason(item.key, "is binary") };
  const format = { bom: raw.startsWith(BOM), crlf: raw.includes("\r\n") };
  const text = raw.slice(format.bom ? 1 : 0).replace(/\r\n?/g, "\n");
  if (formatted(text, format) !== raw) return { ...item, header, bytes, text: raw, format: {}, readOnly: readOnlyReason(item.key, "has mixed or CR line ends") };
  return { ...item, header, bytes, text, format, readOnly: readOnlyReason(item.key, "") };
}

function readOnlyReason(key, problem) {
  if (isInternal(key)) return "This key is a record of the daemon and is read-only.";
  const command = key.startsWith(CONSUL_KV) ? "consul kv put" : "discovery kv put";
  return problem && `The value ${problem}, so the editor would change it. Replace it with “${command}”.`;
}

const formatted = (text, { bom, crlf }) => (bom ? BOM : "") + (crlf ? text.replaceAll("\n", "\r\n") : text);

/** Return the bytes of an edited value. */
export const encode = (text, format) => encoder.encode(formatted(text, format));

export const toBase64 = (bytes, start = "") => btoa(start + Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Return the stored form in base64. A Consul key always gets a header, so that its first line is never taken for one. */
export function storedValue(key, bytes, header) {
  const line = key.startsWith(CONSUL_KV) ? header?.line ?? DEFAULT_HEADER : "";
  return toBase64(bytes, line);
}

/** Return the start of a decoded value for display: text with invisible characters escaped, or hexadecimal. */
export function preview({ text, bytes }) {
  if (text !== null) return printableLines(text.slice(0, PREVIEW_CHARS), PREVIEW_CHARS) + (text.length > PREVIEW_CHARS ? "\n…" : "");
  const hex = Array.from(bytes.subarray(0, HEX_BYTES), (byte) => byte.toString(16).padStart(2, "0")).join(" ");
  return hex + (bytes.length > HEX_BYTES ? " …" : "");
}
