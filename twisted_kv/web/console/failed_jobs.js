// Shows the failed jobs of one queue, page by page, and retries or cancels one.
// A changed job keeps its place in the list, so that a second click cannot hit another job.

import { byId, h, setText, visible } from "./formats_and_elements.js";
import { describe, encode } from "./keys.js";
import { post } from "./requests.js";

let shown = null; // a new object for each list, so that late responses are ignored

export function hide() {
  shown = null;
  byId("failed").hidden = true;
  byId("failed-title").replaceChildren("Failed jobs");
  byId("failed-jobs").replaceChildren();
}

export function show(queue) {
  hide();
  shown = { queue, next: "" };
  byId("failed").hidden = false;
  byId("failed-title").replaceChildren("Failed jobs in ", h("span", {}, ...visible(queue)));
  byId("failed-title").focus();
  return showNext();
}

async function showNext() {
  const [own, list] = [shown, byId("failed-jobs")];
  byId("failed-next").hidden = byId("failed-wrong").hidden = true;
  setText(byId("failed-note"), "reading…");
  const { jobs, next, may_change: mayChange, error } = await post("failed", { queue: encode(own.queue), start: encode(own.next) }).catch((error) => ({ error }));
  if (own !== shown) return;
  if (!error) own.next = next;
  list.append(...(jobs ?? []).map((job) => makeItem(job, mayChange)));
  setText(byId("failed-wrong"), error?.message ?? "");
  byId("failed-wrong").hidden = !error;
  byId("failed-next").hidden = !own.next;
  const note = list.children.length ? (mayChange ? "" : "You have read-only access to this queue.") : "This queue has no failed jobs.";
  setText(byId("failed-note"), error ? "" : note);
}

function makeItem(job, mayChange) {
  const facts = [
    `${job.attempts} ${job.attempts === 1 ? "attempt" : "attempts"}`,
    job.failed_at !== null && `failed on ${new Date(job.failed_at * 1000).toLocaleString("en-GB")}`,
    job.worker && `worker ${job.worker}`,
  ];
  return h(
    "li",
    {},
    h("p", {}, h("strong", {}, ...visible(job.id)), " ", h("span", { class: "soft" }, facts.filter(Boolean).join(", "))),
    h("pre", { tabindex: "0", "aria-label": "Error" }, ...visible(job.traceback ?? job.error, true)),
    ...describe(job.value),
    ...(mayChange ? [makeButtons(job)] : []),
  );
}

function makeButtons(job) {
  const [retry, cancel] = ["Retry", "Cancel the job"].map((text) => h("button", { type: "button" }, text));
  const outcome = h("span", { role: "status", tabindex: "-1" });
  async function send(change, done) {
    retry.disabled = cancel.disabled = true;
    outcome.focus({ preventScroll: true });
    const error = await post("job", { change, key: encode(job.key), revision: job.revision }).then(() => null, (error) => error);
    outcome.className = error ? "wrong" : "soft";
    setText(outcome, error?.message ?? done);
    retry.disabled = cancel.disabled = !error;
  }
  retry.addEventListener("click", () => send("retry", "Queued again."));
  const question = `Permanently delete the job ${h("p", {}, ...visible(job.id)).textContent}?`;
  cancel.addEventListener("click", () => confirm(question) && send("cancel", "Deleted."));
  return h("p", {}, retry, " ", cancel, " ", outcome);
}

export function start() {
  byId("failed-more").addEventListener("click", showNext);
}
