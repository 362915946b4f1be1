// Pure computations: states over time, rates and texts. No element is touched here.

// The word for each kind of finding (node/monitoring/health/findings.py) that the headline puts in a list.
const WORDS = {
  silent: "not responding",
  node_down: "down",
  tier_down: "down",
  tier_failing: "failing",
  disk_stuck: "waiting for a stuck disk",
  handoff_stuck: "stuck taking over keys",
  cut_off: "cut off",
  not_serving: "not serving",
  no_tier: "not serving",
  syncing: "syncing",
  tier_recovering: "recovering",
  lacks_copies: "missing replicas",
  no_room: "missing replicas",
  out_of_sync: "missing replicas",
  at_risk: "missing replicas",
  stopping: "stopping",
  draining: "draining",
  node_drained: "drained",
  tier_drained: "drained",
};
const MAX_WORDS = 5; // clauses of the headline
const WITHOUT_CLUSTER = ["config", "dev", "keygen", "start"]; // commands that take no --cluster
const DRAINED = ["node_drained", "tier_drained"]; // mere notes, but only an operator can end them
const MAX_CONTACTS = 3; // other nodes that a command names, if the page's node is lost
const MAX_HEADLINE = 80; // characters of its clauses, unless the first is longer
const NODE_STATES = ["UP", "DOWN", "LEFT"]; // events about votes or lost values change none
const NOTICED_S = 5; // with a quorum, a dead node goes DOWN sooner than this
const RECOVERY_S = 120; // after an outage, until each node has either joined again or gone DOWN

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
  const mine = events.filter((e) => (e.ref === node && isOfNode(e)) || e.ref === ref);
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

const isOfNode = (event) => !event.ref.includes("/") && NODE_STATES.includes(event.to);

/**
 * The periods in which a node may have been dead without a record of it: [{node, from, to}].
 *
 * Without a quorum nothing is recorded. Afterwards, such an outage shows only in a node that joins
 * again although it never went DOWN. It began after the last event, and after the last of the
 * times `seenWell`. A node is in doubt from then until it has joined again or gone DOWN.
 */
export function blindSpots(events, seenWell = []) {
  const found = [];
  let lastRecord = events[0]?.time;
  let outage = null;
  for (const event of events) {
    if (event.to === "STOPPED") continue; // A stop may be recorded long after the fact.
    if (outage && event.time > outage.endedAt + RECOVERY_S) outage = null;

    const endsRun = isOfNode(event) && event.from === "UP";
    const hasRejoined = endsRun && event.to === "UP";
    if (hasRejoined && (!outage || outage.settled.has(event.ref))) {
      const from = Math.max(lastRecord, ...seenWell.filter((time) => time < event.time));
      outage = { from, endedAt: event.time, settled: new Set() };
    }

    const hasAnswered = event.by === event.ref && !hasRejoined; // as in a clean stop
    if (endsRun && !hasAnswered && !outage?.settled.has(event.ref)) {
      const silentSince = event.time - (event.evidence?.silent_s ?? 0);
      const from = Math.min(outage?.from ?? Infinity, silentSince);
      const isUsualDelay = !outage && event.time - from < NOTICED_S;
      if (!isUsualDelay) found.push({ node: event.ref, from, to: event.time });
    }
    if (isOfNode(event)) outage?.settled.add(event.ref);
    lastRecord = event.time;
  }
  return found;
}

/** These spans, with a period marked as unknown. What was down or drained then stays so. */
export function unknownBetween(known, from, to) {
  return known.flatMap((span) => {
    const isOut = [null, "DOWN", "DRAINED"].includes(span.state);
    const begins = Math.max(from, span.from);
    const ends = Math.min(to, span.to);
    if (isOut || begins >= ends) return [span];

    const before = begins > span.from ? [{ ...span, to: begins }] : [];
    const after = ends < span.to ? [{ ...span, from: ends }] : [];
    return [...before, { from: begins, to: ends, state: "UNKNOWN", causes: [] }, ...after];
  });
}

/** These spans, with all that follows `since` marked as unknown. A drained tier stays drained. */
export function unknownSince(known, since) {
  const last = known.at(-1);
  if (last.state === "DRAINED" || last.state === "DOWN") return known;
  const from = Math.min(Math.max(since, last.from), last.to);
  const unknown = { from, to: last.to, state: "UNKNOWN", causes: [] };
  return [...known.slice(0, -1), { ...last, to: from }, unknown];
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

/** The findings about a node and its tiers, but for mere notes that have no word. */
export function troubles(findings, node) {
  return findings.filter((one) => isTold(one) && subjects(one).some((s) => nodeOf(s) === node));
}

/** The nodes or tiers that a finding is about: several, if they are of one machine. */
export const subjects = (one) => one.subjects ?? [one.subject];
export const nodeOf = (subject) => subject.split("/")[0];

export const isTold = (one) => one.kind in WORDS || one.kind === "saturated" || one.level !== "note";

/** The cluster in a few short sentences. `findings` come with the worst first. */
export function headline(findings, tiers) {
  const groups = new Map(); // the subjects by word; a finding without one stands for itself
  const has_quorum = !findings.some((one) => one.kind === "no_quorum");
  for (const one of findings.filter(isTold)) {
    if (one.kind === "cut_off" && !has_quorum) continue; // all of them are
    const word = WORDS[one.kind];
    if (word) groups.set(word, new Set(groups.get(word)).add(one.who ?? one.subject));
    else groups.set(plain(one.text.split(/[:;] /)[0]).replace(/^th/, "Th"), null);
  }
  const words = [...groups].map(([word, names]) => {
    if (!names) return word;
    const named = names.size > 3 ? `${names.size} nodes or tiers` : listed([...names]);
    return `${named} ${names.size > 1 ? "are" : "is"} ${word}`;
  });
  const fits = (_, i) => i === 0 || words.slice(0, i + 1).join(". ").length <= MAX_HEADLINE;
  const said = words.slice(0, MAX_WORDS).filter(fits);
  const more = words.length > said.length ? [`And ${words.length - said.length} more`] : [];
  if (words.length) return [...said, ...more].join(". ");
  return tiers === 0 ? "No node has joined yet" : `All ${tiers} tiers are up`;
}

/** The problems and the advice that `doctor` gives: [{problem, advice}], with each advice once. */
export function remedies(findings) {
  const problems = new Map(); // by advice
  const hasQuorum = !findings.some((one) => one.kind === "no_quorum");
  for (const { kind, level, text, advice } of findings) {
    if (!hasQuorum && ["cut_off", "not_serving"].includes(kind)) continue; // they follow from that
    const needsAction = level !== "note" || DRAINED.includes(kind);
    if (needsAction && advice) problems.set(advice, [...(problems.get(advice) ?? []), text]);
  }
  return [...problems].map(([advice, texts]) => {
    const others = texts.length > MAX_WORDS ? [`and ${texts.length - MAX_WORDS} more`] : [];
    const problem = [...texts.slice(0, MAX_WORDS), ...others].join("; ");
    return { problem: plain(problem).replace(/^th/, "Th"), advice };
  });
}

/** A text of the node without the backticks that mark code in it. */
export const plain = (text) => text.replaceAll("`", "");

function listed(words) {
  return words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;
}

export const percent = (some, whole) => (whole ? `${((100 * some) / whole).toFixed(1)} %` : "–");
export const count = (n) => (n == null ? "–" : Math.round(n).toLocaleString("en"));

export function size(bytes) {
  if (bytes == null) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  for (; bytes >= 1000 && at < units.length - 1; at++) bytes /= 1024;
  return `${at && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${units[at]}`;
}

export function duration(exactSeconds) {
  const amounts = [
    ["d", 86400],
    ["h", 3600],
    ["min", 60],
    ["s", 1],
  ];
  if (exactSeconds < 1) return "under 1 s";
  const seconds = Math.round(exactSeconds);
  const at = amounts.findIndex(([, unit]) => seconds >= unit);
  const [name, unit] = amounts[at];
  const whole = `${Math.floor(seconds / unit)} ${name}`;
  const [small, smaller] = amounts[at + 1] ?? ["", Infinity];
  const rest = Math.floor((seconds % unit) / smaller);
  return rest && seconds < 10 * unit ? `${whole} ${rest} ${small}` : whole;
}

export const isSlower = (savedSeconds) => Math.round(savedSeconds * 1000) < 0;

/** A duration that may be negative, in milliseconds if it is under a second. */
export function timeSaved(seconds) {
  if (isSlower(seconds)) return `-${timeSaved(-seconds)}`;
  return seconds < 1 ? `${Math.round(seconds * 1000)} ms` : duration(seconds);
}

/** `answers` is null for a node whose turn to be asked has not come yet. */
export const isUp = (node) => node.state === "UP" && node.answers !== false;

/** The value of --cluster: the page's node, or first some others if it is lost. Null if unknown. */
export function contacts(told, isLost) {
  const own = told.nodes.find((node) => node.id === told.node);
  if (own && !isLost) return own.address;

  // The shards of a machine fail together, so prefer one node of each other machine.
  const machineOf = (node) => node.host || node.id;
  const candidates = told.nodes.filter((node) => node !== own && node.state === "UP");
  const others = [...candidates.filter(isUp), ...candidates.filter((node) => !isUp(node))];
  const oneEach = [...Map.groupBy(others, machineOf).values()].map((nodes) => nodes[0]);
  const elsewhere = oneEach.filter((node) => !own || machineOf(node) !== machineOf(own));
  const bestFirst = [...new Set([...elsewhere, ...others])];
  const chosen = [...bestFirst.slice(0, MAX_CONTACTS), own].filter(Boolean);
  return chosen.map((node) => node.address).join(",") || null;
}

/** Whether any node is not just a shard of the page's own, such as n1.3 beside n1. */
export function hasOtherNodes(told) {
  const own = told.nodes.find((node) => node.id === told.node);
  const firstShard = (node) => (node.host ? `${node.host} ${node.id.replace(/\.\d+$/, "")}` : node.id);
  return told.nodes.some((node) => !own || firstShard(node) !== firstShard(own));
}

/** A command line that acts on the cluster at this address, whatever the shell's variables say. */
export function addressed(line, address) {
  const [program, command] = line.split(" ");
  if (!address || program !== "tiercluster" || WITHOUT_CLUSTER.includes(command)) return line;
  const isPlain = /^[\w.:,-]+$/.test(address); // A shell takes the brackets of IPv6 for a pattern.
  return `${line} --cluster ${isPlain ? address : `'${address.replaceAll("'", "")}'`}`;
}

export const isLoopback = (address) => /^(127\.|localhost:|\[::1\]:)/.test(address);

const LABELS = {
  out: "out of service for",
  stable: "stable for",
  silent: "no response for",
  to_trip: "noticed in",
};
const QUOTAS = { old_bytes: "old quota", new_bytes: "new quota" }; // 0 bytes stand for none

/** One item of an event's evidence in words, as a label and a value with its unit. */
export function fact([name, value]) {
  if (Object.hasOwn(QUOTAS, name)) return [QUOTAS[name], value ? size(value) : "unlimited"];
  const [, stem, unit] = name.match(/^(.*?)(?:_(s|ms|bytes))?$/s);
  const label = LABELS[stem] ?? stem.replaceAll("_", " ");
  return [label, unit === "bytes" ? size(value) : `${value} ${unit ?? ""}`.trim()];
}
