// Shows each quota's usage. The section is hidden while there are no quotas.

import { byId, formatBytes, formatInteger, h, setTable } from "./formats_and_elements.js";

const HEADS = [["name", "quota"], ["num", "used"], ["num", "limit"], ["num", "share"], ["num", "rejected"], ["num", "evicted"]];

export function show(quotas) {
  byId("quotas-title").closest("section").hidden = !quotas.length;
  const rows = quotas.map((quota) => [
    quota.evict ? `${quota.name} (cache)` : quota.name,
    formatBytes(quota.used),
    formatBytes(quota.memory),
    h("span", { class: quota.trouble ? "wrong" : null }, `${Math.round((100 * quota.used) / quota.memory)}%`),
    formatInteger(quota.rejections),
    quota.evict ? formatInteger(quota.evictions) : "",
  ]);
  setTable(byId("quotas"), HEADS, rows);
}

/** Return the messages about quotas that need attention. */
export function troubles(quotas) {
  return quotas.map((quota) => quota.trouble).filter(Boolean);
}
