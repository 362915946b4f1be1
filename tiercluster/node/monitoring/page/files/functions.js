// The section "Cached functions", shown if there are any. Its document has no arguments.

import { commandList } from "./commands.js";
import { h, put } from "./dom.js";
import { moment } from "./events.js";
import { count, duration, plain, size } from "./history.js";
import { fetchJson, poll } from "./poll.js";

const EACH_MS = 2000;
const FEW = 5; // rows at first, so that the tiers stay in view

const $ = (id) => document.getElementById(id);

let shown = null;
let isAll = false;

async function refresh() {
  const told = await fetchJson("functions.json");
  if (JSON.stringify(told) !== JSON.stringify(shown)) show(told);
  return !told.outdated;
}

function show(told) {
  const all = told.functions;
  const saved = all.reduce((total, one) => total + one.saved_s, 0);
  shown = told;
  $("functions").hidden = !all.length;
  $("functions-title").textContent =
    saved <= -1
      ? `Caching has cost ${duration(-saved)} more than it has saved`
      : `Cached functions have saved ${told.partial && saved >= 1 ? "at least " : ""}${duration(saved)}`;
  $("functions-partial").hidden = !told.partial || told.outdated;
  const age = `These figures are from ${moment(told.time)}. The cluster cannot be read now.`;
  put($("functions-age"), told.outdated ? age : "");

  // A function that runs uncached stores nothing, and so would be last.
  const uncached = all.slice(FEW).filter((one) => one.uncached);
  const listed = isAll ? all : [...all.slice(0, FEW), ...uncached.slice(0, FEW)];
  $("function-rows").replaceChildren(...listed.flatMap(rows));
  $("more-functions").hidden = listed.length === all.length;
  $("more-functions").textContent = `Show all ${all.length}`;
}

function rows(one) {
  const namespace = one.namespace || "(default)";
  const narrowNamespace = one.namespace ? h("div", { class: "narrow muted" }, namespace) : null;
  const notes = [];
  if (one.uncached) notes.push(["uncached", `Runs uncached: ${plain(one.uncached)}`]);
  if (one.kept_across?.length) {
    notes.push(["kept muted", `Results are kept across the change ${one.kept_across.join(", ")}`]);
  }

  const figures = h(
    "tr",
    { class: notes.length ? "continued" : null },
    h("th", { scope: "row" }, one.label, narrowNamespace),
    h("td", { class: "wide words" }, namespace),
    h("td", { class: "wide" }, count(one.results)),
    h("td", {}, size(one.size_bytes)),
    h("td", { class: "wide" }, size(one.earlier_bytes || null)),
    h("td", {}, count(one.hits)),
    h("td", {}, one.saved_s <= -1 ? `-${duration(-one.saved_s)}` : duration(one.saved_s)),
  );
  const noteRow = ([kind, text]) => h("tr", {}, h("td", { class: kind, colspan: "7" }, text));
  return [figures, ...notes.map(noteRow)];
}

$("more-functions").addEventListener("click", () => {
  isAll = true;
  show(shown);
});

$("function-commands").append(
  commandList([
    ["List", "tiercluster functions"],
    ["Prune", "tiercluster functions --prune"],
  ]),
);

poll($("functions"), refresh, { eachMs: EACH_MS });
