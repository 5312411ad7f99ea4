// Shows the failed jobs of one queue, and retries or cancels one.

import { byId, h, setText } from "./formats_and_elements.js";
import { describe, encode, visible } from "./keys.js";
import { post } from "./requests.js";

let requests = 0;

export function hide() {
  requests += 1;
  byId("failed").hidden = true;
  byId("failed-jobs").replaceChildren();
}

export function show(queue) {
  hide();
  byId("failed").hidden = false;
  byId("failed-title").replaceChildren("Failed jobs in ", h("span", {}, ...visible(queue)));
  setText(byId("failed-note"), "reading…");
  return refresh(queue);
}

/** Make a change, if one is given, and read the jobs again. */
async function refresh(queue, change = null) {
  const request = (requests += 1);
  const errors = [];
  const ask = (path, asked) => post(path, { queue: encode(queue), ...asked }).catch((error) => void errors.push(error.message));
  if (change) await ask("job", change);
  const answer = await ask("failed", {});
  if (request !== requests) return;
  byId("failed-jobs").replaceChildren(...(answer?.jobs ?? []).map((job) => makeItem(queue, job, answer.may_change)));
  setText(byId("failed-wrong"), errors[0] ?? "");
  byId("failed-wrong").hidden = !errors.length;
  setText(byId("failed-note"), answer ? summary(answer) : "");
  byId("failed-title").focus();
}

function summary({ jobs, has_more: hasMore, may_change: mayChange }) {
  if (!jobs.length) return "This queue has no failed jobs.";
  const more = hasMore ? `Showing the first ${jobs.length}. "twisted-kv queue jobs" lists them all. ` : "";
  return more + (mayChange ? "" : "You have read-only access to this queue.");
}

function makeItem(queue, job, mayChange) {
  const facts = [
    `${job.attempts} ${job.attempts === 1 ? "attempt" : "attempts"}`,
    job.failed_at !== null && `failed on ${new Date(job.failed_at * 1000).toLocaleString("en-GB")}`,
    job.worker && `worker ${job.worker}`,
  ];
  const button = (change, text, question) => {
    const made = h("button", { type: "button" }, text);
    made.addEventListener("click", () => (!question || confirm(question)) && refresh(queue, { change, id: encode(job.id) }));
    return made;
  };
  const buttons = h("p", {}, button("retry", "Retry"), " ", button("cancel", "Cancel the job", "Permanently delete this job?"));
  return h(
    "li",
    {},
    h("p", {}, h("strong", {}, ...visible(job.id)), " ", h("span", { class: "soft" }, facts.filter(Boolean).join(", "))),
    h("pre", { tabindex: "0", "aria-label": "Error" }, job.traceback ?? job.error),
    ...describe(job.value),
    ...(mayChange ? [buttons] : []),
  );
}
