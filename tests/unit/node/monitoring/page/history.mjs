// Run by test_history.py, which puts the page's history.js beside it.
import assert from "node:assert/strict";
import * as page from "./history.mjs";

const event = (version, time, ref, from, to) => ({ version, time, ref, from, to });
const UP = { node: "UP", tier: "UP" };
const states = (events, now, current = UP) =>
  page.spans(events, "n2", "cold", current, now).map((span) => [span.state, span.from, span.to]);

// A tier has the state of its node when that is down, and none before the node joined.
const joined = event(1, 10, "n1", "LEFT", "UP");
const life = [
  joined,
  event(2, 20, "n2", "LEFT", "UP"),
  event(3, 30, "n2/cold", "UP", "DOWN"),
  event(4, 40, "n1/cold", "UP", "DOWN"),
  event(5, 50, "n2/cold", "DOWN", "RECOVERING"),
  event(6, 60, "n2/cold", "RECOVERING", "UP"),
  event(7, 70, "n2", "UP", "DOWN"),
];
assert.deepEqual(states(life, 80, { node: "DOWN", tier: "UP" }), [
  [null, 10, 20],
  ["UP", 20, 30],
  ["DOWN", 30, 50],
  ["RECOVERING", 50, 60],
  ["UP", 60, 70],
  ["DOWN", 70, 80],
]);
// Gaining or losing a vote is no outage, even as the oldest event that is left.
const elected = [joined, event(2, 20, "n2", "NON_VOTER", "VOTER"), event(3, 30, "n2", "UP", "DOWN")];
assert.deepEqual(states(elected, 40, { node: "DOWN", tier: "UP" }), [
  ["UP", 10, 30],
  ["DOWN", 30, 40],
]);
// What was drained stays so, whatever becomes of its node.
const drained = [event(1, 10, "n2/cold", "DRAINING", "DRAINED"), event(2, 20, "n2", "UP", "DOWN")];
assert.deepEqual(states(drained, 30, { node: "DOWN", tier: "DRAINED" }), [["DRAINED", 10, 30]]);
// Without an event the map's state holds, as far back as anything is known.
assert.deepEqual(states([joined], 90, { node: "UP", tier: "DRAINED" }), [["DRAINED", 10, 90]]);
assert.deepEqual(states([], 90), [["UP", 90, 90]]);
// The map knows the state of now, if the event that tells of it is not here yet.
assert.deepEqual(states([event(1, 10, "n2/cold", "UP", "DOWN")], 20), [["UP", 10, 20]]);
// Clocks that differ put no change before the one before it, and none after now.
const skewed = [
  event(1, 50, "n2/cold", "UP", "DOWN"),
  event(2, 40, "n2/cold", "DOWN", "UP"),
  event(3, 99, "n2", "UP", "DOWN"),
];
assert.deepEqual(states(skewed, 60, { node: "DOWN", tier: "UP" }), [
  ["UP", 50, 60],
  ["DOWN", 60, 60],
]);

// What a silent node's tier has done since it was last heard is unknown.
const silent = (current) =>
  page
    .unknownSince(page.spans([joined], "n2", "cold", current, 90), 70)
    .map((span) => [span.state, span.from, span.to]);
assert.deepEqual(silent(UP), [
  ["UP", 10, 70],
  ["UNKNOWN", 70, 90],
]);
assert.deepEqual(silent({ node: "UP", tier: "DRAINED" }), [["DRAINED", 10, 90]]);

// Rates are of the last minute; a node that restarted counts from zero.
const sample = (time, hits, misses) => ({ time, hits, misses });
let samples = [];
for (const one of [sample(0, 900, 0), sample(30, 910, 10), sample(70, 930, 30)])
  samples = page.sampled(samples, one, 60);
assert.deepEqual(page.recent(samples), { hits: 20, lookups: 40, perSecond: 1 });
assert.deepEqual(page.sampled(samples, sample(71, 1, 0), 60), [sample(71, 1, 0)]);
assert.equal(page.recent([sample(1, 1, 1)]), null);

// One sentence says what is the matter, the worst first.
const found = (kind, subject, level = "failure", text = "") => ({ kind, subject, level, text });
assert.equal(page.headline([], 3), "All 3 tiers are up");
assert.equal(page.headline([], 0), "No node has joined yet");
const three = [
  found("node_down", "n2"),
  found("tier_down", "n3/cold"),
  found("tier_drained", "n1/warm", "note"),
  found("dropped", "n1", "note"),
];
assert.equal(page.headline(three, 9), "n2 and n3/cold are down. n1/warm is drained");
assert.deepEqual(page.troubles(three, "n1"), [three[2]]);
assert.equal(
  page.headline(["lacks_copies", "out_of_sync", "at_risk"].map((kind) => found(kind, "n1")), 9),
  "n1 is missing replicas",
);
const lost = found("no_quorum", "", "critical", "there is no quorum");
assert.equal(
  page.headline([lost, found("silent", "n1"), found("cut_off", "n2")], 9),
  "There is no quorum. n1 is not responding",
);
const many = [..."1234567"].map((n) => found("no_vote", `n${n}`, "failure", n));
assert.equal(page.headline(many, 21), "1. 2. 3. 4. 5. And 2 more");

assert.deepEqual([0.2, 11.99, 59.7, 61, 3700, 90061].map(page.duration), [
  "under 1 s",
  "12 s",
  "1 min",
  "1 min 1 s",
  "1 h 1 min",
  "1 d 1 h",
]);
assert.deepEqual([500, 2 ** 20, 12e6].map(page.size), ["500 B", "1.0 MiB", "11 MiB"]);
assert.deepEqual(page.ticks(0, 600, 5), [0, 120, 240, 360, 480]);

// Each command that can address a cluster does, also at the default address.
const prune = "tiercluster functions --prune";
assert.equal(page.addressed(prune, "127.0.0.1:7701"), `${prune} --cluster 127.0.0.1:7701`);
assert.equal(page.addressed(prune, "[fd00::1]:7701"), `${prune} --cluster '[fd00::1]:7701'`);
for (const other of ["dmesg", "tiercluster keygen --rotate finish"])
  assert.equal(page.addressed(other, "h:1"), other);

// If the page's node is lost, commands name a few other machines first.
const node = (id, host, more) => ({ id, host, address: `${id}:1`, state: "UP", ...more });
const nodes = [
  ...[node("a0", "a"), node("a1", "a"), node("b0", "b"), node("b1", "b")],
  ...[node("c", "", { state: "DOWN" }), node("d", "", { answers: false }), node("e", "")],
];
assert.equal(page.contacts({ node: "a0", nodes }, false), "a0:1");
assert.equal(page.contacts({ node: "a0", nodes }, true), "b0:1,e:1,d:1,a0:1");
assert.equal(page.contacts({ node: "a0", nodes: nodes.slice(0, 3) }, true), "b0:1,a1:1,a0:1");
assert.equal(page.contacts({ node: "a0", nodes: [] }, true), null);

assert.deepEqual([-61, -0.04, -0.0001, 0.25, 12].map(page.timeSaved), [
  "-1 min 1 s",
  "-40 ms",
  "0 ms",
  "250 ms",
  "12 s",
]);

const evidence = { out_s: 15.1, holds_bytes: 500, left_behind: 3 };
assert.deepEqual(Object.entries(evidence).map(page.fact), [
  ["out of service for", "15.1 s"],
  ["holds", "500 B"],
  ["left behind", "3"],
]);

// Each problem gets its advice, and problems with the same advice share a line.
assert.deepEqual(
  page.remedies([
    { kind: "no_quorum", level: "critical", text: "there is no quorum", advice: "start the voters" },
    { kind: "cut_off", level: "failure", text: "n1 sees no quorum", advice: "fix the network" },
    { level: "failure", text: "n2 is silent", advice: "check it" },
    { level: "failure", text: "n3 is silent", advice: "check it" },
    { level: "note", text: "n1 is syncing", advice: "wait" },
    { kind: "tier_drained", level: "note", text: "n1/warm is drained", advice: "restore it" },
  ]),
  [
    { problem: "There is no quorum", advice: "start the voters" },
    { problem: "n2 is silent; n3 is silent", advice: "check it" },
    { problem: "n1/warm is drained", advice: "restore it" },
  ],
);

// An event about lost values does not take its node down.
const loss = [joined, event(2, 20, "n2", "", "LOST"), event(3, 30, "n2", "UP", "DOWN")];
assert.deepEqual(states(loss, 40, { node: "DOWN", tier: "UP" }), [
  ["UP", 10, 30],
  ["DOWN", 30, 40],
]);

// After an outage without a quorum, nobody knows when the nodes died.
const spots = (events, seenWell) =>
  page.blindSpots(events, seenWell).map(({ node, from, to }) => [node, from, to]);
const outage = [
  joined,
  event(2, 500, "cluster", "RUNNING", "STOPPED"),
  event(3, 501, "n2", "UP", "UP"),
  event(4, 505, "n3", "UP", "DOWN"),
  event(5, 510, "n2", "UP", "DOWN"),
  event(6, 900, "n1", "UP", "DOWN"),
];
assert.deepEqual(spots(outage), [
  ["n2", 10, 501],
  ["n3", 10, 505],
]);
assert.deepEqual(spots(outage, [300, 440, 600])[0], ["n2", 440, 501]);
assert.deepEqual(spots(life), []);
const noticedLate = { ...event(2, 100, "n2", "UP", "DOWN"), evidence: { silent_s: 60 } };
assert.deepEqual(spots([joined, noticedLate]), [["n2", 40, 100]]);
assert.deepEqual(
  page
    .unknownBetween(page.spans(life, "n2", "cold", UP, 80), 25, 65)
    .map((span) => [span.state, span.from, span.to])
    .slice(1, 6),
  [
    ["UP", 20, 25],
    ["UNKNOWN", 25, 30],
    ["DOWN", 30, 50],
    ["UNKNOWN", 50, 60],
    ["UNKNOWN", 60, 65],
  ],
);

// The headline has the gist of each finding, and only as many as fit.
const wordy = [..."abc"].map((n) => found("no_vote", n, "failure", `${n.repeat(35)}: because`));
assert.equal(page.headline(wordy, 9), `${"a".repeat(35)}. ${"b".repeat(35)}. And 1 more`);

// The shards of one machine are no other nodes to ask.
const onOneHost = (...ids) => ({ node: "n1", nodes: ids.map((id) => ({ id, host: "h" })) });
assert.equal(page.hasOtherNodes(onOneHost("n1", "n1.1", "n1.2")), false);
assert.equal(page.hasOtherNodes(onOneHost("n1", "n2")), true);
