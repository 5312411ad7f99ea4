// Shows the hottest keys and the busiest users. Names need a login, so they are polled instead of being sent as events.

import * as slow from "./slow_requests.js";
import { byId, formatRate, formatUser, h, setTable, setText, visible } from "./formats_and_elements.js";
import { whyClosed } from "./keys.js";
import { post } from "./requests.js";

const REFRESH_MS = 2000;
const SHOWN = 10;
const RATES = [["num", "reads/s"], ["num", "writes/s"]];
let reader = null; // a new object for each login, so that late responses are ignored

/** Set who is logged in, as the server says. */
export function setLogin(login) {
  const may = login.shows_keys && login.name !== null;
  if (may && reader?.name === login.name) return;
  reader = may ? { name: login.name } : null;
  draw(null, may ? "reading…" : whyClosed(login, "keys and users"));
  if (may) refresh(reader);
}

async function refresh(own) {
  if (own !== reader) return;
  const { activity, error } = await post("activity", {}).catch((error) => ({ error }));
  if (own !== reader) return;
  draw(activity, error?.message ?? noteFor(activity));
  setTimeout(refresh, REFRESH_MS, own);
}

function noteFor(activity) {
  if (!activity) return "Your login has ended.";
  const missing = activity.unmeasured.length ? ` No data from group ${activity.unmeasured.join(", ")}: the leader did not respond.` : "";
  return (activity.hot_keys.length ? "Estimated from samples of the last 10 seconds." : "No key that you can read is hot.") + missing;
}

function draw(activity, note) {
  const rates = (row) => [formatRate(row.reads_per_second), formatRate(row.writes_per_second)];
  const name = (text) => h("bdi", {}, ...visible(text));
  const limit = (row) => (row.throttled_to ? ` (throttled to ${formatRate(row.throttled_to)} keys/s per group)` : "");
  const keys = (activity?.hot_keys ?? []).slice(0, SHOWN);
  const users = (activity?.users ?? []).filter((row, index) => index < SHOWN || row.throttled_to);
  setTable(byId("hot-keys"), [["name", "key"], ["num", "group"], ...RATES], keys.map((row) => [name(row.key), String(row.gid ?? ""), ...rates(row)]));
  setTable(byId("busy-users"), [["name", "user"], ...RATES], users.map((row) => [name(formatUser(row.user) + limit(row)), ...rates(row)]));
  setText(byId("activity-note"), note);
  slow.showNamed(activity?.slow ?? []);
}
