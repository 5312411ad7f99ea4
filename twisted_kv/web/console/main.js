// Receives the state of the cluster as events, and passes each part to the module that draws it.

import * as actions from "./actions.js";
import { assignColours } from "./group_colours.js";
import * as groups from "./groups.js";
import * as hosts from "./hosts.js";
import * as map from "./shard_map.js";
import * as moves from "./moving_shards.js";
import * as plots from "./request_plots.js";
import * as quotas from "./quotas.js";
import * as slow from "./slow_requests.js";
import * as timeline from "./timeline.js";
import { byId, formatBytes, formatInteger, formatRate, h, setAttribute, setText } from "./formats_and_elements.js";

const TICKS_MISSED_MS = 8000;
const SAMPLE_STALE_MS = 10000;
const RETRY_MS = 2000;
const LOGIN_CHECK_MS = 3000;
const data = { quotas: [] };
let state = "wait";
let lastMessageAt = 0;
let lastSampleAt = 0;
let source = null;
let refusal = "";

function connect() {
  source?.close();
  source = new EventSource("events");
  source.addEventListener("picture", (event) => receive(JSON.parse(event.data)));
  source.addEventListener("tick", () => ((lastMessageAt = performance.now()), updateState()));
  source.addEventListener("error", () => {
    if (source.readyState === EventSource.CLOSED) explainRefusal().then(() => setTimeout(connect, RETRY_MS));
    else setState("lost");
  });
}

/** Show why the server has rejected the event stream, which an EventSource does not reveal. */
async function explainRefusal() {
  const answer = await fetch("events").catch(() => null);
  if (answer?.ok) return answer.body.cancel();
  refusal = (await answer?.text().catch(() => "")) ?? "";
  setState(refusal && [421, 503].includes(answer.status) ? "refused" : "lost");
}

function receive(parts) {
  lastMessageAt = performance.now();
  if ("seen" in parts && !parts.trouble) lastSampleAt = lastMessageAt;
  Object.assign(data, parts);
  if (data.cluster) draw(parts);
  byId("main").removeAttribute("aria-busy");
  updateState();
}

function draw(parts) {
  const { cluster, groups: groupList, loads, here } = data;
  const left = groupList.filter((group) => group.left).map((group) => group.group);
  assignColours([...cluster.shards, ...groupList.map((group) => group.group).filter((gid) => gid !== "controller")]);
  if (parts.cluster || parts.loads || parts.moves || parts.groups) map.show(cluster.shards, loads, data.moves.filter(moves.isUnfinished), left);
  if (parts.groups || parts.cluster) groups.show(groupList);
  if (data.placement) groups.setHosted(data.placement.hosted_groups);
  if (parts.hosts || parts.placement) hosts.show(data.hosts, data.placement);
  moves.show(data.moves, data.seen);
  if (parts.timeline) timeline.show(data.timeline, data.seen);
  else timeline.strip(data.seen);
  if (parts.seen) plots.add(data.trouble ? null : data.requests, data.seen);
  if (parts.quotas) quotas.show(parts.quotas);
  if (parts.slow) slow.show(data.slow);
  placeKeys(groupList.filter((group) => group.group !== "controller" && group.listed).length <= 1);
  drawFigures(cluster, groupList);
  setText(byId("backups"), cluster.backups);
  byId("backups").hidden = !cluster.backups;
  drawProblems(cluster, groupList, here);
  actions.setGroups(cluster, groupList);
  setText(byId("here"), `status from ${here.names.join(" and ")}, version ${here.version}`);
  byId("groups-empty").hidden = groupList.length > 0;
  byId("map-empty").hidden = cluster.shards.length > 0;
  setText(byId("map-empty"), cluster.configuration === null ? "No controller has responded yet." : "There are no shards.");
  document.title = `${cluster.trouble || hasProblem(groupList) ? "▲ " : ""}twisted-kv, configuration ${cluster.configuration ?? "unknown"}`;
}

/** With a single group there is nothing to see in the map of shards: the keys come first. */
function placeKeys(areFirst) {
  const [keys, map, moves] = ["keys", "map", "moves"].map((name) => byId(`${name}-title`).closest("section"));
  if (areFirst === (keys === keys.parentElement.firstElementChild)) return; // a moved element loses the focus
  if (areFirst) map.before(keys);
  else moves.after(keys);
}

function hasProblem(groupList) {
  return groupList.some((group) => group.trouble) || hosts.troubles(data.hosts, data.placement).length > 0;
}

function drawFigures(cluster, groupList) {
  const listedGroups = groupList.filter((group) => group.group !== "controller" && group.listed);
  // When the last group has left, it still has the keys.
  const holders = listedGroups.length ? listedGroups : groupList.filter((group) => group.group !== "controller");
  const sum = (name) => holders.reduce((total, group) => (group[name] === null ? total : total + group[name]), 0);
  const members = groupList.flatMap((group) => group.members);
  const up = members.filter((line) => line.role !== "silent").length;
  const lines = [
    ["configuration", formatInteger(cluster.configuration), false],
    [listedGroups.length === 1 ? "group" : "groups", formatInteger(listedGroups.length), false],
    ["members up", `${up} / ${members.length}`, up < members.length],
    ["shards", formatInteger(cluster.shards.length), false],
    ["keys", formatInteger(sum("keys")), false],
    ["data", formatBytes(sum("bytes")), false],
    ["operations/s", formatRate(sum("operations_per_second")), false],
    ["moving", formatInteger(data.moves.filter(moves.isUnfinished).length), false],
  ];
  const container = byId("figures");
  lines.forEach(([name, value, wrong], index) => {
    if (!container.children[index]) container.append(h("div", {}, h("dt"), h("dd")));
    setText(container.children[index].firstChild, name);
    setText(container.children[index].lastChild, value);
    container.children[index].classList.toggle("is-wrong", wrong);
  });
}

function drawProblems(cluster, groupList, here) {
  const lines = groupList.filter((group) => group.trouble).map((group) => [`#g${group.group}`, group.trouble]);
  lines.unshift(...hosts.troubles(data.hosts, data.placement).map((text) => ["#hosts-title", text]));
  lines.push(...quotas.troubles(data.quotas).map((text) => ["#quotas-title", text]));
  lines.push(...cluster.backup_troubles.map((text) => ["#backups", text]));
  if (cluster.trouble) lines.unshift(["", cluster.trouble]);
  for (const text of here.wrong) lines.push(["", `here: ${text}`]);
  for (const each of cluster.strangers) lines.push(["", `${each.endpoint} is listed in group ${each.listed}, but belongs to ${each.gid === each.listed ? "another group with this gid" : each.gid ? `group ${each.gid}` : "the controllers"}`]);
  const key = JSON.stringify(lines);
  const container = byId("troubles");
  byId("attention").hidden = !lines.length;
  if (container.dataset.key === key) return;
  container.dataset.key = key;
  container.replaceChildren(...lines.map(([at, text]) => h("li", {}, at ? h("a", { href: at }, text) : text)));
}

/** Derive from the age of the data whether it is live, stale or lost. */
function updateState() {
  const now = performance.now();
  if (["lost", "refused"].includes(state) && now - lastMessageAt > 500) return;
  if (!data.cluster) return setState(data.trouble ? "stale" : "wait");
  if (now - lastMessageAt > TICKS_MISSED_MS) return setState("lost");
  setState(data.trouble || now - lastSampleAt > SAMPLE_STALE_MS ? "stale" : "live");
}

function setState(next) {
  state = next;
  const notice = byId("notice");
  const old = lastSampleAt ? ` The data is ${Math.round((performance.now() - lastSampleAt) / 1000)} s old.` : "";
  const words = {
    wait: ["connecting", ""],
    live: ["live", ""],
    stale: ["stale", (data.trouble ? `This server cannot collect the cluster status: ${data.trouble}.` : "The cluster status is taking a long time to collect.") + old],
    refused: ["waiting", `No status yet: ${refusal.trim()}.${old}`],
    lost: ["connection lost", `This server is not responding; retrying.${old}`],
  };
  setAttribute(byId("live"), "data-state", state);
  setAttribute(document.body, "data-state", state);
  setText(byId("live"), words[state][0]);
  setText(notice, words[state][1]);
  notice.hidden = !words[state][1];
  notice.classList.toggle("bad", state === "lost");
}

function theme() {
  const button = byId("theme");
  const kinds = ["auto", "light", "dark"];
  let kind = localStorage.getItem("theme") ?? "auto";
  const apply = () => {
    if (kind === "auto") document.documentElement.removeAttribute("data-theme");
    else document.documentElement.dataset.theme = kind;
    setText(button, `Theme: ${kind}`);
  };
  button.addEventListener("click", () => {
    kind = kinds[(kinds.indexOf(kind) + 1) % kinds.length];
    localStorage.setItem("theme", kind);
    apply();
  });
  apply();
}

theme();
actions.start();
setInterval(updateState, 1000);
setInterval(actions.checkLogin, LOGIN_CHECK_MS);
connect();
