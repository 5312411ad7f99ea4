// Plots the latency and the error rate of the last two minutes. The legends have the current values as text.

import { byId, formatMs, formatRate, h, makeSvg, setText } from "./formats_and_elements.js";

const SPAN_SECONDS = 120;
const GAP_SECONDS = 10;
const LATENCIES = [["write_p99_ms", "write p99", "c1"], ["read_p99_ms", "read p99", "c0 dashed"], ["median_ms", "median", "c-none dotted"]];
const ERRORS = [["error_rate", "errors/s", "c6"]];
let points = [];

/** Add a sample. ``rates`` is null if no server has reported any. */
export function add(rates, now) {
  const error_rate = rates && Object.values(rates.errors).reduce((sum, rate) => sum + rate, 0);
  points = [...points.filter((point) => point.at < now && now - point.at <= SPAN_SECONDS), { ...rates, error_rate, at: now }];
  const largest = (series) => Math.max(...points.flatMap((point) => series.map(([name]) => point[name] ?? 0)));
  // The latency scale is logarithmic from 0.1 ms. An even number of decades gives the middle line a round value.
  const decades = 2 * Math.ceil(Math.log10(Math.max(10, largest(LATENCIES)) * 10) / 2);
  draw("latency", LATENCIES, formatMs, [10 ** (decades - 1), 10 ** (decades / 2 - 1), 0.1], (ms) => Math.log10(Math.max(1, ms * 10)) / decades);
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, largest(ERRORS))));
  const top = unit * Math.max(1, Math.ceil(largest(ERRORS) / unit));
  draw("errors", ERRORS, formatRate, [top, top / 2, 0], (rate) => rate / top);
  const names = [...new Set(points.flatMap((point) => Object.keys(point.errors ?? {})))];
  setText(byId("error-names"), names.length ? `Errors in this period: ${names.join(", ")}.` : "");
}

function draw(id, series, format, ticks, heightOf) {
  const last = points.at(-1);
  const legend = series.map(([name, title, style]) => h("span", { class: style }, `${title} `, h("b", {}, format(last[name]))));
  const plot = makeSvg("svg", { viewBox: `0 0 ${SPAN_SECONDS} 100`, preserveAspectRatio: "none", role: "img", "aria-label": `${id} in the last two minutes` });
  plot.append(...[0, 50, 100].map((y) => makeSvg("line", { x1: 0, x2: SPAN_SECONDS, y1: y, y2: y })));
  plot.append(...series.map(([name, , style]) => makeSvg("path", { class: style, d: pathOf(name, last.at, heightOf) })));
  const axis = (name, labels) => h("div", { class: name, "aria-hidden": "true" }, ...labels.map((text) => h("span", {}, text)));
  byId(id).replaceChildren(h("figcaption", {}, ...legend), axis("y", ticks.map(format)), plot, axis("x", ["2 min ago", "1 min", "now"]));
}

/** Return a line with gaps where there are no values. An isolated value is a dot. */
function pathOf(name, now, heightOf) {
  const has = (point) => typeof point?.[name] === "number";
  const segments = points.map((point, index) => {
    if (!has(point)) return "";
    const position = `${(SPAN_SECONDS - now + point.at).toFixed(1)} ${(100 - 100 * heightOf(point[name])).toFixed(1)}`;
    return has(points[index - 1]) && point.at - points[index - 1].at < GAP_SECONDS ? `L${position}` : `M${position}h0`;
  });
  return segments.join("");
}
