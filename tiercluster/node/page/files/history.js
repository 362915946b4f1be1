// Pure computations: states over time, rates and texts. No element is touched here.

// The worst first.
const ORDER = [
  "not answering",
  "down",
  "not serving",
  "recovering",
  "suspect",
  "short of copies",
  "draining",
  "drained",
];

/** A tier's state for readers: DOWN with its node, unless an operator took it out. */
export function effective(node, tier) {
  if (node === "LEFT") return null;
  return node === "UP" || tier === "DRAINED" ? tier : "DOWN";
}

/**
 * The states of one tier from the first event to `now`: [{from, to, state, causes}], oldest first;
 * state is null while its node was not a member. `events` are the cluster's, oldest first, `current`
 * has the states of node and tier now, which hold where no event says otherwise.
 */
export function spans(events, node, tier, current, now) {
  const ref = `${node}/${tier}`;
  const mine = events.filter((e) => e.ref === node || e.ref === ref);
  const first = (name, fallback) => mine.find((e) => e.ref === name)?.from ?? fallback;
  const state = { node: first(node, current.node), tier: first(ref, current.tier) };
  const found = [
    { from: events[0]?.time ?? now, state: effective(state.node, state.tier), causes: [] },
  ];
  for (const event of mine) {
    state[event.ref === ref ? "tier" : "node"] = event.to;
    const last = found.at(-1);
    const next = effective(state.node, state.tier);
    if (next === last.state) {
      last.causes.push(event);
      continue;
    }
    // These times come from different machines: keep them monotonic.
    const from = Math.min(Math.max(event.time, last.from), now);
    found.push({ from, state: next, causes: [event] });
  }
  found.at(-1).state = effective(current.node, current.tier); // its event may be on its way
  found.forEach((span, i) => (span.to = found[i + 1]?.from ?? now));
  return found.filter((span) => span.to > span.from || span === found.at(-1));
}

const STEPS = [5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800];

/** Round local times between two moments, at most `most` of them. */
export function ticks(from, to, most) {
  const step = STEPS.find((s) => (to - from) / s <= most) ?? STEPS.at(-1);
  const zone = new Date(from * 1000).getTimezoneOffset() * 60;
  const found = [];
  for (let t = Math.ceil((from - zone) / step) * step + zone; t < to; t += step) found.push(t);
  return found;
}

/** Hits and lookups per second between the first and the last of these samples of one tier. */
export function recent(samples) {
  const [first, last] = [samples[0], samples.at(-1)];
  if (!first || last.time <= first.time) return null;
  const hits = last.hits - first.hits;
  const lookups = hits + last.misses - first.misses;
  return { hits, lookups, perSecond: lookups / (last.time - first.time) };
}

/** The samples of the last `seconds`, with this one; starts over if the counters were reset. */
export function sampled(samples, sample, seconds) {
  const last = samples.at(-1);
  if (last && (sample.hits < last.hits || sample.misses < last.misses)) return [sample];
  const kept = samples.filter((s) => s.time >= sample.time - seconds && s.time < sample.time);
  return [...kept, sample];
}

/** "drained" or "draining" if an operator takes a whole node out of service, else undefined. */
export function aside(tiers) {
  const states = ["DRAINED", "DRAINING"];
  if (!tiers.every((tier) => states.includes(tier.state))) return undefined;
  return states.findLast((state) => tiers.some((tier) => tier.state === state)).toLowerCase();
}

/** The problems of a node and, unless it is down or drained, of its tiers: [{ref, state}]. */
export function troubles(node, tiers) {
  if (node.state !== "UP") return [{ ref: node.id, state: node.state.toLowerCase() }];
  const put_aside = aside(tiers);
  if (put_aside) return [{ ref: node.id, state: put_aside }];
  const copies = node.slots_to_fill ? "short of copies" : null;
  const own = node.answers ? (node.serving ? copies : "not serving") : "not answering";
  const state = (tier) =>
    tier.suspect && tier.state === "UP" ? "suspect" : tier.state.toLowerCase();
  const found = tiers.map((tier) => ({ ref: `${node.id}/${tier.tier}`, state: state(tier) }));
  return [{ ref: node.id, state: own }, ...found].filter((one) => ORDER.includes(one.state));
}

/** The cluster in one sentence. */
export function headline(found, tiers, has_quorum) {
  const words = has_quorum ? [] : ["There is no quorum"];
  for (const state of ORDER) {
    const refs = found.filter((one) => one.state === state).map((one) => one.ref);
    if (!refs.length) continue;
    const named = refs.length > 3 ? `${refs.length} nodes or tiers` : listed(refs);
    words.push(`${named} ${refs.length > 1 ? "are" : "is"} ${state}`);
  }
  if (words.length) return words.join(", ");
  return tiers === 0 ? "No node has joined yet" : `All ${tiers} tiers are up`;
}

function listed(words) {
  return words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;
}

export const percent = (part, whole) => (whole ? `${((100 * part) / whole).toFixed(1)} %` : "–");
export const count = (n) => (n == null ? "–" : Math.round(n).toLocaleString("en"));

export function size(bytes) {
  if (bytes == null) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  for (; bytes >= 1000 && at < units.length - 1; at++) bytes /= 1024;
  return `${at && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${units[at]}`;
}

export function milliseconds(seconds) {
  if (seconds == null) return "–";
  const ms = seconds * 1000;
  return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}

export function duration(seconds) {
  const parts = [
    ["d", 86400],
    ["h", 3600],
    ["min", 60],
    ["s", 1],
  ];
  const at = parts.findIndex(([, unit]) => seconds >= unit);
  if (at < 0) return "under 1 s";
  const [name, unit] = parts[at];
  const whole = `${Math.floor(seconds / unit)} ${name}`;
  const [small, smaller] = parts[at + 1] ?? ["", Infinity];
  const rest = Math.floor((seconds % unit) / smaller);
  return rest && seconds < 10 * unit ? `${whole} ${rest} ${small}` : whole;
}

/** The commands for one tier, as they work from any machine that reaches this address. */
export function commands(ref, address) {
  const where = address === "127.0.0.1:7701" ? "" : ` --cluster ${address}`;
  return [
    ["Explain", `tiercluster tier why ${ref}${where}`],
    ["Drain", `tiercluster tier drain ${ref} --wait${where}`],
    ["Restore", `tiercluster tier restore ${ref} --wait${where}`],
  ];
}
