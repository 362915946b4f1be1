// The section "Cached functions", shown if there are any. Its document has no arguments.

import { command, h } from "./dom.js";
import { count, duration, size } from "./history.js";

const EACH_MS = 5000;
const TIMEOUT_MS = 4000;
const FEW = 5; // rows at first, so that the tiers stay in view

const $ = (id) => document.getElementById(id);

let shown = null;
let isAll = false;

async function look() {
  if (!document.hidden) {
    try {
      const answer = await fetch("functions.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
      show(await answer.json());
    } catch {
      // The header says that the node does not answer.
    }
  }
  setTimeout(look, EACH_MS);
}

function show(told) {
  const all = told.functions;
  const saved = all.reduce((total, one) => total + one.saved_s, 0);
  shown = told;
  $("functions").hidden = !all.length;
  $("functions-title").textContent =
    saved <= -1
      ? `Caching has cost ${duration(-saved)} more than it has saved`
      : `Cached functions have saved ${told.partial ? "at least " : ""}${duration(saved)}`;
  $("functions-partial").hidden = !told.partial;
  $("function-rows").replaceChildren(...(isAll ? all : all.slice(0, FEW)).map(row));
  $("more-functions").hidden = isAll || all.length <= FEW;
  $("more-functions").textContent = `Show all ${all.length}`;
}

function row(one) {
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, one.label),
    h("td", { class: "wide" }, one.namespace || "(default)"),
    h("td", { class: "wide" }, count(one.results)),
    h("td", {}, size(one.size_bytes)),
    h("td", { class: "wide" }, size(one.earlier_bytes || null)),
    h("td", {}, count(one.hits)),
    h("td", {}, one.saved_s <= -1 ? `-${duration(-one.saved_s)}` : duration(one.saved_s)),
  );
}

$("more-functions").addEventListener("click", () => {
  isAll = true;
  show(shown);
});

$("function-commands").append(command("Prune", "tiercluster functions --prune"));

look();
