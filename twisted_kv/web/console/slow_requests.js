// Draws the table of slow requests. Events contain no users or keys; after a login, activity.js supplies them.

import { byId, formatInteger, formatMs, formatTime, formatUser, h, setTable, setText, visible } from "./formats_and_elements.js";

const HEADS = [["", "at"], ["", "group"], ["name", "request"], ["num", "took"]];
let unnamed = [];
let named = [];

export function show(slow) {
  unnamed = slow;
  draw();
}

export function showNamed(slow) {
  named = slow;
  draw();
}

function draw() {
  const replaced = new Set(named.map((each) => each.endpoint));
  const slow = [...named, ...unnamed.filter((each) => !replaced.has(each.endpoint))].sort((one, other) => other.at - one.at);
  byId("slow-empty").hidden = slow.length > 0;
  setText(byId("slow-count"), slow.length ? String(slow.length) : "");
  const cells = (each) => [formatTime(each.at), h("span", { title: each.endpoint }, String(each.gid)), describe(each), formatMs(each.ms)];
  setTable(byId("slow"), HEADS, slow.map(cells));
}

function describe(each) {
  const kind = `${each.transaction ? "transaction" : each.kind}${each.operations > 1 ? ` of ${formatInteger(each.operations)}` : ""}`;
  const more = each.operations > each.shards.length && each.shards.length === 8 ? ", …" : "";
  const shards = each.shards.length ? ` in ${each.shards.length > 1 ? "shards" : "shard"} ${each.shards.join(", ")}${more}` : "";
  const user = each.user ? [" by ", h("bdi", {}, ...visible(formatUser(each.user)))] : [];
  const key = each.key ? [" on ", h("bdi", { class: "at" }, ...visible(each.key))] : [shards];
  const notes = [each.cause && `waited for ${each.cause}`, each.failed && (each.error ?? "failed"), each.unfinished && "unfinished"];
  return h("div", {}, kind, ...user, ...key, h("p", { class: "soft" }, notes.filter(Boolean).join("; ")));
}
