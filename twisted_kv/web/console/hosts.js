// Draws the table of hosts, if the cluster has more than one.

import { byId, h } from "./formats_and_elements.js";

export function show(hosts) {
  byId("hosts-title").closest("section").hidden = hosts.length < 2;
  const head = h("tr", {}, ...["host", "up", "servers"].map((text) => h("th", { scope: "col" }, text)));
  const rows = hosts.map((host) =>
    h("tr", {}, h("td", {}, host.address), h("td", { class: host.trouble ? "wrong" : null }, host.up), h("td", { class: "where" }, host.servers)),
  );
  byId("hosts").replaceChildren(h("table", { "aria-labelledby": "hosts-title" }, h("thead", {}, head), h("tbody", {}, ...rows)));
}
