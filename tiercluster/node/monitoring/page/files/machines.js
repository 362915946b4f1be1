// A row for each machine, with its sums. Its members get rows only if they are shown.

import { h, put } from "./dom.js";
import {
  aside,
  count,
  isTold,
  isUp,
  nodeOf,
  percent,
  plain,
  recent,
  sampled,
  size,
  subjects,
} from "./history.js";
import { NodeRow, WINDOW_S, cells } from "./rows.js";

const MAX_UNASKED = 2; // members that are shown without a click, because they are not well

/** What the rows of all machines look up: by id, each node and the findings about it. */
export function indexed(told) {
  const findings = new Map(told.nodes.map((node) => [node.id, []]));
  for (const one of told.findings.filter(isTold)) {
    for (const subject of subjects(one)) findings.get(nodeOf(subject))?.push(one);
  }
  return { nodes: new Map(told.nodes.map((node) => [node.id, node])), findings };
}

export class MachineRow {
  constructor(name, card, isOpen) {
    this.card = card;
    this.isOpen = isOpen;
    this.rows = new Map();
    this.samples = new Map();
    this.button = h("button", { type: "button", "aria-label": `Members of ${name}` }, name);
    this.button.addEventListener("click", () => {
      this.isOpen = !this.isOpen;
      this.showMembers();
    });
    this.text = h("span", { role: "cell", class: "about" });
    this.cells = cells();
    this.row = h(
      "div",
      { role: "row", class: "row node machine" },
      h("span", { role: "rowheader", class: "name", title: name }, this.button),
      this.text,
      ...Object.values(this.cells),
    );
    this.list = h("div", { class: "members" });
    this.element = h("div", { role: "rowgroup" }, this.row, this.list);
  }

  update(machine, told, view) {
    const nodes = machine.nodes.map((id) => view.index.nodes.get(id));
    const found = [...new Set(machine.nodes.flatMap((id) => view.index.findings.get(id)))];
    const ills = found.filter((one) => one.level !== "note");
    this.latest = { nodes, found, told, view };
    put(this.text, about(machine, nodes, ills, told));
    this.row.classList.toggle("ill", ills.length > 0);
    this.element.classList.toggle("well", found.length === 0);
    this.measure(nodes, told.time);
    this.showMembers();
  }

  /** Each member has samples of its own: one that restarts or answers late is no jump in the sum. */
  measure(nodes, time) {
    const heard = nodes.filter((node) => node.answers && node.tiers[0].hits != null);
    const samples = heard.map(({ id, tiers }) => {
      const hits = sum(tiers, "hits");
      const misses = tiers[0].hits + tiers[0].misses - hits; // every lookup begins in hot
      return [id, sampled(this.samples.get(id) ?? [], { time, hits, misses }, WINDOW_S)];
    });
    this.samples = new Map(samples);
    const rates = [...this.samples.values()].map(recent).filter(Boolean);
    const names = ["hits", "lookups", "perSecond"];
    this.figures = Object.fromEntries(names.map((name) => [name, sum(rates, name)]));
    const tiers = heard.flatMap((node) => node.tiers);
    put(this.cells.entries, count(heard.length ? sum(tiers, "entries") : null));
    put(this.cells.size, size(heard.length ? sum(tiers, "bytes") : null));
    put(this.cells.hits, percent(this.figures.hits, this.figures.lookups));
    put(this.cells.rate, count(rates.length ? this.figures.perSecond : null));
  }

  showMembers() {
    const { nodes, found, told, view } = this.latest;
    // What holds for all members is said in the machine's own row.
    const partial = found.filter((one) => subjects(one).length < nodes.length);
    const unwell = new Set(partial.flatMap(subjects).map(nodeOf));
    const shown = this.isOpen ? nodes : nodes.filter((n) => unwell.has(n.id)).slice(0, MAX_UNASKED);
    const ids = shown.map((node) => node.id);
    if (ids.join("/") !== [...this.rows.keys()].join("/")) {
      this.rows = new Map(ids.map((id) => [id, this.rows.get(id) ?? new NodeRow(id, this.card)]));
      this.list.replaceChildren(...[...this.rows.values()].map((row) => row.element));
    }
    shown.forEach((node) => this.rows.get(node.id).update(node, told, view));
    this.button.setAttribute("aria-expanded", String(this.isOpen));
  }
}

const sum = (items, name) => items.reduce((total, item) => total + (item[name] ?? 0), 0);

function about(machine, nodes, ills, told) {
  const up = nodes.filter(isUp).length;
  return [
    machine.zone && `zone ${machine.zone}`,
    machine.host !== machine.name && machine.host && `host ${machine.host}`,
    `${up} of ${nodes.length} up`,
    machine.nodes.includes(told.leader) && "leader",
    aside(nodes.flatMap((node) => node.tiers)),
    ...ills.map((one) => plain(one.text)),
  ]
    .filter(Boolean)
    .join(" · ");
}
