// Draws the events: the last 15 minutes as a diagram, and a list with the newest first.

import { byId, formatTime, h, makeSvg, setText } from "./formats_and_elements.js";

const SPAN = 900;
const LANES = [["configuration"], ["leader"], ["member"], ["begin", "arrival"], ["watch"]];
const TITLES = ["config", "leader", "member", "shards", "watch"];
const SIGNS = { configuration: "◆", leader: "★", member: "●", begin: "→", arrival: "✓", watch: "◌" };
let newest = null;
let shown = [];

export function show(events, now) {
  const list = byId("timeline");
  byId("timeline-empty").hidden = events.length > 0;
  list.hidden = !events.length;
  const added = newest === null ? events : events.slice(0, Math.max(0, events.findIndex((event) => same(event, newest))));
  const restarted = newest !== null && !events.some((event) => same(event, newest));
  if (newest === null || restarted) list.replaceChildren(...events.map(makeItem));
  else list.prepend(...added.map(makeItem));
  while (list.children.length > events.length) list.lastChild.remove();
  if (newest !== null && added.length) setText(byId("said"), added.slice(0, 3).map((event) => event.text).join(". "));
  newest = events[0] ?? null;
  shown = events;
  strip(now);
}

function same(one, other) {
  return one.at === other.at && one.text === other.text;
}

function makeItem(event) {
  const when = h("time", { datetime: new Date(event.at * 1000).toISOString() }, formatTime(event.at));
  return h("li", {}, when, h("span", { class: `k-${event.kind}`, "aria-hidden": "true" }, SIGNS[event.kind] ?? "·"), h("span", {}, event.text));
}

/** Draw the events of the last SPAN seconds. For screen readers it is an image: the list below has the same. */
export function strip(now) {
  const recent = shown.filter((event) => now - event.at <= SPAN);
  const drawing = makeSvg("svg", { role: "img", "aria-label": `${recent.length} events in the last 15 minutes, listed below` });
  LANES.forEach((kinds, lane) => {
    const y = 9 + lane * 15;
    drawing.append(makeSvg("text", { x: 0, y: y + 4 }, TITLES[lane]));
    drawing.append(makeSvg("line", { x1: "4.25rem", x2: "100%", y1: y, y2: y }));
    const box = makeSvg("svg", { x: "4.25rem", y: 0, width: "100%", height: "100%", overflow: "visible" });
    for (const event of recent.filter((each) => kinds.includes(each.kind))) {
      const part = 1 - (now - event.at) / SPAN;
      const dot = makeSvg("circle", { class: `k-${event.kind}`, cx: `${Math.max(0, part * 78).toFixed(2)}%`, cy: y, r: 4 });
      dot.append(makeSvg("title", {}, `${formatTime(event.at)} ${event.text}`));
      box.append(dot);
    }
    drawing.append(box);
  });
  ["15 min ago", "10", "5", "now"].forEach((text, place) => {
    const box = makeSvg("svg", { x: "4.25rem", y: 0, width: "100%", height: "100%", overflow: "visible" });
    box.append(makeSvg("text", { x: `${place * 26}%`, y: 86, "text-anchor": place ? "middle" : "start" }, text));
    drawing.append(box);
  });
  byId("strip").replaceChildren(drawing);
}
