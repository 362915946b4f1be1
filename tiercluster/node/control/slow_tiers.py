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

from tiercluster.node.latency import Pace
from tiercluster.node.messages import PeerPaced
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    SLOW,
    Command,
    Evidence,
    Outcome,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRef,
    brief,
    refusal_of_slow,
)

from .proposals import Desire
from .slowness import Slow, Slowness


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

    def peer(self, told: PeerPaced, now: float) -> None:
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

    def desires(self, tier_map: TierMap) -> list[Desire]:
        """The TierFailed commands that the map lacks."""
        me = tier_map.member(self._node)
        if me is None:
            return []
        return [self._desire(s, me.tier(s.tier).generation) for s in self._wanted.values()]

    def _desire(self, slow: Slow, generation: int) -> Desire:
        command = TierFailed(
            id="",
            by=self._node,
            ref=TierRef(self._node, slow.tier),
            generation=generation,
            reason=brief(SLOW + slow.text),
            evidence=slow.evidence,
        )
        return Desire(str(command.ref), ("slow", generation), command)

    def too_slow(self, tier: Tier, took_s: float) -> str:
        """Why a successful probe was too slow to count, in words; empty if it counts."""
        limit_s = self._limits.get(tier)
        if limit_s is None or took_s <= limit_s:
            return ""
        return f"{SLOW}it took {took_s * 1000:.1f} ms, {limit_s * 1000:.1f} ms are allowed"
