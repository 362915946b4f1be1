// The section "Cached functions", shown if there are any. Its document has no arguments.

import { commandList } from "./commands.js";
import { h, put } from "./dom.js";
import { moment } from "./events.js";
import { count, isSlower, plain, size, timeSaved } from "./history.js";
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
  shown = told;
  $("functions").hidden = !all.length && !told.counting && !told.outdated;
  $("function-table").hidden = !all.length;
  put($("functions-title"), all.length ? title(told) : "Cached functions");
  $("functions-partial").hidden = !told.partial || told.outdated;
  put(
    $("functions-partial"),
    told.unavailable?.length
      ? `Partial figures. Some results cannot be counted without ${told.unavailable.join(", ")}.`
      : "There are more functions than this page can count. The List command shows them all.",
  );

  const counted = told.time == null ? "" : `These figures are from ${moment(told.time)}. `;
  put($("functions-age"), told.outdated ? `${counted}The cluster cannot be read now.` : "");
  const counting = told.counting ? "The results are being counted…" : "";
  put($("functions-time"), told.outdated ? "" : counted + counting);

  // These notes matter however little the function stores.
  const uncached = all.slice(FEW).filter((one) => one.uncached);
  const kept = all.slice(FEW).filter((one) => one.kept_across?.length && !one.uncached);
  const listed = isAll ? all : [all, uncached, kept].flatMap((some) => some.slice(0, FEW));
  $("function-rows").replaceChildren(...listed.flatMap(rows));
  $("more-functions").hidden = listed.length === all.length;
  $("more-functions").textContent = `Show all ${count(all.length)}`;
}

function title({ functions, partial }) {
  const saved = functions.reduce((total, one) => total + one.saved_s, 0);
  if (isSlower(saved)) return `Caching has cost ${timeSaved(-saved)} more than it has saved`;
  return `Cached functions have saved ${partial && saved >= 1 ? "at least " : ""}${timeSaved(saved)}`;
}

/** The row of a function's figures, and a row for each note about it. */
function rows(one) {
  const notes = [];
  if (one.uncached) {
    notes.push(["uncached", `Runs uncached: ${plain(one.uncached)}`]);
  } else if (one.used_network_without_ttl) {
    notes.push(["muted", "Used the network, and never expires"]);
  }
  if (isSlower(one.saved_s)) notes.push(["muted", "Caching has made this function slower"]);
  if (one.kept_across?.length) {
    notes.push(["muted", `Results are kept across the change ${one.kept_across.join(", ")}`]);
  }

  const below = (text, kind = "") => h("div", { class: `${kind} muted` }, text);
  const namespace = one.namespace ? below(one.namespace_label, "narrow") : null;
  const compressed =
    one.compressed_bytes == null ? null : below(`${size(one.compressed_bytes)} compressed`, "aside");
  const figures = h(
    "tr",
    { class: notes.length ? "continued" : null },
    h("th", { scope: "row" }, one.label, namespace),
    h("td", { class: "wide words" }, one.namespace_label),
    h("td", { class: "wide" }, count(one.results)),
    h("td", {}, size(one.size_bytes), compressed),
    h("td", { class: "wide" }, size(one.earlier_bytes || null)),
    h("td", {}, count(one.hits)),
    h("td", {}, timeSaved(one.saved_s)),
  );
  const noteRow = ([kind, text], i) =>
    h(
      "tr",
      { class: i < notes.length - 1 ? "continued" : null },
      h("td", { class: `note ${kind}`, colspan: "7" }, text),
    );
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
  h(
    "p",
    { class: "muted" },
    "Prune deletes the results of earlier code, unless that code was used in the last 30 days. " +
      "Add --older-than 0 to delete those too.",
  ),
);

poll($("functions"), refresh, { eachMs: EACH_MS });
