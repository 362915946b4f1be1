// Polls the node once a second and renders the result. Read-only.

import { Card } from "./card.js";
import { h, put } from "./dom.js";
import { clock, day, eventItem, moment } from "./events.js";
import { count, headline, percent, remedies, ticks } from "./history.js";
import { MachineRow, indexed, isUp } from "./machines.js";
import { NodeRow, head } from "./rows.js";

const EACH_MS = 1000;
const TIMEOUT_MS = 4000;
const FEW = 12; // decisions shown at first
const RANGES = { "10 min": 600, "1 h": 3600, "1 day": 86400, all: Infinity };
const MIN_S = 60;
const MANY = 8; // with more nodes, the healthy ones can be hidden, and machines begin closed

const $ = (id) => document.getElementById(id);
const card = new Card($("card"));

const shown = { events: [], rows: new Map(), range: 3600, isAll: false, told: null };

// --- asking ---------------------------------------------------------------------------------

async function ask() {
  const since = shown.events.at(-1)?.version ?? 0;
  const answer = await fetch(`cluster.json?since=${since}`, {
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  if (!answer.ok) throw new Error(`HTTP ${answer.status}`);
  const told = await answer.json();
  const before = shown.told;
  if (before && before.program !== told.program) location.reload(); // the node was upgraded
  if (before && (before.founded !== told.founded || before.version > told.version)) {
    shown.events = []; // another cluster, or one that was set up again
    shown.told = null;
    return ask();
  }
  if (told.events.length) shown.events = [...shown.events, ...told.events].slice(-told.max_events);
  shown.told = told;
  return told;
}

async function look() {
  if (!document.hidden) {
    try {
      show(await ask());
      $("lost").hidden = true;
    } catch {
      lose();
    }
    document.body.classList.toggle("old", !$("lost").hidden);
  }
  setTimeout(look, EACH_MS);
}

function lose() {
  const { told } = shown;
  const node = told ? told.node : "The node";
  const old = told ? ` Showing the state as of ${clock(told.time)}.` : "";
  put($("lost"), `${node} is not responding.${old} Retrying.`);
  $("lost").hidden = false;
  document.title = `${node} is not responding`;
}

// --- showing --------------------------------------------------------------------------------

function show(told) {
  const to = told.time;
  const began = shown.events[0]?.time ?? to;
  const from = Math.min(Math.max(began, to - shown.range), to - MIN_S);
  const address = told.nodes.find((n) => n.id === told.node)?.address ?? "";
  const view = { events: shown.events, from, to, address, index: indexed(told) };
  const items = told.machines.length ? told.machines : told.nodes;
  rows(items, told).forEach((row, i) => row.update(items[i], told, view));
  $("only").hidden = told.nodes.length <= MANY;
  drawAxis(from, to);
  const sentence = headline(told.findings, 3 * told.nodes.length);
  put($("headline"), sentence);
  document.title = `${sentence} · ${told.cluster}`;
  put($("where"), `tiercluster · ${told.cluster}`);
  showRemedies(told);
  showTotals(told);
  showEvents(told);
}

/** The rows of these machines or nodes; the table is rebuilt when one comes or goes. */
function rows(items, told) {
  const ids = items.map((item) => item.id ?? `${item.name} ${item.nodes[0]}`);
  const made = (item) =>
    item.id ? new NodeRow(item.id, card) : new MachineRow(item.name, card, told.nodes.length <= MANY);
  if (ids.join("/") !== [...shown.rows.keys()].join("/")) {
    shown.rows = new Map(ids.map((id, i) => [id, shown.rows.get(id) ?? made(items[i])]));
    $("tiers").replaceChildren(head(axis), ...[...shown.rows.values()].map((row) => row.element));
  }
  return [...shown.rows.values()];
}

const axis = h("span", { role: "columnheader", class: "axis", "aria-label": "history" });

function drawAxis(from, to) {
  const most = Math.max(2, Math.floor(axis.clientWidth / 80));
  const marks = ticks(from, to - (to - from) / (2 * most), most).map((time) => {
    const text = clock(time).slice(0, to - from > 600 ? 5 : 8);
    const mark = h("span", {}, text === "00:00" ? day(time) : text);
    mark.style.left = `${(100 * (time - from)) / (to - from)}%`;
    return mark;
  });
  axis.replaceChildren(...marks);
}

function showRemedies(told) {
  const lines = remedies(told.findings);
  $("remedies").hidden = lines.length === 0;
  put($("remedies"), lines.join("\n"));
}

function showTotals(told) {
  const sum = (name) =>
    [...shown.rows.values()].reduce((total, row) => total + row.figures[name], 0);
  const up = told.nodes.filter(isUp).length;
  const totals = {
    nodes: `${up} of ${told.nodes.length} up`,
    quorum: told.quorum
      ? `yes, leader ${told.leader ?? "unknown"}`
      : "no: failover is not possible",
    "map version": String(told.version),
    "lookups/s": count(sum("perSecond")),
    "hits, last min": percent(sum("hits"), sum("lookups")),
  };
  if (told.repair) totals.repair = told.repair.text;
  $("totals").replaceChildren(
    ...Object.entries(totals).map(([name, text]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, text)),
    ),
  );
}

let listed = null;

function showEvents(told) {
  const all = shown.events;
  if (listed === all) return;
  listed = all;
  $("events").replaceChildren(
    ...all
      .slice(shown.isAll ? 0 : -FEW)
      .reverse()
      .map(eventItem),
  );
  $("more").hidden = shown.isAll || all.length <= FEW;
  put($("more"), `Show all ${all.length}`);
  const forgotten = all.length >= told.max_events ? " Older ones have been discarded." : "";
  put(
    $("memory"),
    all.length ? `The history goes back to ${moment(all[0].time)}.${forgotten}` : "",
  );
}

$("more").addEventListener("click", () => {
  shown.isAll = true;
  listed = null;
  showEvents(shown.told);
});

for (const [name, seconds] of Object.entries(RANGES)) {
  const input = h("input", {
    type: "radio",
    name: "range",
    checked: seconds === shown.range ? "" : null,
  });
  input.addEventListener("change", () => {
    shown.range = seconds;
    if (shown.told) show(shown.told);
  });
  $("range").append(h("label", {}, input, h("span", {}, name)));
}

look();
