// Draws a card for the controllers and for each group, with a row per member.

import { colour, sign } from "./group_colours.js";
import { byId, formatBytes, formatInteger, formatRate, h, setAttribute, setText } from "./formats_and_elements.js";

const LAG_LATE = 100;
const STALL_LATE = 250;
const cards = new Map();
let actions = null;
let hosted = [];

/** Set the functions that remove a group (by its gid) and change its servers; null: the user may not. */
export function setActions(allowed) {
  actions = allowed;
  for (const card of cards.values()) showButtons(card);
}

/** Set the groups whose servers the cluster places. It would undo a change of them by hand. */
export function setHosted(groups) {
  hosted = groups;
  for (const card of cards.values()) showButtons(card);
}

function showButtons(card) {
  const mayChange = actions && !hosted.includes(card.gid);
  card.leave.hidden = !mayChange || !card.listed;
  card.servers.hidden = !mayChange || !(card.listed || card.isController);
}

export function show(groups) {
  const container = byId("groups");
  const present = new Set(groups.map((group) => group.group));
  for (const [gid, card] of cards) {
    if (present.has(gid)) continue;
    card.element.remove();
    cards.delete(gid);
  }
  groups.forEach((group, index) => {
    if (!cards.has(group.group)) cards.set(group.group, makeCard(group.group));
    const card = cards.get(group.group);
    if (container.children[index] !== card.element) container.insertBefore(card.element, container.children[index] ?? null);
    updateCard(card, group);
  });
}

function makeCard(gid) {
  const isController = gid === "controller";
  const title = h("h3", { id: `g${gid}-title` }, isController ? "Controllers" : `Group ${gid}`);
  const chip = h("span", { class: "chip", "aria-hidden": "true" });
  const facts = h("span", { class: "soft" });
  const leave = h("button", { type: "button", hidden: "" }, "Remove…");
  leave.addEventListener("click", () => actions?.leave(gid));
  const servers = h("button", { type: "button", hidden: "" }, "Servers…");
  servers.addEventListener("click", () => actions?.changeServers(gid));
  const why = h("p", { class: "why" });
  const body = h("tbody");
  const heads = [["", "node"], ["", "role"], ["num", "lag"], ["num wide", "ops/s"], ["num wide", "stall"], ["", "address"]];
  const row = h("tr", {}, ...heads.map(([name, text]) => h("th", { scope: "col", class: name || null }, text)));
  const table = h("table", { "aria-labelledby": `g${gid}-title` }, h("thead", {}, row), body);
  const element = h("article", { class: "group", id: `g${gid}`, "aria-labelledby": `g${gid}-title` });
  element.append(h("header", {}, ...(isController ? [] : [chip]), title, facts, servers, ...(isController ? [] : [leave])), why, table);
  return { gid, element, chip, facts, why, body, leave, servers, isController, rows: new Map(), listed: !isController };
}

function updateCard(card, group) {
  const isController = group.group === "controller";
  const words = [`${group.up} of ${group.servers ?? group.up} up`, group.is_pair ? "two-server group" : null, group.term === null ? null : `term ${group.term}`];
  if (!isController) words.push(`${formatInteger(group.shards)} shards`, `${formatInteger(group.keys)} keys`, formatBytes(group.bytes), `${formatRate(group.operations_per_second)} ops/s`);
  if (Number.isFinite(group.memory_percent)) words.push(`memory ${group.memory_percent}% full`);
  words.push(group.survives);
  setText(card.facts, words.filter(Boolean).join(" · "));
  const left = { free: "has left; holds no data and can be shut down", needed: "has left; still holds data that others need", unknown: "has left; others may still need its data" };
  setText(card.why, [group.trouble ?? left[group.left], ...group.under_way].filter(Boolean).join("; "));
  card.why.hidden = !card.why.textContent;
  card.element.classList.toggle("is-wrong", Boolean(group.trouble));
  card.listed = group.listed && !isController;
  showButtons(card);
  if (!isController) {
    setAttribute(card.chip, "class", `chip ${colour(group.group)}`);
    setText(card.chip, sign(group.group));
  }
  const present = new Set(group.members.map((line) => line.endpoint));
  for (const [at, row] of card.rows) {
    if (present.has(at)) continue;
    row.remove();
    card.rows.delete(at);
  }
  group.members.forEach((line, index) => {
    if (!card.rows.has(line.endpoint)) card.rows.set(line.endpoint, makeRow());
    const element = card.rows.get(line.endpoint);
    if (card.body.children[index] !== element) card.body.insertBefore(element, card.body.children[index] ?? null);
    updateRow(element, line);
  });
}

function makeRow() {
  const names = ["", "role", "num", "num wide", "num wide", "where at"];
  return h("tr", {}, ...names.map((name) => h("td", { class: name || null })));
}

function updateRow(element, line) {
  const [node, role, lag, operations, stall, where] = element.children;
  setText(node, line.node === null ? "?" : String(line.node));
  setText(role, line.role === "silent" ? "no response" : line.role);
  setAttribute(role, "data-role", line.role);
  setText(lag, formatInteger(line.lag));
  lag.classList.toggle("late", (line.lag ?? 0) >= LAG_LATE);
  setText(operations, formatRate(line.operations_per_second));
  setText(stall, line.stall_ms === null || line.stall_ms === undefined ? "–" : `${formatInteger(line.stall_ms)} ms`);
  stall.classList.toggle("late", (line.stall_ms ?? 0) >= STALL_LATE);
  // <wbr> allows line breaks after colons only, and is not part of copied text.
  if (where.textContent !== line.endpoint)
    where.replaceChildren(...line.endpoint.split(/(?<=:)/).flatMap((piece) => [piece, document.createElement("wbr")]));
}
