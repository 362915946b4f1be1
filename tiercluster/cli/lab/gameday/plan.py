"""The plan of a game day, made before anything is touched: scenarios, targets, refusals. Pure.

A plan is based on a single view of the cluster. An unsafe one is refused with exit code 6 and the
reason: the cluster is not healthy, a node does not allow faults, the guard would refuse the loss,
the quorum would be lost, or more nodes would be touched than the blast radius allows.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import click

from tiercluster.cli.connections import not_found
from tiercluster.cli.exit_codes import TRY_FAULTS, Code, Stop
from tiercluster.common.units import short_size
from tiercluster.node.health.findings import TIER_OUT, FindingKind, findings
from tiercluster.node.health.view import View
from tiercluster.tiermap import Guard, Health, Member, NodeState, Tier, TierMap, TierRef

ALL = "all"
SLOW_MS, HANG_MS = 1000.0, 10_000.0  # of one operation: beyond any tier's deadline
FILL_MARGIN = 8 * 2**20  # more than the free space above a tier, so that entries move down to it
NOT_UP = TIER_OUT | {
    FindingKind.NODE_DOWN,
    FindingKind.SYNCING,
    FindingKind.DRAINING,
    FindingKind.NODE_DRAINED,
    FindingKind.TIER_DRAINED,
}
UNWELL = NOT_UP | {FindingKind.NO_QUORUM, FindingKind.SILENT}


@dataclass(frozen=True, slots=True)
class Scenario:
    """One kind of fault. ``must_fail_over`` is False if the node may also cope by itself; ``ends``
    is False if something else must end the fault."""

    name: str
    what: str
    of_node: bool = False
    ms: float = 0.0
    must_fail_over: bool = True
    ends: bool = True


# In the order of play: faults that may need manual repair come last.
SCENARIOS: dict[str, Scenario] = {
    scenario.name: scenario
    for scenario in (
        Scenario("eio", "every operation fails with an I/O error"),
        Scenario("enospc", "every write fails with a full disk", must_fail_over=False),
        Scenario("slow", "every operation takes a second", ms=SLOW_MS),
        Scenario("corrupt", "every read returns a corrupt byte"),
        Scenario("hang", "every operation hangs", ms=HANG_MS),
        Scenario("freeze", "its process is stopped, then resumed", of_node=True),
        Scenario(
            "partition", "partitioned from the other members, but not from clients", of_node=True
        ),
        Scenario(
            "kill", "its process is killed; something must restart it", of_node=True, ends=False
        ),
    )
}


@dataclass(frozen=True, slots=True)
class FaultTarget:
    """The target of a fault: a tier or a whole node."""

    node: str
    tier: Tier | None = None

    def __str__(self) -> str:
        return self.node if self.tier is None else f"{self.node}/{self.tier}"

    @classmethod
    def parse(cls, text: str) -> FaultTarget:
        """``n2`` or ``n2/cold``; a usage error for anything else."""
        if text and "/" not in text:
            return cls(text)
        try:
            ref = TierRef.parse(text)
        except ValueError as error:
            raise click.UsageError(f"--target: {error}, or NODE") from error
        return cls(ref.node, ref.tier)

    def without(self, tier_map: TierMap) -> TierMap:
        """The map as it will be once this target is out of service."""
        members = tuple(self._out(m) if m.id == self.node else m for m in tier_map.members)
        return replace(tier_map, members=members)

    def _out(self, member: Member) -> Member:
        if self.tier is None:
            return replace(member, state=NodeState.DOWN)
        tiers = (replace(t, health=Health.DOWN) if t.tier is self.tier else t for t in member.tiers)
        return replace(member, tiers=tuple(tiers))


@dataclass(frozen=True, slots=True)
class Step:
    """One scenario on all its targets at once."""

    scenario: Scenario
    targets: tuple[FaultTarget, ...]

    def __str__(self) -> str:
        return f"{self.scenario.name} on {', '.join(map(str, self.targets))}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The steps, and the ``nodes`` they touch; nothing is done to the ``others``. ``fill`` has the
    bytes to write to each node before its target tier has work."""

    cluster: str
    namespace: str
    steps: tuple[Step, ...]
    nodes: tuple[str, ...]
    others: tuple[str, ...]
    duration_s: float
    blast_radius: int
    fill: tuple[tuple[str, int], ...] = ()

    def document(self) -> dict[str, Any]:
        """For ``--json``."""
        return {
            "cluster": self.cluster,
            "blast_radius": self.blast_radius,
            "touched": list(self.nodes),
            "not_touched": list(self.others),
            "namespace": self.namespace,
            "duration_s": self.duration_s,
            "fill_bytes": dict(self.fill),
            "scenarios": [
                {"scenario": s.scenario.name, "targets": list(map(str, s.targets))}
                for s in self.steps
            ],
        }

    def lines(self) -> list[str]:
        """The plan for people."""
        count = len(self.nodes) + len(self.others)
        noun = "node" if self.blast_radius == 1 else "nodes"
        head = f"game day on cluster {self.cluster}: blast radius {self.blast_radius} {noun} "
        steps = [self._line(step) for step in self.steps]
        return [
            f"{head}of {count}",
            *steps,
            f"  affected     {', '.join(self.nodes)}; keys in the namespace {self.namespace}, "
            "which are removed at the end" + self._filling(),
            f"  unaffected   {', '.join(self.others) or 'no other node'}; keys in other "
            "namespaces (but a full tier evicts)",
        ]

    def _line(self, step: Step) -> str:
        scenario, targets = step.scenario, ", ".join(map(str, step.targets))
        lasts = f", for at most {self.duration_s:g} s" if scenario.ends else ""
        return f"  {scenario.name:<12} {targets}: {scenario.what}{lasts}"

    def _filling(self) -> str:
        written = (f"{short_size(size)} to {node}" for node, size in self.fill)
        listed = ", ".join(written)
        return f"; first writes {listed}, so that the tier is in use" if listed else ""


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """The request from the command line."""

    scenarios: tuple[str, ...]
    targets: tuple[FaultTarget, ...]
    duration_s: float
    blast_radius: int
    fill_limit: int
    namespace: str


def make_plan(view: View, request: PlanRequest) -> Plan:
    """Make the plan; Stop (6) gives the reason if it would be unsafe."""
    check_health(view)
    targets = request.targets or (_choose(view),)
    _check_targets(view, targets)
    _check_radius(targets, request.blast_radius)
    steps = _steps(request.scenarios, targets)
    for step in steps:
        _check_loss(view.map, step)
    nodes = tuple(dict.fromkeys(target.node for target in targets))
    present = (m.id for m in view.map.present)
    return Plan(
        cluster=view.map.cluster,
        namespace=request.namespace,
        steps=steps,
        nodes=nodes,
        others=tuple(node for node in present if node not in nodes),
        duration_s=request.duration_s,
        blast_radius=request.blast_radius,
        fill=_fill(view, steps, request.fill_limit),
    )


def check_health(view: View) -> None:
    """Stop (6) if anything is out of service already: a game day must not add to an incident."""
    problems = [one.text for one in findings(view) if one.kind in UNWELL]
    if problems:
        more = f" (and {len(problems) - 3} more)" if problems[3:] else ""
        listed = "; ".join(problems[:3]) + more
        raise Stop(Code.REFUSED, f"the cluster is not healthy: {listed}. See `tiercluster status`")


def is_all_up(tier_map: TierMap) -> bool:
    """By the map alone."""
    return not any(one.kind in NOT_UP for one in findings(View(tier_map)))


def _choose(view: View) -> FaultTarget:
    """A node that allows faults, preferably not the leader, whose loss also costs an election."""
    allowing = [m.id for m in view.map.members if _allows(view, m.id)]
    if not allowing:
        raise Stop(Code.REFUSED, f"no node was started with --allow-faults; {TRY_FAULTS}")
    leader = view.leader
    return FaultTarget(next((node for node in allowing if node != leader), allowing[0]))


def _allows(view: View, node: str) -> bool:
    return node in view.statuses and view.statuses[node].allows_faults


def _check_targets(view: View, targets: Iterable[FaultTarget]) -> None:
    for target in targets:
        member = view.map.member(target.node)
        if member is None or member.state is NodeState.LEFT:
            raise not_found("node", target.node, (m.id for m in view.map.present))
        if not _allows(view, target.node):
            text = f"{target.node} was started without --allow-faults: restart it with that flag"
            raise Stop(Code.REFUSED, text)


def _check_radius(targets: Iterable[FaultTarget], radius: int) -> None:
    nodes = list(dict.fromkeys(target.node for target in targets))
    if len(nodes) > radius:
        text = f"{', '.join(nodes)} are {len(nodes)} nodes, but the blast radius is {radius}"
        raise Stop(Code.REFUSED, f"{text}; choose fewer, or increase --blast-radius")


def _steps(names: Sequence[str], targets: tuple[FaultTarget, ...]) -> tuple[Step, ...]:
    """The steps in the order of SCENARIOS. If a target is a tier, ``all`` means all tier faults.
    Tier faults on a whole node hit its cold tier."""
    of_tiers = any(target.tier is not None for target in targets)
    chosen = [
        scenario
        for scenario in SCENARIOS.values()
        if scenario.name in names or (ALL in names and not (scenario.of_node and of_tiers))
    ]
    wrong = next((s.name for s in chosen if s.of_node and of_tiers), None)
    if wrong is not None:
        raise click.UsageError(f"{wrong} applies to a whole node: use --target NODE")
    return tuple(Step(s, targets if s.of_node else tuple(map(_tier_of, targets))) for s in chosen)


def _tier_of(target: FaultTarget) -> FaultTarget:
    return target if target.tier is not None else FaultTarget(target.node, Tier.COLD)


def _check_loss(tier_map: TierMap, step: Step) -> None:
    """Check the targets one after the other, as the cluster will decide on them."""
    guard, before = Guard.of(tier_map), tier_map
    for target in step.targets:
        after = target.without(before)
        reason = guard.refusal(before, after, is_planned=True) or _no_quorum(after)
        if reason:
            raise Stop(Code.REFUSED, f"{step}: {reason}")
        before = after


def _no_quorum(after: TierMap) -> str:
    voters = [m for m in after.present if m.raft]
    left = sum(m.state is NodeState.UP for m in voters)
    if 2 * left > len(voters):
        return ""
    return f"{left} of {len(voters)} voters would be left, which is not a quorum"


def _fill(view: View, steps: Iterable[Step], limit: int) -> tuple[tuple[str, int], ...]:
    """The bytes to write to each node: the free space above its target tier, and a margin. Entries
    move down to warm only when hot is full, and to cold only when warm is full."""
    needed: dict[str, int] = {}
    for target in (target for step in steps for target in step.targets):
        if target.tier in (Tier.WARM, Tier.COLD):
            size = _free_above(view, target) + FILL_MARGIN
            needed[target.node] = max(size, needed.get(target.node, 0))
    for node, size in needed.items():
        if size > limit:
            raise Stop(Code.REFUSED, _too_much(node, size))
    return tuple(needed.items())


def _free_above(view: View, target: FaultTarget) -> int:
    above = (Tier.HOT,) if target.tier is Tier.WARM else (Tier.HOT, Tier.WARM)
    reports = (view.tier(target.node, tier) for tier in above)
    return sum(max(0, report.capacity_bytes - report.bytes) for report in reports)


def _too_much(node: str, size: int) -> str:
    text = f"{short_size(size)} must be written to {node} before that tier is in use"
    return f"{text}, which is more than --fill allows: increase --fill, or target {node}/hot"
