"""Takes a SLOW tier of this node out of service (`slowness`), and judges its return.

    SLOW --two peers, none of the class out--> TierFailed proposed until the map shows it
         --otherwise--> logged once, and used as before
    taken out --a probe within the threshold--> comes back as after any outage
              --a slower probe--> that probe has failed

Pure and level-triggered. The shard uses the tier until the map says DOWN.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from tiercluster.node.latency import Pace
from tiercluster.node.messages import PeerLatency
from tiercluster.node.settings import NodeSettings, SlownessSettings
from tiercluster.tiermap import (
    SLOW,
    TIERS,
    Command,
    Evidence,
    NodeState,
    Outcome,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRef,
    brief,
    evidence,
    refusal_of_slow,
)

from .proposals import Proposal


@dataclass(frozen=True, slots=True)
class SlowTier:
    """A tier has become SLOW. ``refusal``: why it stays in service, empty if it must go."""

    slow: Slow
    refusal: str


class SlowTiers:
    """``found`` and ``refused`` count findings since the start."""

    def __init__(self, settings: NodeSettings) -> None:
        self._node = settings.id
        self._settings = settings.slowness
        self._slowness = Slowness(settings.id, settings.slowness)
        self._told: dict[Tier, str] = {}  # the last reported refusal of each SLOW tier
        self._limits: dict[Tier, float] = {}  # seconds, for probes of tiers taken out
        self._wanted: dict[Tier, Slow] = {}
        self.found = self.refused = 0

    # --- events ---------------------------------------------------------------------------------

    def mine(self, paces: Sequence[tuple[Pace, Pace]], incarnation: str, now: float) -> None:
        self._slowness.mine(paces, incarnation, now)

    def peer(self, told: PeerLatency, now: float) -> None:
        self._slowness.peer(told, now)

    def settled(self, command: Command, outcome: Outcome) -> tuple[Tier, Evidence] | None:
        """The tier that our command has taken out, with the evidence; None if it took out none."""
        if not isinstance(command, TierFailed) or not command.is_slow:
            return None
        is_done = outcome.code is OutcomeCode.DONE and command.ref.tier in self._wanted
        return (command.ref.tier, command.evidence) if is_done else None

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, tier_map: TierMap, now: float) -> list[SlowTier]:
        """The tiers that have become SLOW, or whose refusal has changed."""
        slow = {s.tier: s for s in self._slowness.judge(tier_map, now)}
        self._told = {tier: told for tier, told in self._told.items() if tier in slow}
        refusals = {tier: self._refusal(s, tier_map) for tier, s in slow.items()}
        self._wanted = {tier: s for tier, s in slow.items() if not refusals[tier]}
        findings = [
            SlowTier(slow[tier], refusal)
            for tier, refusal in refusals.items()
            if self._told.get(tier) != refusal
        ]
        self._told |= refusals
        self.found += len(findings)
        self.refused += sum(bool(f.refusal) for f in findings)
        self._update_limits(tier_map, now)
        return findings

    def _update_limits(self, tier_map: TierMap, now: float) -> None:
        """The evidence in the map has the threshold, so a restart does not forget it."""
        me = tier_map.member(self._node)
        for record in me.tiers if me is not None else ():
            tier = record.tier
            if record.is_usable:
                self._limits.pop(tier, None)
            elif tier in self._limits or record.reason.startswith(SLOW):
                bar_ms = dict(record.evidence).get("bar_ms")
                then_s = bar_ms / 1000 if isinstance(bar_ms, float) else 0.0
                now_s = self._slowness.bar_s(tier_map, tier, now)
                self._limits[tier] = max(self._limits.get(tier, 0.0), then_s, now_s)

    def _refusal(self, slow: Slow, tier_map: TierMap) -> str:
        if not self._settings.eject:
            return "slowness.eject is off"
        if not slow.may_act:
            return "one peer alone cannot tell which of the two is slow"
        return refusal_of_slow(tier_map, TierRef(self._node, slow.tier))

    def desires(self, tier_map: TierMap) -> list[Proposal]:
        """The TierFailed commands that the map lacks."""
        me = tier_map.member(self._node)
        if me is None:
            return []
        return [self._desire(s, me.tier(s.tier).generation) for s in self._wanted.values()]

    def _desire(self, slow: Slow, generation: int) -> Proposal:
        command = TierFailed(
            id="",
            by=self._node,
            ref=TierRef(self._node, slow.tier),
            generation=generation,
            reason=brief(SLOW + slow.text),
            evidence=slow.evidence,
        )
        return Proposal(str(command.ref), ("slow", generation), command)

    def too_slow(self, tier: Tier, took_s: float) -> str:
        """Why a successful probe was too slow to count, in words; empty if it counts."""
        limit_s = self._limits.get(tier)
        if limit_s is None or took_s <= limit_s:
            return ""
        return f"{SLOW}it took {took_s * 1000:.1f} ms, {limit_s * 1000:.1f} ms are allowed"


# --- Slowness -------------------------------------------------------------------------------------
# Gray failure: is a tier of this node much slower than the same tier of its peers? Pure.
#
#     IN STEP --above its bar--> LAGGING --for sustain_s, without a break--> SLOW
#        ^-----not above it, or not to be judged------+----------------------+
#
# The threshold (the bar) is ``factor`` times the peers' median, but at least ``floor_s``. Reads and
# writes are compared separately. A tier is judged only if it and its peers have enough operations,
# and a slowdown of all nodes does not count as SLOW. One peer is enough for a verdict, but two are
# needed to act on it: with only two members, nobody can tell which one is slow.

FRESH_S = 3.0  # latency reports arrive once a second; older ones are ignored
PEERS_TO_ACT = 2
WORK = ("reads", "writes")


@dataclass(frozen=True, slots=True)
class Slow:
    """The reads or writes of one of our tiers have been above the threshold for long enough."""

    tier: Tier
    work: str  # reads or writes
    mine: Pace
    peers_s: float  # the median of their 95th percentiles
    peers: int
    bar_s: float

    @property
    def may_act(self) -> bool:
        return self.peers >= PEERS_TO_ACT

    @property
    def text(self) -> str:
        mine, theirs = self.mine.p95_s * 1000, self.peers_s * 1000
        return f"p95 of {self.work} {mine:.1f} ms against {theirs:.1f} ms of its peers"

    @property
    def evidence(self) -> Evidence:
        return evidence(
            work=self.work,
            p95_ms=round(self.mine.p95_s * 1000, 1),
            peers_p95_ms=round(self.peers_s * 1000, 1),
            bar_ms=round(self.bar_s * 1000, 1),
            peers=self.peers,
            operations=self.mine.operations,
        )


@dataclass(slots=True)
class _Told:
    incarnation: str
    paces: tuple[Pace, Pace]
    at: float


class Slowness:
    """``node`` is this node's id. Times are monotonic seconds."""

    def __init__(self, node: str, settings: SlownessSettings) -> None:
        self._node = node
        self._settings = settings
        self._told: dict[tuple[str, Tier], _Told] = {}
        self._above_since: dict[tuple[Tier, str], float] = {}

    def mine(self, paces: Sequence[tuple[Pace, Pace]], incarnation: str, now: float) -> None:
        """Record the latencies of our own tiers, in the order of TIERS."""
        for tier, pair in zip(TIERS, paces, strict=True):
            self._told[self._node, tier] = _Told(incarnation, pair, now)

    def peer(self, told: PeerLatency, now: float) -> None:
        """Record the latencies that a peer reports for its tier."""
        self._told[told.node, told.tier] = _Told(told.incarnation, told.paces, now)

    def judge(self, tier_map: TierMap, now: float) -> list[Slow]:
        """Our SLOW tiers, each with its worst kind of work."""
        self._forget(tier_map)
        found: list[Slow] = []
        for tier in TIERS:
            works = (self._one(tier_map, tier, at, now) for at in range(len(WORK)))
            slow = [work for work in works if work is not None]
            found += sorted(slow, key=lambda s: s.mine.p95_s / s.bar_s)[-1:]
        return found

    def bar_s(self, tier_map: TierMap, tier: Tier, now: float) -> float:
        """This tier's latency threshold, based on the slower of its peers' reads and writes."""
        paces = (self._peers(tier_map, tier, at, now) for at in range(len(WORK)))
        return self._bar(max((median(theirs) for theirs in paces if theirs), default=0.0))

    def _one(self, tier_map: TierMap, tier: Tier, at: int, now: float) -> Slow | None:
        work, mine = WORK[at], self._pace(tier_map, self._node, tier, at, now)
        may_be_slow = mine is not None and mine.p95_s > self._settings.floor_s
        theirs = self._peers(tier_map, tier, at, now) if may_be_slow else []
        bar_s = self._bar(median(theirs)) if theirs else float("inf")
        if mine is None or mine.p95_s <= bar_s:
            self._above_since.pop((tier, work), None)
            return None
        since = self._above_since.setdefault((tier, work), now)
        if now - since < self._settings.sustain_s:
            return None
        return Slow(tier, work, mine, median(theirs), len(theirs), bar_s)

    def _bar(self, peers_s: float) -> float:
        return max(self._settings.floor_s, self._settings.factor * peers_s)

    def _peers(self, tier_map: TierMap, tier: Tier, at: int, now: float) -> list[float]:
        others = (m.id for m in tier_map.members if m.id != self._node)
        paces = (self._pace(tier_map, node, tier, at, now) for node in others)
        return [pace.p95_s for pace in paces if pace is not None]

    def _pace(self, tier_map: TierMap, node: str, tier: Tier, at: int, now: float) -> Pace | None:
        """None if the tier is out of service, silent, idle or of an earlier incarnation."""
        told, member = self._told.get((node, tier)), tier_map.member(node)
        if told is None or member is None or member.state is not NodeState.UP:
            return None
        if told.incarnation != member.incarnation or now - told.at > FRESH_S:
            return None
        pace = told.paces[at]
        is_in_use = member.tier(tier).is_usable and pace.operations >= self._settings.samples
        return pace if is_in_use else None

    def _forget(self, tier_map: TierMap) -> None:
        known = {m.id for m in tier_map.members}
        if any(node not in known for node, _ in self._told):
            self._told = {key: told for key, told in self._told.items() if key[0] in known}
