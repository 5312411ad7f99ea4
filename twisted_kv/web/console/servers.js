// The dialog in which an administrator chooses the servers to add to a group, or to remove.

import { byId, h, setText } from "./formats_and_elements.js";
import { post } from "./requests.js";

const CONTROLLERS = 0;
let gid = CONTROLLERS;
let plan = null;
let requests = 0;

/** Open the dialog for a group: its gid, or "controller". */
export async function open(group) {
  gid = group === "controller" ? CONTROLLERS : group;
  const request = (requests += 1);
  const [dialog, removed, submit, wrong] = ["servers", "server-removed", "servers-plan", "servers-wrong"].map(byId);
  setText(byId("servers-title"), title());
  setText(wrong, "");
  removed.replaceChildren(h("option", { value: 0 }, "none"));
  byId("server-node").value = "";
  byId("server-endpoint").value = "";
  submit.disabled = true;
  dialog.showModal();
  try {
    const found = await post("servers", { gid });
    if (request !== requests) return; // the dialog was opened again, perhaps for another group
    removed.append(...found.servers.map(({ node, endpoint, text }) => h("option", { value: node }, `node ${node} at ${endpoint}: ${text}`)));
    byId("server-node").min = found.next_node;
    byId("server-node").placeholder = `optional; ${found.next_node} or higher`;
    submit.disabled = false;
  } catch (error) {
    if (request === requests) setText(wrong, error.message);
  }
}

function title() {
  return `Change the servers of ${gid === CONTROLLERS ? "the controllers" : `group ${gid}`}`;
}

function submitChange(event) {
  event.preventDefault();
  byId("servers").close();
  const [removed, node] = ["server-removed", "server-node"].map((name) => Number(byId(name).value));
  plan({ kind: "servers", gid, removed, node, endpoint: byId("server-endpoint").value.trim() }, title());
}

/** Set the function that plans a change, and shows it under a title. */
export function start(planChange) {
  plan = planChange;
  byId("servers-form").addEventListener("submit", submitChange);
}
