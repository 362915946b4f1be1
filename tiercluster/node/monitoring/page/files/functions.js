// The section "Cached functions", shown if there are any. Its document has no arguments.

import { command, h } from "./dom.js";
import { count, duration, size } from "./history.js";

const EACH_MS = 5000;
const TIMEOUT_MS = 4000;

const $ = (id) => document.getElementById(id);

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
  $("functions").hidden = !told.functions.length;
  $("functions-partial").hidden = !told.partial;
  $("function-rows").replaceChildren(...told.functions.map(row));
}

function row(one) {
  return h(
    "tr",
    {},
    h("th", { scope: "row" }, one.name),
    h("td", { class: "wide" }, one.namespace || "(default)"),
    h("td", { class: "wide" }, count(one.results)),
    h("td", {}, size(one.size_bytes)),
    h("td", { class: "wide" }, size(one.earlier_bytes || null)),
    h("td", {}, count(one.hits)),
    h("td", {}, duration(one.saved_s)),
  );
}

$("function-commands").append(command("Prune", "tiercluster functions --prune"));

look();
