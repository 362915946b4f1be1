"""The lifecycle of a member: the legal transitions between its states, and the legal flags.

`MemberState` describes each state, and `tiermap/machine/nodes.py` has their diagram.

`TRANSITIONS` is complete. Its central rule is that a member which may have missed writes passes
through BACKFILLING before it owns keys; `_may_skip_backfill` has the two exceptions.

The commands in `tiermap/machine/` set the fields from which the state is derived. Tests and the
simulation compare each result with this module. Nodes do not: all nodes apply the same commands,
so a failed assertion would stop the entire cluster (docs/design/structure.md#invariants).
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from types import UnionType
from typing import NamedTuple

from tiercluster.tiermap.commands import (
    Command,
    Drain,
    Drained,
    DrainStalled,
    HandedOver,
    NodeBackfilled,
    NodeJoined,
    NodeStopping,
    Rebalanced,
    RemoveNode,
    Restore,
    ResumeCluster,
    StopCluster,
    TierFailed,
    TierRecovered,
)
from tiercluster.tiermap.types import HOLDING, OWNING, Member, MemberState, TierMap

BACKFILLING = MemberState.BACKFILLING
SERVING = MemberState.SERVING
LEAVING = MemberState.LEAVING
HANDED_OVER = MemberState.HANDED_OVER
NO_TIER = MemberState.NO_TIER
DOWN = MemberState.DOWN
LEFT = MemberState.LEFT

UP = HOLDING | {HANDED_OVER, NO_TIER}


class Transition(NamedTuple):
    """One row of the table of legal transitions.

    Any of ``commands`` may move a member from any of ``sources`` to any of ``targets``. None stands
    for a node that is not in the map.
    """

    sources: Set[MemberState | None]
    commands: type | UnionType
    targets: Set[MemberState | None]
    only_while_stopped: bool = False


TRANSITIONS = (
    # A drain outlasts a restart, so a member may join without a tier.
    Transition({None, DOWN, *UP}, NodeJoined, {BACKFILLING, NO_TIER}),
    Transition({BACKFILLING}, NodeBackfilled | Rebalanced, OWNING),
    # TierFailed: the last usable tier fails while another tier is draining.
    Transition({SERVING}, NodeStopping | StopCluster | Drain | TierFailed, {LEAVING}),
    Transition({LEAVING}, Restore | TierRecovered, {SERVING}),
    Transition({*HOLDING, NO_TIER}, HandedOver, {HANDED_OVER}),
    Transition(HOLDING, Drain | DrainStalled, {HANDED_OVER}),  # a forced drain gives up
    Transition(HOLDING, TierFailed | Drained, {NO_TIER}),
    Transition({NO_TIER, HANDED_OVER}, TierRecovered, {BACKFILLING}),
    # Any command may make room under the guard, and so let earlier reports take effect.
    Transition(UP, Command, {DOWN}),
    Transition({DOWN, *UP}, RemoveNode, {LEFT}),
    Transition({LEFT}, Restore, {DOWN}),
    Transition({LEFT}, NodeJoined, {None}),  # a full map makes room for another node
    # A join during a cluster stop keeps the old flags. For a member without a valid disk, the
    # resumption then does what the join would have done.
    Transition({DOWN, HANDED_OVER}, NodeJoined, {HANDED_OVER}, only_while_stopped=True),
    Transition({*OWNING, HANDED_OVER}, ResumeCluster, {BACKFILLING}),
    Transition({HANDED_OVER}, ResumeCluster, {NO_TIER}),
)

# The states in which each field of `Member` may be set while the cluster runs. A cluster stop
# freezes the fields of _FROZEN_BY_STOP, whatever happens to the member meanwhile.
LEGAL_FLAGS: dict[str, Set[MemberState]] = {
    "backfilling": {BACKFILLING},
    "handed_over": {HANDED_OVER, DOWN},
    "stopping": UP - {SERVING},
    "out_of_sync": UP | {DOWN},
    "catching_up": UP | {DOWN},
    "unreachable_by": UP,
    "guest_slots": OWNING,
}
_FROZEN_BY_STOP = {"backfilling", "handed_over", "out_of_sync", "catching_up", "guest_slots"}


def violations(before: TierMap, command: Command, after: TierMap) -> Iterator[str]:
    """Yield a message for each rule of the member lifecycle that a tier map command has broken.

    A rule is broken if a member changes state in a way that the table of transitions does not allow
    for this command, or if a member's fields contradict its state or each other.
    """
    for node in sorted({m.id for m in (*before.members, *after.members)}):
        old = before.member(node)
        new = after.member(node)
        source, target = (m.lifecycle if m else None for m in (old, new))
        targets = _targets(source, command, before.is_stopped)
        if old and new and old.incarnation == new.incarnation:
            targets.add(source)
        if target not in targets and not (
            target in OWNING and BACKFILLING in targets and _may_skip_backfill(before, after)
        ):
            yield f"{type(command).__name__} took {node} from {source} to {target}"
    for member in after.members:
        yield from _illegal_flags(member, after.is_stopped)


def _targets(
    source: MemberState | None, command: Command, is_stopped: bool
) -> set[MemberState | None]:
    """Return the states to which the command may move a member that is in state ``source``."""
    rows = (t for t in TRANSITIONS if source in t.sources and isinstance(command, t.commands))
    return {state for t in rows if is_stopped or not t.only_while_stopped for state in t.targets}


def _may_skip_backfill(before: TierMap, after: TierMap) -> bool:
    """Return whether a member may own keys without first copying their entries.

    There are two cases: a stopped cluster takes no writes that the member could miss, and if no
    owner remains, there is no source to copy from.
    """
    old, new = ({(m.id, m.incarnation) for m in tier_map.serving} for tier_map in (before, after))
    return before.is_stopped or old.isdisjoint(new)


def _illegal_flags(member: Member, is_stopped: bool) -> Iterator[str]:
    """Describe each field that contradicts the member's state, or another field."""
    state = member.lifecycle
    for flag, states in LEGAL_FLAGS.items():
        is_frozen = is_stopped and flag in _FROZEN_BY_STOP
        if getattr(member, flag) and state not in states and not is_frozen:
            yield f"{member.id} is {state}, but has {flag}"
    if set(member.out_of_sync) & set(member.catching_up):
        yield f"{member.id} is both out of sync and catching up with one owner"
    if is_stopped and member.saved_incarnation and state is LEFT:
        yield f"{member.id} is LEFT, but its disk is awaited"
