// Draws the map of the shards: a listbox with one selected option, and one stop for the tab key.

import { colour, sign } from "./group_colours.js";
import { byId, formatBytes, formatDuration, formatInteger, formatRate, formatShort, h, ownerName, setAttribute, setText } from "./formats_and_elements.js";

const DENSE = 256;
const FEW = 12;
const map = byId("map");
const legend = byId("legend");
const cells = [];
const legends = new Map();
let mode = "group";
let active = null;
let highlighted = null;
let shown = { shards: [], loads: {}, moves: new Map() };
let selected = () => {};

/** Set the function that is called with the selected shard. */
export function onSelect(listener) {
  selected = listener;
}

export function show(shards, loads, moves, left) {
  const before = shown.shards;
  shown = { shards, loads: loads ?? {}, moves: new Map(moves.map((move) => [move.shard, move])) };
  while (cells.length > shards.length) cells.pop().remove();
  while (cells.length < shards.length) {
    const shard = cells.length;
    const cell = h("div", { role: "option", id: `s${shard}`, "data-shard": shard, "aria-selected": "false", class: "cell" });
    cells.push(cell);
    map.append(cell);
  }
  map.classList.toggle("dense", shards.length > DENSE);
  map.hidden = !shards.length;
  setAttribute(map, "data-mode", mode === "group" ? "group" : "load");
  draw(before);
  drawLegend(left);
  showSelected();
}

function draw(before) {
  const figures = mode === "group" ? null : (shown.loads[mode] ?? []);
  const maximum = figures ? Math.max(0, ...figures.map((figure) => figure ?? 0)) : 0;
  cells.forEach((cell, shard) => {
    const gid = shown.shards[shard];
    const coming = shown.moves.has(shard);
    const moved = before.length === shown.shards.length && before[shard] !== gid;
    const name = `cell ${colour(gid)}${coming ? " coming" : ""}${highlighted !== null && highlighted !== gid ? " dim" : ""}${moved || (cell.dataset.fresh && Date.now() - cell.dataset.fresh < 2500) ? " changed" : ""}`;
    if (moved) cell.dataset.fresh = Date.now();
    if (cell.className !== name) cell.className = name;
    setText(cell, figures ? formatShort(figures[shard]) : sign(gid));
    const part = figures && maximum && figures[shard] ? (0.15 + 0.85 * Math.sqrt(figures[shard] / maximum)).toFixed(2) : "0";
    if (cell.style.getPropertyValue("--part") !== part) cell.style.setProperty("--part", part);
    // Without numbers, which change every second: the selected shard's numbers are below the map.
    setAttribute(cell, "aria-label", `shard ${shard}, ${ownerName(gid)}${coming ? ", moving" : ""}`);
  });
}

function describeShard(shard) {
  const { keys = [], bytes: sizes = [], operations = [] } = shown.loads;
  const move = shown.moves.get(shard);
  const words = [`shard ${shard}`, ownerName(shown.shards[shard])];
  if (typeof keys[shard] === "number") words.push(`${formatInteger(keys[shard])} keys`, formatBytes(sizes[shard]));
  if (typeof operations[shard] === "number") words.push(`${formatRate(operations[shard])} operations per second`);
  if (move?.waits_for) words.push(`its move is stalled because ${ownerName(move.waits_for)} is down`);
  else if (move && move.phase === "coming") words.push(`moving from ${ownerName(move.from)}${progress(move)}`);
  else if (move) words.push(`${ownerName(move.from)} is handing it over to ${ownerName(move.to)}`);
  return words.join(", ");
}

function progress(move) {
  if (!move.total_bytes || move.bytes === null) return "";
  const part = Math.min(99, Math.floor((100 * move.bytes) / move.total_bytes));
  return `: ${part} %${move.seconds_left === null ? "" : `, ${formatDuration(move.seconds_left)} left`}`;
}

function drawLegend(left) {
  const counts = new Map();
  for (const gid of shown.shards) counts.set(gid, (counts.get(gid) ?? 0) + 1);
  for (const gid of left) if (!counts.has(gid)) counts.set(gid, 0);
  const gids = [...counts.keys()].sort((one, other) => one - other);
  for (const [gid, item] of legends) {
    if (counts.has(gid)) continue;
    item.remove();
    legends.delete(gid);
    if (highlighted === gid) highlighted = null;
  }
  gids.forEach((gid, index) => {
    if (!legends.has(gid)) {
      const button = h("button", { type: "button", "aria-pressed": "false" }, h("span", { class: "chip" }), h("span"));
      button.addEventListener("click", () => {
        highlighted = highlighted === gid ? null : gid;
        draw(shown.shards);
        drawLegend(left);
      });
      legends.set(gid, h("li", {}, button));
    }
    const item = legends.get(gid);
    if (legend.children[index] !== item) legend.insertBefore(item, legend.children[index] ?? null);
    const [chip, text] = item.firstChild.children;
    setAttribute(chip, "class", `chip ${colour(gid)}`);
    setText(chip, sign(gid));
    const full = `${ownerName(gid)}: ${counts.get(gid)}`;
    setText(text, gids.length > FEW ? String(counts.get(gid)) : full);
    setAttribute(item.firstChild, "aria-label", `${full} shards`);
    setAttribute(item.firstChild, "aria-pressed", highlighted === gid ? "true" : "false");
  });
}

function showSelected() {
  setText(byId("shard"), active === null || active >= cells.length ? "" : `${describeShard(active)}.`.replace(/^s/, "S"));
}

function select(shard) {
  if (!cells.length) return;
  if (active !== null && cells[active]) setAttribute(cells[active], "aria-selected", "false");
  active = Math.max(0, Math.min(cells.length - 1, shard));
  setAttribute(cells[active], "aria-selected", "true");
  setAttribute(map, "aria-activedescendant", cells[active].id);
  cells[active].scrollIntoView({ block: "nearest" });
  showSelected();
  selected(active);
}

function columns() {
  const top = cells[0].offsetTop;
  const end = cells.findIndex((cell) => cell.offsetTop !== top);
  return end < 0 ? cells.length : end;
}

map.addEventListener("click", (event) => {
  const cell = event.target.closest(".cell");
  if (cell) select(Number(cell.dataset.shard));
});
map.addEventListener("mouseover", (event) => {
  const cell = event.target.closest(".cell");
  if (cell) setAttribute(cell, "title", describeShard(Number(cell.dataset.shard)));
});
map.addEventListener("focus", () => {
  if (active === null && cells.length) select(0);
});
map.addEventListener("keydown", (event) => {
  if (!cells.length || event.ctrlKey || event.altKey || event.metaKey) return;
  const here = active ?? 0;
  const steps = {
    ArrowLeft: () => here - 1,
    ArrowRight: () => here + 1,
    ArrowUp: () => (here - columns() < 0 ? here : here - columns()),
    ArrowDown: () => (here + columns() >= cells.length ? here : here + columns()),
    PageUp: () => here - 8 * columns(),
    PageDown: () => here + 8 * columns(),
    Home: () => 0,
    End: () => cells.length - 1,
  };
  if (!(event.key in steps)) return;
  event.preventDefault();
  select(steps[event.key]());
});
byId("modes").addEventListener("change", (event) => {
  mode = event.target.value;
  setAttribute(map, "data-mode", mode === "group" ? "group" : "load");
  draw(shown.shards);
});
