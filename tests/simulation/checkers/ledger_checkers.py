"""What must be true of the ledgers themselves, whether or not a crash comes to show it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.operations.selectors import any_selects
from tiercluster.tiermap import Member, TierMap, process_of

from . import internals
from .promises import Violation

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

CURRENT = "a valid ledger is never older"
UNDELAYED = "only persistent keys wait for a ledger"
SETTLED = "a ledger catches up"


def judge_rows(
    nodes: list[SimNode], tier_map: TierMap, keys: Iterable[bytes], least: Mapping[bytes, int]
) -> None:
    """Check invariant I8: no holder's ledger could bring back a key older than ``least``."""
    for node in nodes:
        ledger = node.disk.ledger
        member = tier_map.member(node.name)
        if ledger is None or member is None or ledger.holding is None:
            continue
        awaited = member.saved_incarnation if tier_map.is_stopped else member.incarnation
        then = ledger.holding.map
        is_void = tier_map.distrusts_ledger(node.name, then)
        if is_void or process_of(awaited) not in ledger.processes:
            continue
        now = node.clock()
        wall = WallClock(node.wall() - now, f"boot {node.reboots}")
        for key in keys:
            version = ledger.older_version(key, least[key], wall, now)
            if version and _is_trusted(member, slot_of(key), then, tier_map):
                text = f"{node.name} has {key!r} v{version:#x}, and v{least[key]:#x} was told"
                raise Violation(CURRENT, text)


def _is_trusted(member: Member, slot: int, then: TierMap, now: TierMap) -> bool:
    """Return whether a ledger that was written under ``then`` would count after a crash of all."""
    name = member.id
    were = holders(then)[slot]
    are = holders(now)[slot]
    if were[:1] == are[:1] == (name,) and not now.invalidates_ledger(name, then):
        return True
    has_served = name in now.stop.served if now.is_stopped else member.serves
    has_held_on = has_served and now.has_kept_slots(name, then)
    return name in were and (now.holders_version <= then.version or has_held_on)


def judge_wait(node: SimNode, keys: Iterable[bytes], volatile: set[bytes]) -> None:
    """Check that an answer does not wait for the ledger if its keys were never persistent."""
    if all(key in volatile and not any_selects(internals.clearing(node), key) for key in keys):
        raise Violation(UNDELAYED, f"{node.name} holds an answer about {keys}")


def judge_settled(nodes: list[SimNode]) -> None:
    """Check that no ledger has work left, once the cluster has been healthy and idle."""
    for node in nodes:
        if work := internals.ledger_work(node):
            raise Violation(SETTLED, f"{node.name} is left with {work}")
