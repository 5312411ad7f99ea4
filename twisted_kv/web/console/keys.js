// Shows the keys with a prefix, page by page, and the value of a selected one.

import { byId, formatBytes, formatDuration, formatInteger, h, setText, visible } from "./formats_and_elements.js";
import { post } from "./requests.js";

const HEADS = [["name", "key"], ["num", "size"], ["num", "revision"], ["num", "expires in"], ["num wide", "lease"]];
const KEY_BYTES_MAX = 4096;
let shown = { prefix: "", next: null, count: 0 };
let requests = 0;
let reader = null;
let fetchLogin = null;

/** Set who is logged in, as the server says. */
export function setLogin(login) {
  const may = login.shows_keys && login.name !== null;
  if (reader !== login.name) {
    clear();
    byId("prefix").value = "";
  }
  reader = login.name;
  byId("keys-form").hidden = !may;
  byId("keys-closed").hidden = may;
  setText(byId("keys-closed"), whyClosed(login, "keys"));
}

/** Return why the keys or the queues are not shown. */
export function whyClosed(login, things) {
  if (login.is_starting) return `This server cannot show ${things} yet.`;
  if (login.way_in === null) return `This server hides ${things} because it has no login and other machines can reach it.`;
  if (!login.shows_keys) return `Controllers cannot read ${things}. Use a group member's console.`;
  return `${login.has_ended ? "Your login has ended. " : ""}${login.way_in === "press" ? "Enable access" : "Log in"} to see ${things}.`;
}

function clear() {
  requests += 1;
  byId("keys").replaceChildren();
  for (const name of ["keys-wrong", "keys-count", "keys-next"]) byId(name).hidden = true;
}

/** Encode a key for a request. */
export function encode(text) {
  return btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));
}

function fail(text) {
  setText(byId("keys-wrong"), text);
  byId("keys-wrong").hidden = !text;
}

async function search(event) {
  event.preventDefault();
  clear();
  const prefix = byId("prefix").value;
  if (new TextEncoder().encode(prefix).length > KEY_BYTES_MAX) return fail("The prefix is too long.");
  shown = { prefix, next: "", count: 0 };
  return showNext();
}

async function showNext() {
  const request = (requests += 1);
  const more = byId("keys-more");
  more.disabled = true;
  fail("");
  say("reading…");
  try {
    const page = await post("keys", { prefix: encode(shown.prefix), start: encode(shown.next) });
    if (request !== requests) return;
    const isFirst = shown.count === 0;
    shown = { ...shown, next: page.next, count: shown.count + page.keys.length };
    if (isFirst && page.keys.length) byId("keys").replaceChildren(makeTable());
    byId("keys").querySelector("tbody")?.append(...page.keys.map(makeRow));
    say(summary(page.only));
  } catch (error) {
    if (request !== requests) return;
    say("");
    fail(error.message);
    // The login may have expired.
    await fetchLogin();
  }
  more.disabled = false;
  byId("keys-next").hidden = !shown.next;
}

function say(text) {
  const place = byId("keys-count");
  setText(place, text);
  place.hidden = !text;
}

function summary(only) {
  const limits = only.length ? ` You can read only keys that start with ${only.join(", ")}.` : "";
  if (!shown.count && !shown.next) return `There are no keys${shown.prefix ? " with this prefix" : ""}.${limits}`;
  return `${formatInteger(shown.count)} ${shown.count === 1 ? "key" : "keys"}${shown.next ? ", more available" : ""}.${limits}`;
}

function makeTable() {
  const head = h("tr", {}, ...HEADS.map(([name, text]) => h("th", { scope: "col", class: name }, text)));
  return h("table", { "aria-labelledby": "keys-title" }, h("thead", {}, head), h("tbody"));
}

function makeRow(line) {
  const button = h("button", { type: "button", "aria-expanded": "false", title: "Show the value" }, ...visible(line.key));
  const row = h(
    "tr",
    {},
    h("td", { class: "name" }, button),
    h("td", { class: "num" }, formatBytes(line.size)),
    h("td", { class: "num" }, formatInteger(line.revision)),
    h("td", { class: "num" }, line.ttl === null ? "" : formatDuration(line.ttl)),
    h("td", { class: "num wide" }, line.lease ?? ""),
  );
  button.addEventListener("click", () => toggleValue(row, button, line.key));
  return row;
}

async function toggleValue(row, button, key) {
  const isOpen = button.getAttribute("aria-expanded") === "true";
  button.setAttribute("aria-expanded", String(!isOpen));
  if (isOpen) return row.nextElementSibling.remove();
  const cell = h("td", { colspan: HEADS.length }, "reading…");
  row.after(h("tr", {}, cell));
  try {
    cell.replaceChildren(...describe(await post("value", { key: encode(key) })));
  } catch (error) {
    cell.replaceChildren(h("p", { class: "wrong" }, error.message));
  }
}

/** Return the nodes that show a value. */
export function describe(value) {
  if (value.size === null) return [h("p", { class: "empty" }, "This key no longer exists.")];
  const kind = value.text === undefined ? "bytes, in hexadecimal" : "text";
  const note = `${formatBytes(value.size)} of ${kind}${value.is_cut ? "; truncated" : ""}`;
  return [h("p", { class: "soft" }, note), ...(value.size ? [h("pre", { tabindex: "0", "aria-label": "Value" }, ...visible(value.text ?? value.hex, true))] : [])];
}

/** ``onError`` finds out who is logged in. */
export function start(onError) {
  fetchLogin = onError;
  byId("keys-form").addEventListener("submit", search);
  byId("keys-more").addEventListener("click", showNext);
}
