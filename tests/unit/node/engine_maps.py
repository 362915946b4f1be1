"""Applies tier maps to a `ShardEngine` that runs without a `ShardCore`, and so without a lease."""

from __future__ import annotations

from unittest.mock import Mock
from weakref import WeakKeyDictionary, proxy

from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.shard.map_steps import MapChange, MapStep, MapSteps
from tiercluster.tiermap import MapState

# The steps remember when the node has joined, so each engine keeps its own.
_STEPS = WeakKeyDictionary[ShardEngine, MapSteps]()


def apply_to_tiers(engine: ShardEngine, state: MapState, now: float) -> None:
    """Advance the engine's view to a map, and update its tiers but not its slots."""
    steps = _steps_of(engine)
    change = MapChange(old=engine.view.map, state=state, now=now)
    for step in _between(steps, first=steps.advance_view, last=steps.update_drains):
        step(change)


def apply_to_slots(
    engine: ShardEngine, incarnation: str, has_new_ownership: bool, now: float
) -> None:
    """Update the engine's slots and replication streams by the map in its view."""
    steps = _steps_of(engine)
    steps.ownership = Mock(incarnation=incarnation)
    view = engine.view
    change = MapChange(
        old=view.previous, state=view.state, now=now, has_new_ownership=has_new_ownership
    )
    for step in _between(steps, first=steps.forget_departed_owners, last=steps.commit_ledger):
        step(change)


def _steps_of(engine: ShardEngine) -> MapSteps:
    if engine not in _STEPS:
        unused = Mock(spec=[])
        _STEPS[engine] = MapSteps(
            engine=proxy(engine),
            ownership=unused,
            heartbeats=unused,
            subscribers=unused,
            update_gate=unused,
        )
    return _STEPS[engine]


def _between(steps: MapSteps, first: MapStep, last: MapStep) -> tuple[MapStep, ...]:
    in_order = steps.in_order()
    return in_order[in_order.index(first) : in_order.index(last) + 1]
