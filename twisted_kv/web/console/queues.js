// Shows the queues with their counts, and reads them again every few seconds until the user hides them.

import * as failedJobs from "./failed_jobs.js";
import { byId, formatDuration, formatInteger, h, setText, visible } from "./formats_and_elements.js";
import { whyClosed } from "./keys.js";
import { post } from "./requests.js";

const STATES = ["waiting", "running", "delayed", "failed"];
const REFRESH_MS = 3000;
let shown = null; // a new object whenever the user shows the queues, so that late answers are recognised
let reader = null;
let fetchLogin = null;

/** Set who is logged in, as the server says. */
export function setLogin(login) {
  const may = login.shows_keys && login.name !== null;
  if (reader !== login.name) setShown(null);
  reader = login.name;
  byId("queues-toggle").hidden = !may;
  say(may ? null : whyClosed(login, "queues"));
}

function setShown(next) {
  shown = next;
  setText(byId("queues-toggle"), shown ? "Hide queues" : "Show queues");
  byId("queues").replaceChildren();
  failedJobs.hide();
  byId("queues-wrong").hidden = true;
  say(shown && "reading…");
  if (shown) refresh(shown);
}

function say(text) {
  setText(byId("queues-note"), text ?? "");
  byId("queues-note").hidden = !text;
}

async function refresh(own, isPoll = false) {
  if (own !== shown) return;
  const { answer, error } = await post("queues", { is_poll: isPoll }).then((answer) => ({ answer }), (error) => ({ error }));
  if (own !== shown) return;
  const focused = document.activeElement.closest("#queues button")?.title;
  byId("queues").replaceChildren(...(answer?.queues?.length ? [makeTable(answer.queues)] : []));
  [...byId("queues").querySelectorAll("button")].find((button) => button.title === focused)?.focus();
  setText(byId("queues-wrong"), error?.message ?? "");
  byId("queues-wrong").hidden = !error;
  if (!answer?.queues) await fetchLogin(); // the login may have expired
  else if (answer.has_more) say(`Showing the first ${answer.queues.length} queues. "twisted-kv queue list" lists them all.`);
  else say(answer.queues.length ? null : "There are no queues that you can read.");
  setTimeout(refresh, REFRESH_MS, own, true);
}

function makeTable(queues) {
  const heads = [...STATES, "oldest"].map((text) => h("th", { scope: "col", class: "num" }, text));
  const rows = queues.map((queue) =>
    h(
      "tr",
      {},
      h("td", { class: "name" }, ...visible(queue.name)),
      ...STATES.map((state) => (state === "failed" && queue.failed ? failedCell(queue) : h("td", { class: "num" }, formatInteger(queue[state])))),
      h("td", { class: "num" }, queue.oldest_seconds ? formatDuration(queue.oldest_seconds) : ""),
    ),
  );
  const head = h("tr", {}, h("th", { scope: "col", class: "name" }, "queue"), ...heads);
  return h("table", { "aria-labelledby": "queues-title" }, h("thead", {}, head), h("tbody", {}, ...rows));
}

function failedCell(queue) {
  const label = `Show failed jobs in ${queue.name}`;
  const button = h("button", { type: "button", title: label, "aria-label": label }, formatInteger(queue.failed));
  button.addEventListener("click", () => failedJobs.show(queue.name));
  return h("td", { class: "num wrong" }, button);
}

/** ``onError`` finds out who is logged in. */
export function start(onError) {
  fetchLogin = onError;
  byId("queues-toggle").addEventListener("click", () => setShown(shown ? null : {}));
}
