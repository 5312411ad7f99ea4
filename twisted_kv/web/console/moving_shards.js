// Draws the moving shards: progress, rate and expected end.

import { byId, formatBytes, formatDuration, formatTime, h, ownerName, setAttribute, setText } from "./formats_and_elements.js";

const SHOWN = 50;
const rows = new Map();

/** Return false if only the old copy remains to be deleted. A copy that is frozen for a dead group is still needed. */
export function isUnfinished(move) {
  return move.phase !== "leaving" || Boolean(move.waits_for);
}

export function show(all, now) {
  const dropped = all.filter((move) => !isUnfinished(move)).length;
  const moves = all.filter(isUnfinished).sort((one, other) => (other.bytes ?? -1) - (one.bytes ?? -1));
  setText(byId("moves-empty"), dropped ? `No shards are moving; ${dropped} old copies are being deleted.` : "No shards are moving.");
  setText(byId("moves-count"), moves.length ? String(moves.length) : "");
  byId("moves-empty").hidden = moves.length > 0;
  const shown = moves.slice(0, SHOWN);
  const present = new Set(shown.map(keyOf));
  for (const [key, row] of rows) {
    if (present.has(key)) continue;
    row.remove();
    rows.delete(key);
  }
  shown.forEach((move, index) => {
    const key = keyOf(move);
    if (!rows.has(key)) rows.set(key, makeRow(move));
    const row = rows.get(key);
    const container = byId("moves");
    if (container.children[index] !== row) container.insertBefore(row, container.children[index] ?? null);
    updateRow(row, move, now);
  });
}

function keyOf(move) {
  return `${move.shard} ${move.to}`;
}

function makeRow(move) {
  const bar = h("progress", { "aria-label": `shard ${move.shard}` });
  return h("div", { class: "move" }, h("b", {}, `shard ${move.shard}`), h("span", {}), bar, h("span", { class: "num" }), h("span", { class: "num" }));
}

function updateRow(row, move, now) {
  const [, route, bar, size, end] = row.children;
  setText(route, `${ownerName(move.from)} → ${ownerName(move.to)}`);
  end.classList.toggle("wrong", Boolean(move.waits_for));
  if (move.waits_for) {
    setAttribute(bar, "value", 0);
    setText(size, move.is_served ? "still available" : "unavailable");
    setText(end, `${ownerName(move.waits_for)} is down`);
    return;
  }
  if (move.phase === "coming" && move.total_bytes) {
    setAttribute(bar, "max", move.total_bytes);
    setAttribute(bar, "value", Math.min(move.bytes ?? 0, move.total_bytes));
    setText(size, `${formatBytes(move.bytes ?? 0)} of ${formatBytes(move.total_bytes)}`);
  } else {
    setAttribute(bar, "value", null);
    setText(size, move.phase === "coming" ? "not started" : "being handed over");
  }
  if (move.phase !== "coming") setText(end, "");
  else if (move.bytes_per_second === 0) setText(end, "stalled");
  else if (move.bytes_per_second === null) setText(end, "");
  else setText(end, `${formatBytes(move.bytes_per_second)}/s, ${formatTime(now + move.seconds_left)} (${formatDuration(move.seconds_left)})`);
}
