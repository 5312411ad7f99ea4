// Draws the hosts. The console of a host has the table of the controllers, with the steps and the history of the
// placement. Other consoles, and one that has no answer of the controllers, derive the hosts from the servers' addresses.

import { byId, formatBytes, formatDuration, h, setText } from "./formats_and_elements.js";

const STEP_TITLES = { wait: "waiting", blocked: "blocked", note: "note" };
const HEADS = ["host", "zone", "state", "replica slots", "free memory", "free disk", "servers", ""];
const rows = new Map();
let plan = null;

/** Set the function that plans a change; null: the user may make none. */
export function setActions(allowed) {
  plan = allowed;
  for (const row of rows.values()) row.button.hidden = !plan;
}

export function show(hosts, placement) {
  const isCurrent = Boolean(placement?.is_current);
  byId("hosts-title").closest("section").hidden = !placement && hosts.length < 2;
  byId("history-title").closest("section").hidden = !placement;
  setText(byId("survives"), !placement ? "" : isCurrent ? placement.survives : "The controllers are not responding, so this list is based on server addresses.");
  showList("steps", isCurrent ? placement.steps : [], makeStep);
  showList("history", placement?.history ?? [], makeEvent);
  if (isCurrent) showTable(placement.hosts);
  else showAddresses(hosts);
}

/** Return the messages about hosts that need attention. */
export function troubles(hosts, placement) {
  if (!placement?.is_current) return hosts.map((host) => host.trouble).filter(Boolean);
  const silent = placement.hosts.filter((host) => host.silent_seconds);
  const answering = hosts.filter((host) => !silent.some((each) => each.name === host.address));
  return [...placement.troubles, ...answering.map((host) => host.trouble).filter(Boolean)];
}

function showAddresses(hosts) {
  rows.clear();
  const lines = hosts.map((host) =>
    h("tr", {}, h("td", {}, host.address), h("td", { class: host.trouble ? "wrong" : null }, host.up), h("td", { class: "where" }, host.servers)),
  );
  byId("hosts").replaceChildren(makeTable(["host", "up", "servers"], lines));
}

/** The rows are kept, since a button that is replaced loses the focus. */
function showTable(hosts) {
  if (!rows.size) byId("hosts").replaceChildren(makeTable(HEADS, []));
  const body = byId("hosts").querySelector("tbody");
  for (const [id, row] of rows) {
    if (hosts.some((host) => host.id === id)) continue;
    row.element.remove();
    rows.delete(id);
  }
  hosts.forEach((host, index) => {
    if (!rows.has(host.id)) rows.set(host.id, makeRow());
    const row = rows.get(host.id);
    if (body.children[index] !== row.element) body.insertBefore(row.element, body.children[index] ?? null);
    updateRow(row, host);
  });
}

function makeTable(heads, lines) {
  const head = h("tr", {}, ...heads.map((text) => (text ? h("th", { scope: "col" }, text) : h("td"))));
  return h("table", { "aria-labelledby": "hosts-title" }, h("thead", {}, head), h("tbody", {}, ...lines));
}

function makeRow() {
  const button = h("button", { type: "button", hidden: plan ? null : "" });
  const row = { button, element: h("tr", { class: "host" }, ...HEADS.slice(1).map(() => h("td")), h("td", {}, button)) };
  button.addEventListener("click", () => {
    const { id, name, state } = row.host;
    if (state === "leaving") plan?.({ kind: "keep_host", host: id }, `Keep host ${name}`);
    else plan?.({ kind: "remove_host", host: id }, `Remove host ${name}`);
  });
  return row;
}

function updateRow(row, host) {
  const isSilent = host.silent_seconds > 0;
  const notes = [
    isSilent && `unresponsive for ${formatDuration(host.silent_seconds)}`,
    host.maintenance_seconds && "maintenance",
    host.no_leaders && "no leaders",
    host.slow_disk && "slow disk",
    host.far_ms && "high latency",
    host.too_old_for.length && `version ${host.version}`,
  ];
  const state = [host.state, ...notes.filter(Boolean)].join(", ");
  const free = [host.memory_bytes, host.disk_bytes].map((bytes) => formatBytes(isSilent ? null : bytes));
  const cells = row.element.children;
  [host.name, host.zone || "–", state, String(host.places), ...free].forEach((text, index) => setText(cells[index], text));
  cells[2].classList.toggle("wrong", (isSilent && !host.maintenance_seconds) || Boolean(host.slow_disk));
  if (JSON.stringify(host.servers) !== JSON.stringify(row.host?.servers)) cells[6].replaceChildren(...host.servers.map(makeServer));
  setText(row.button, host.state === "leaving" ? "Keep…" : "Remove…");
  row.host = host;
}

function makeServer({ name, role, error }) {
  const text = role === "voter" ? name : role === "leader" ? `★ ${name}` : `${name} (${role})`;
  const isFailing = error && role !== "unneeded";
  return h("span", { class: isFailing ? "server wrong" : "server", title: role }, isFailing ? `${text}: ${error}` : text);
}

function makeStep({ action, text, error }) {
  return h("li", { class: action === "blocked" ? "wrong" : null }, h("b", {}, `${STEP_TITLES[action] ?? "next"}: `), error ? `${text} (${error})` : text);
}

function makeEvent({ at, text }) {
  const date = new Date(at * 1000);
  const when = date.toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit" });
  return h("li", {}, h("time", { datetime: date.toISOString() }, when), h("span", {}, text));
}

function showList(id, items, make) {
  const [list, key] = [byId(id), JSON.stringify(items)];
  list.hidden = !items.length;
  if (list.shownKey !== key) list.replaceChildren(...items.map(make));
  list.shownKey = key;
}
