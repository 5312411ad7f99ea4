// Logs in a user, plans a change and makes it.

import * as activity from "./activity.js";
import * as failedJobs from "./failed_jobs.js";
import * as groups from "./groups.js";
import * as hosts from "./hosts.js";
import * as keys from "./keys.js";
import * as queues from "./queues.js";
import * as map from "./shard_map.js";
import * as servers from "./servers.js";
import { byId, h, ownerName, setAttribute, setText } from "./formats_and_elements.js";
import { post } from "./requests.js";

const UNCONFIRMED_MS_MAX = 60_000;
let unansweredSince = null; // not the last answer's time, because browsers pause the timers of hidden tabs
let loginChecks = 0;
let newestAnswer = 0;
let login = { way_in: null, name: null, may_change: false, shows_keys: false };
let plannedChange = null;
let selectedShard = null;
let plans = 0;

/** Find out who is logged in, and remove what only the previous user may see. This does not renew the login. */
export async function fetchLogin() {
  const number = (loginChecks += 1);
  const next = await fetch("me").then((answer) => (answer.ok ? answer.json() : null)).catch(() => null);
  if (next && number > newestAnswer) {
    newestAnswer = number;
    unansweredSince = null;
    setLogin({ ...next, has_ended: next.name === null && (login.name !== null || Boolean(login.has_ended)) });
  }
}

/** While the server is away, the login stays only briefly, because it may have ended there. */
export function checkLogin() {
  unansweredSince ??= Date.now();
  if (login.name !== null && Date.now() - unansweredSince > UNCONFIRMED_MS_MAX) setLogin({ ...login, name: null, may_change: false, has_ended: false });
  fetchLogin();
}

function setLogin(next) {
  if (JSON.stringify(next) === JSON.stringify(login)) return;
  login = next;
  const button = byId("enter");
  button.hidden = login.way_in === null && login.name === null;
  const isLoggedIn = login.name !== null;
  setText(button, isLoggedIn ? `Log out${login.name ? ` ${login.name}` : ""}` : login.way_in === "press" ? "Enable access" : "Log in");
  const leave = (gid) => plan({ kind: "leave", gid }, `Remove group ${gid}`);
  groups.setActions(login.may_change ? { leave, changeServers: servers.open } : null);
  hosts.setActions(login.may_change ? plan : null);
  keys.setLogin(login);
  queues.setLogin(login);
  activity.setLogin(login);
  showMover();
}

function showMover() {
  byId("mover").hidden = !login.may_change || selectedShard === null;
}

/** Set the groups to which a shard can move. */
export function setGroups(cluster, groupList) {
  const gids = groupList.filter((group) => group.group !== "controller" && group.listed).map((group) => group.group);
  const taker = byId("taker");
  if (taker.dataset.gids === gids.join()) return;
  taker.dataset.gids = gids.join();
  const kept = taker.value;
  taker.replaceChildren(...gids.map((gid) => h("option", { value: gid }, ownerName(gid))));
  if (gids.map(String).includes(kept)) taker.value = kept;
}

async function plan(change, title) {
  const number = (plans += 1);
  const [dialog, lines, wrong, done] = ["plan", "plan-lines", "plan-wrong", "plan-do"].map(byId);
  setText(byId("plan-title"), title);
  setText(wrong, "");
  lines.replaceChildren(h("li", {}, "planning…"));
  done.disabled = true;
  dialog.showModal();
  try {
    const planned = await post("plan", change);
    if (number !== plans) return; // another change is planned now
    lines.replaceChildren(...planned.lines.map((line) => h("li", {}, line)));
    done.disabled = !planned.changes;
    plannedChange = { ...change, configuration: planned.configuration };
  } catch (error) {
    if (number !== plans) return;
    lines.replaceChildren();
    setText(wrong, error.message);
    await fetchLogin();
  }
}

async function act(event) {
  event.preventDefault();
  byId("plan-do").disabled = true;
  try {
    await post("act", plannedChange);
    byId("plan").close();
  } catch (error) {
    setText(byId("plan-wrong"), error.message);
  }
}

async function logIn(event) {
  event.preventDefault();
  setText(byId("login-error"), "");
  try {
    const asked = login.way_in === "press" ? {} : { name: byId("name").value, secret: byId("secret").value };
    await post("login", asked);
    byId("login-dialog").close();
    await fetchLogin();
  } catch (error) {
    setText(byId("login-error"), error.message);
  }
  byId("secret").value = "";
}

async function toggleLogin() {
  if (login.name !== null) {
    await post("logout", {});
    setLogin({ ...login, name: null, may_change: false, has_ended: false });
    return fetchLogin();
  }
  const open = login.way_in === "press";
  byId("login-fields").hidden = open;
  for (const id of ["login-title", "login-do"]) setText(byId(id), open ? "Enable access" : "Log in");
  setText(
    byId("login-text"),
    open
      ? "This server requires no login: anyone who can connect can see all keys and change the cluster. You can review each change before it is made."
      : `${login.shows_keys ? "You will see the keys that this user can read. Changes require an administrator." : "Enter an administrator's name and password."} No login is needed if your browser has a client certificate.`,
  );
  setText(byId("login-error"), "");
  return byId("login-dialog").showModal();
}

export function start() {
  byId("enter").addEventListener("click", toggleLogin);
  byId("login").addEventListener("submit", logIn);
  byId("doit").addEventListener("submit", act);
  // The dialog can open under the pointer, between the two clicks of a double click.
  byId("plan-do").addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
  for (const button of document.querySelectorAll("[data-close]")) button.addEventListener("click", () => button.closest("dialog").close());
  byId("mover").addEventListener("submit", (event) => {
    event.preventDefault();
    const gid = Number(byId("taker").value);
    plan({ kind: "move", shard: selectedShard, gid }, `Move shard ${selectedShard} to ${ownerName(gid)}`);
  });
  map.onSelect((chosen) => {
    selectedShard = chosen;
    setAttribute(byId("mover"), "data-shard", selectedShard);
    showMover();
  });
  keys.start(fetchLogin);
  queues.start(fetchLogin);
  servers.start(plan);
  failedJobs.start();
  fetchLogin();
}
