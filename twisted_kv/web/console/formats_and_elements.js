// Formats numbers, and makes elements whose content is always text, never markup or invisible characters.

const SVG = "http://www.w3.org/2000/svg";
const UNKNOWN = "–";
// Control characters, and characters that are invisible or change the direction of the text around them.
const CONTROLS = /([\p{Cc}\p{Cf}\p{Zl}\p{Zp}]+)/gu;
const CONTROLS_IN_LINES = /((?:(?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])+)/gu;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

const escape = (controls) => Array.from(controls, (each) => ESCAPES[each] ?? `\\u{${each.codePointAt(0).toString(16)}}`).join("");
const escaped = (child) => (typeof child === "string" ? child.replace(CONTROLS_IN_LINES, escape) : child);

/** Return the text as nodes, with highlighted escapes for its control characters. ``keepsLines`` keeps newlines and tabs. */
export function visible(text, keepsLines = false) {
  return text.split(keepsLines ? CONTROLS_IN_LINES : CONTROLS).map((part, index) => (index % 2 ? h("span", { class: "control" }, escape(part)) : part));
}

/** Return a new element. Children are elements or text; attributes that are null are left out. */
export function h(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) if (value !== null) made.setAttribute(name, escaped(value));
  made.append(...children.map(escaped));
  return made;
}

export function makeSvg(tag, attributes, ...children) {
  const made = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.map(escaped));
  return made;
}

/** Show a table, or nothing if it has no rows. ``heads`` has the class and the title of each column. */
export function setTable(container, heads, rows) {
  const head = h("tr", {}, ...heads.map(([name, text]) => h("th", { scope: "col", class: name || null }, text)));
  const body = rows.map((cells) => h("tr", {}, ...cells.map((cell, index) => h("td", { class: heads[index][0] || null }, cell))));
  const table = h("table", { "aria-labelledby": container.getAttribute("aria-labelledby") }, h("thead", {}, head), h("tbody", {}, ...body));
  if (!table.isEqualNode(container.firstChild)) container.replaceChildren(...(rows.length ? [table] : []));
}

/** Set a text only if it differs: otherwise a selection would be lost, and a screen reader would start again. */
export function setText(element, text) {
  if (element.textContent !== escaped(text)) element.textContent = escaped(text);
}

export function setAttribute(element, name, value) {
  if (value === null || value === false) element.removeAttribute(name);
  else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

export const byId = (id) => document.getElementById(id);

export function formatInteger(number) {
  return number === null || number === undefined ? UNKNOWN : Math.round(number).toLocaleString("en");
}

export function formatRate(number) {
  if (number === null || number === undefined) return UNKNOWN;
  return number > 0 && number < 10 ? number.toFixed(1) : formatInteger(number);
}

export function formatBytes(number) {
  if (number === null || number === undefined) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) [number, unit] = [number / 1024, unit + 1];
  return `${unit && number < 100 ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
}

/** Return at most three characters: 0, 82, 1k, 12k, .3M, 3M. */
export function formatShort(number) {
  if (number === null || number === undefined) return UNKNOWN;
  if (number > 0 && number < 1) return "<1";
  const units = ["", "k", "M", "G", "T"];
  let unit = 0;
  while (number >= 99.5 && unit < units.length - 1 && (unit || number >= 999.5)) [number, unit] = [number / 1000, unit + 1];
  return unit && number < 0.95 ? `.${Math.round(number * 10)}${units[unit]}` : `${Math.round(number)}${units[unit]}`;
}

export function formatTime(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

export function formatDuration(seconds) {
  if (seconds === null || seconds === undefined) return UNKNOWN;
  if (seconds < 100) return `${Math.ceil(seconds)} s`;
  return seconds < 6000 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

export function formatMs(ms) {
  if (ms === null || ms === undefined) return UNKNOWN;
  return ms < 1000 ? `${formatRate(ms)} ms` : `${formatRate(ms / 1000)} s`;
}

export function formatUser(caller) {
  return caller.replace(/^(user:|admin:(?=\(internal\)$))/, "") || "(anonymous)";
}

export function ownerName(gid) {
  return gid ? `group ${gid}` : "nobody";
}
