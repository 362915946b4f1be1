// The rows of the table: one for each node, and below it one for each of its tiers.

import { commandList } from "./commands.js";
import { h, put } from "./dom.js";
import { eventItem } from "./events.js";
import {
  aside,
  count,
  duration,
  percent,
  plain,
  recent,
  sampled,
  size,
  spans,
  subjects,
  troubles,
  unknownBetween,
  unknownSince,
} from "./history.js";

export const WINDOW_S = 60; // of the hit ratio and the lookups per second
const SKEW_S = 0.001; // keeps the present state visible if another machine's clock is ahead
const FEW = 10; // events that a tier's panel shows at first
const CELLS = ["entries", "size", "hits", "rate", "waiting"];

export const cells = () =>
  Object.fromEntries(CELLS.map((name) => [name, h("span", { role: "cell", class: name })]));

/** How much of the time a tier keeps work waiting, and whether that is because it is slow. */
function waiting(name, tier) {
  if (name !== "cold") return "in memory";
  if (tier.waiting_share == null) return "–";
  const share = percent(tier.waiting_share, 1);
  return tier.is_slow ? `slow, ${share}` : share;
}

export function head(axis) {
  const titles = ["entries", "size", "hits, last min", "lookups/s", "waiting for disk"];
  return h(
    "div",
    { role: "row", class: "row head" },
    h("span", { role: "columnheader", class: "name" }, "tier"),
    h("span", { role: "columnheader", class: "state" }, "state"),
    axis,
    ...titles.map((title, i) => h("span", { role: "columnheader", class: CELLS[i] }, title)),
  );
}

export class NodeRow {
  constructor(id, card) {
    this.id = id;
    this.tiers = ["hot", "warm", "cold"].map((tier) => new TierRow(id, tier, card));
    this.text = h("span", { role: "cell", class: "about" });
    this.cells = cells();
    const name = h("span", { role: "rowheader", class: "name" }, id);
    this.row = h(
      "div",
      { role: "row", class: "row node" },
      name,
      this.text,
      ...Object.values(this.cells),
    );
    this.element = h("div", { role: "rowgroup" }, this.row, ...this.tiers.map((t) => t.element));
  }

  update(node, told, view) {
    const found = troubles(told.findings, node.id);
    const ills = found.filter((one) => subjects(one).includes(node.id) && one.level !== "note");
    put(this.text, about(node, ills, told, view));
    this.row.classList.toggle("ill", ills.length > 0);
    this.element.classList.toggle("well", found.length === 0);
    node.tiers.forEach((tier, i) => this.tiers[i].update(node, tier, told, view));
    const used = (name) =>
      node.answers ? node.tiers.reduce((sum, t) => sum + (t[name] ?? 0), 0) : null;
    const lookups = this.tiers[0].recent; // every lookup begins in hot
    const hits = this.tiers.reduce((sum, tier) => sum + (tier.recent?.hits ?? 0), 0);
    put(this.cells.entries, count(used("entries")));
    put(this.cells.size, size(used("bytes")));
    put(this.cells.hits, percent(hits, lookups?.lookups));
    put(this.cells.rate, count(lookups?.perSecond));
    this.figures = { hits, lookups: lookups?.lookups ?? 0, perSecond: lookups?.perSecond ?? 0 };
  }
}

function about(node, ills, told, { events }) {
  if (node.state !== "UP") {
    const change = events.findLast((event) => event.ref === node.id && event.to === node.state);
    const since = change ? ` for ${duration(told.time - change.time)}` : "";
    return `${node.state.toLowerCase()}${since}: ${node.reason}`;
  }
  const prefix = `${node.id} `;
  const texts = ills.map(({ text }) => (text.startsWith(prefix) ? text.slice(prefix.length) : text));
  if (texts.length) return plain(texts.join(" · "));
  if (aside(node.tiers)) return `${aside(node.tiers)} · ${node.address}`;
  const roles = [node.id === told.leader && "leader", node.id === told.node && "this node"];
  return [...roles, node.address].filter(Boolean).join(" · ");
}

class TierRow {
  constructor(node, tier, card) {
    this.ref = `${node}/${tier}`;
    this.tier = tier;
    this.samples = [];
    this.button = h(
      "button",
      { type: "button", "aria-expanded": "false", "aria-label": `${this.ref}: details` },
      tier,
    );
    this.button.addEventListener("click", () => this.toggle());
    this.state = h("span", { role: "cell", class: "state" });
    this.track = h("span", { role: "cell", class: "track" });
    card.watch(this.track, (share) => this.spanAt(share));
    this.cells = cells();
    const name = h("span", { role: "rowheader", class: "name" }, this.button);
    this.row = h(
      "div",
      { role: "row", class: "row tier" },
      name,
      this.state,
      this.track,
      ...Object.values(this.cells),
    );
    this.why = h("p", { class: "why", hidden: "" });
    this.panel = h("div", { class: "panel", hidden: "" });
    this.element = h("div", {}, this.row, this.why, this.panel);
  }

  spanAt(share) {
    const { from, to } = this.latest.view;
    const time = from + share * (to - from);
    return this.spans.findLast((span) => span.from <= time);
  }

  toggle() {
    this.panel.hidden = !this.panel.hidden;
    this.button.setAttribute("aria-expanded", String(!this.panel.hidden));
    this.facts = null;
    this.fill();
  }

  update(node, tier, told, view) {
    const current = { node: node.state, tier: tier.state };
    this.spans = spans(view.events, node.id, this.tier, current, told.time);
    for (const { from, to } of view.blind.get(node.id) ?? []) {
      this.spans = unknownBetween(this.spans, from, Math.min(to, told.time - SKEW_S));
    }
    const silentSince = view.silentSince.get(node.id);
    if (silentSince != null) this.spans = unknownSince(this.spans, silentSince);
    this.now = this.spans.at(-1).state ?? tier.state;
    this.latest = { node, tier, told, view };
    const word = this.now.toLowerCase();
    const fails = told.findings.some((f) => f.kind === "tier_failing" && subjects(f).includes(this.ref));
    put(this.state, fails ? `${word}, failing` : word);
    this.state.className = `state ${word}${fails ? " suspect" : ""}`;
    this.draw(view);
    this.measure(tier, told.time);
    this.explain(node, tier, told);
    this.fill();
  }

  draw({ from, to }) {
    const share = (time) => (100 * (Math.max(time, from) - from)) / (to - from);
    const drawn = this.spans
      .filter((span) => span.state && span.to >= from)
      .map((span) => {
        const made = h("i", { class: `span ${span.state.toLowerCase()}` });
        made.style.left = `${share(span.from)}%`;
        made.style.width = `${share(span.to) - share(span.from)}%`;
        return made;
      });
    this.track.replaceChildren(...drawn);
    this.track.setAttribute(
      "aria-label",
      `${this.now.toLowerCase()} for ${duration(to - this.spans.at(-1).from)}`,
    );
  }

  measure(tier, time) {
    this.samples =
      tier.hits == null
        ? []
        : sampled(this.samples, { time, hits: tier.hits, misses: tier.misses }, WINDOW_S);
    this.recent = recent(this.samples);
    put(this.cells.entries, count(tier.entries));
    put(
      this.cells.size,
      tier.bytes == null ? "–" : `${size(tier.bytes)} of ${size(tier.capacity_bytes)}`,
    );
    put(this.cells.hits, percent(this.recent?.hits, this.recent?.lookups));
    put(this.cells.rate, count(this.recent?.perSecond));
    put(this.cells.waiting, waiting(this.tier, tier));
  }

  /** One line below a tier that is not just up: why, and for how long. */
  explain(node, tier, told) {
    const began = this.troubleBegan(tier);
    const since = began == null ? null : `for ${duration(told.time - began)}`;
    // The node's own row says that it is down, or silent.
    const is_told = this.now === "UNKNOWN" || (node.state !== "UP" && this.now === "DOWN");
    this.why.hidden = is_told || (this.now === "UP" && !tier.suspect && !tier.note);
    const detail = this.spans.at(-1).causes.findLast((e) => e.evidence.detail)?.evidence.detail;
    const news = aside([tier]) ? [this.asked()] : [tier.reason, detail];
    put(this.why, [since, ...news, tier.note].filter(Boolean).join(" · "));
  }

  /** When the tier left service or began to fail; undefined if no event records that. */
  troubleBegan(tier) {
    const { from, causes } = this.spans.at(-1);
    if (this.now !== "UP") return from;
    return tier.suspect ? causes.findLast((event) => event.ref === this.ref)?.time : undefined;
  }

  /** The reason and author of the drain, if its event is still known. */
  asked() {
    const { events } = this.latest.view;
    const asked = events.findLast((event) => event.ref === this.ref && event.to === "DRAINING");
    return asked && `${asked.reason}, by ${asked.by}`;
  }

  /** The panel with commands and figures, while it is open. */
  fill() {
    if (this.panel.hidden) return;
    const { node, tier, view } = this.latest;
    if (!this.facts) {
      this.facts = h("dl", {});
      this.history = h("ol", { class: "events" });
      this.shown = null;
      this.showsAll = false;
      this.more = h("button", { type: "button", class: "more" });
      this.more.addEventListener("click", () => {
        this.showsAll = true;
        this.shown = null;
        this.fill();
      });
      const commands = commandList([
        ["Explain", `tiercluster tier why ${this.ref}`],
        ["Drain", `tiercluster tier drain ${this.ref} --wait`],
        ["Restore", `tiercluster tier restore ${this.ref} --wait`],
      ]);
      this.panel.replaceChildren(commands, this.facts, this.history, this.more);
    }
    const asked = (tier.hits ?? 0) + (tier.misses ?? 0);
    const facts = {
      generation: String(tier.generation),
      size: tier.bytes == null ? "–" : `${size(tier.bytes)} of ${size(tier.capacity_bytes)}`,
      "hits since start": `${percent(tier.hits, asked)} of ${count(asked)}`,
      "waiting for disk": this.cells.waiting.textContent,
    };
    this.facts.replaceChildren(
      ...Object.entries(facts).flatMap(([k, v]) => [h("dt", {}, k), h("dd", {}, v)]),
    );
    if (this.shown !== view.events) {
      this.shown = view.events;
      const mine = view.events.filter((e) => e.ref === this.ref || e.ref === node.id);
      const listed = this.showsAll ? mine : mine.slice(-FEW);
      this.history.replaceChildren(...[...listed].reverse().map(eventItem));
      this.more.hidden = listed.length === mine.length;
      put(this.more, `Show ${mine.length - listed.length} older`);
    }
  }
}
