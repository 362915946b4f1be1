// The section "Namespaces": who fills the cache. Its document has no keys.

import { commandList } from "./commands.js";
import { h, put } from "./dom.js";
import { count, duration, percent, size } from "./history.js";
import { fetchJson, poll } from "./poll.js";

const EACH_MS = 5000;

const $ = (id) => document.getElementById(id);

function show(told) {
  const { other } = told;
  const all = [...told.namespaces, ...(other.bytes || other.hits || other.misses || other.denied ? [other] : [])];
  const total = all.reduce((sum, one) => sum + one.bytes, 0);
  const hasQuotas = all.some((one) => one.quota);
  $("namespaces").replaceChildren(...all.map((one) => row(one, total, hasQuotas)));
  for (const heading of $("usage").querySelectorAll(".quota")) heading.hidden = !hasQuotas;
  put($("usage-partial"), told.partial.length ? `Partial figures. ${told.partial.join("; ")}.` : "");
  const notes = [
    all.length || told.partial.length || told.age_s ? "" : "The cache is empty.",
    ...all.filter((one) => one.denied).map((one) => `Requests denied in ${one.label}: ${count(one.denied)}.`),
    told.names_hidden ? "The names of namespaces and functions are hidden, because some applications are restricted to certain namespaces. To show the names, set http_shows_names = true in the node's configuration." : "",
    told.sampled ? "Entries and sizes are estimated from a sample." : "",
    told.age_s ? `Entries and sizes may lack the changes of the last ${duration(Math.ceil(told.age_s))}.` : "",
    all.length ? "Entries include the records of cached functions, tags and locks, which scan does not list." : "",
  ];
  put($("usage-note"), notes.filter(Boolean).join(" "));
}

function quotaCells(quota) {
  const use = quota && `${percent(quota.charged_bytes, quota.limit_bytes)} of ${size(quota.limit_bytes)}`;
  return [
    h("td", {}, use ?? size(null)),
    h("td", { class: "wide" }, count(quota?.evicted ?? null)),
    h("td", { class: "wide" }, count(quota?.refused ?? null)),
  ];
}

function row(one, total, hasQuotas) {
  const share = h("i");
  share.style.width = `${total && (100 * one.bytes) / total}%`;
  const hottest = one.hottest_reads_per_s;
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, one.label),
    h("td", { class: "share" }, share),
    h("td", {}, size(one.bytes)),
    ...(hasQuotas ? quotaCells(one.quota) : []),
    h("td", { class: "count" }, count(one.entries)),
    h("td", { class: "wide detail" }, size(one.largest_bytes || null)),
    h("td", { class: "wide" }, count(one.hits + one.misses)),
    h("td", {}, percent(one.hits, one.hits + one.misses)),
    h("td", { class: "wide detail" }, hottest && hottest < 1 ? "< 1" : count(hottest || null)),
  );
}

$("usage-keys").append(
  commandList([
    ["Hottest", "tiercluster keys --hot"],
    ["Largest", "tiercluster keys --big"],
  ]),
);

poll($("usage"), async () => show(await fetchJson("usage.json")), { eachMs: EACH_MS });
