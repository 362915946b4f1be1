// Polls the node once a second and renders the result. Read-only.

import { Card } from "./card.js";
import { useCluster, withCode } from "./commands.js";
import { h, put, putAll } from "./dom.js";
import { clock, day, eventItem, moment } from "./events.js";
import {
  blindSpots,
  contacts,
  count,
  hasOtherNodes,
  headline,
  isTold,
  isUp,
  percent,
  remedies,
  ticks,
} from "./history.js";
import { MachineRow, indexed } from "./machines.js";
import { fetchJson, poll } from "./poll.js";
import { NodeRow, head } from "./rows.js";

const EACH_MS = 1000;
const HIDDEN_EACH_MS = 5000; // for the title
const MAX_REMEDIES = 6;
const FEW = 12; // decisions shown at first
const RANGES = { "10 min": 600, "1 h": 3600, "1 day": 86400, all: Infinity };
const MIN_S = 60;
const MAX_SEEN_WELL = 100;
const MANY = 8; // with more nodes, the healthy ones can be hidden, and machines begin closed

const $ = (id) => document.getElementById(id);
const card = new Card($("card"));

const shown = {
  events: [],
  rows: new Map(),
  range: 3600,
  isAll: false,
  told: null,
  isLost: false,
  silentSince: new Map(), // by id, for nodes that are UP in the map but do not answer
  seenWell: [], // the last times, before trouble, at which this page saw all nodes answer
};

// --- asking ---------------------------------------------------------------------------------

async function ask() {
  const since = shown.events.at(-1)?.version ?? 0;
  const told = await fetchJson(`cluster.json?since=${since}`);
  const before = shown.told;
  if (before && before.program !== told.program) location.reload(); // the node was upgraded
  if (before && (before.founded !== told.founded || before.version > told.version)) {
    shown.events = []; // another cluster, or one that was set up again
    shown.told = null;
    return ask();
  }
  if (told.events.length) shown.events = [...shown.events, ...told.events].slice(-told.max_events);
  noteSilence(told, before);
  if (before && isWell(before) && (shown.isLost || !isWell(told) || told.events.length)) {
    shown.seenWell = [...shown.seenWell, before.time].slice(-MAX_SEEN_WELL);
  }
  shown.told = told;
  return told;
}

const isWell = (told) => told.quorum && told.nodes.every((node) => node.state !== "UP" || isUp(node));

/** Remembers when each silent node was last known to be up. */
function noteSilence(told, before) {
  const silent = told.nodes.filter((node) => node.state === "UP" && node.answers === false);
  // Without a quorum, nothing has been recorded since the last event.
  const lastRecord = told.quorum ? told : (shown.events.at(-1) ?? told);
  const lastLook = (before ?? lastRecord).time;
  shown.silentSince = new Map(silent.map(({ id }) => [id, shown.silentSince.get(id) ?? lastLook]));
}

async function refresh() {
  const told = await ask();
  shown.isLost = false;
  $("lost").hidden = true;
  show(told);
}

function lose() {
  const { told } = shown;
  const old = told ? ` Showing the state as of ${moment(told.time)}.` : "";
  const parts = [`${told?.node ?? "The node"} is not responding.${old} Retrying. `];
  shown.isLost = true;
  if (told) {
    useCluster(contacts(told, true), told.has_keys);
    showRemedies(told); // Their commands need the new addresses too.
    const advice =
      hasOtherNodes(told)
        ? "run `tiercluster doctor` to ask the other nodes, or open the dashboard of one of them"
        : `check that ${told.node} is running, and read its log`;
    parts.push(h("span", {}, "What to do: ", ...withCode(advice), "."));
  }
  putAll($("lost"), parts);
  $("lost").hidden = false;
  showHeadline();
}

// --- showing --------------------------------------------------------------------------------

function show(told) {
  const to = told.time;
  const began = shown.events[0]?.time ?? to;
  const from = Math.min(Math.max(began, to - shown.range), to - MIN_S);
  useCluster(contacts(told, false), told.has_keys);

  const { events, silentSince } = shown;
  const blind = Map.groupBy(blindSpots(events, shown.seenWell), (spot) => spot.node);
  const view = { events, from, to, silentSince, blind, index: indexed(told) };
  const items = told.machines.length ? told.machines : told.nodes;
  fitNames(told);
  rows(items, told).forEach((row, i) => row.update(items[i], told, view));
  $("only").hidden = told.nodes.length <= MANY;
  drawAxis(from, to);
  showHeadline();
  put($("where"), `tiercluster · ${told.cluster}`);
  showRemedies(told);
  showTotals(told);
  showEvents(told);
}

function showHeadline() {
  const { told, isLost } = shown;
  if (isLost) {
    put($("headline"), "The state of the cluster is unknown");
    document.title = `${told?.node ?? "The node"} is not responding`;
  } else if (told) {
    const sentence = headline(told.findings, 3 * told.nodes.length);
    put($("headline"), sentence);
    // The browser may suspend a hidden tab at any time, so its title never says that all is well.
    const isSaid = !document.hidden || told.findings.some(isTold);
    document.title = `${isSaid ? sentence : "tiercluster"} · ${told.cluster}`;
  }
}

/** Makes the columns of names as wide as the longest name, within the limits of the styles. */
function fitNames(told) {
  const names = [...told.nodes.map((node) => node.id), ...told.machines.map((one) => one.name)];
  const longest = Math.max(0, ...names.map((name) => name.length));
  document.body.style.setProperty("--longest-name", `${longest}ch`);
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
  const cutOff = marks.filter((mark) => mark.offsetLeft + mark.offsetWidth > axis.clientWidth);
  cutOff.forEach((mark) => mark.remove());
}

function showRemedies(told) {
  const all = remedies(told.findings);
  const lines = all
    .slice(0, MAX_REMEDIES)
    .map(({ problem, advice }) => [`${problem}. What to do: `, ...withCode(advice), "."]);
  if (all.length > MAX_REMEDIES) lines.push(withCode("Run `tiercluster doctor` to see the rest."));
  $("remedies").hidden = all.length === 0;
  $("remedies").classList.toggle("planned", told.findings.every((one) => one.level === "note"));
  putAll($("remedies"), lines.map((parts) => h("p", {}, ...parts)));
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

document.addEventListener("visibilitychange", showHeadline);
poll(document.body, refresh, { eachMs: EACH_MS, hiddenEachMs: HIDDEN_EACH_MS, onFailure: lose });
