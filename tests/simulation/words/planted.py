"""Ways of saying what is not so. All but the last two were in the product once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple
from unittest.mock import patch

from tests.simulation.planted.planting import Plant, set_to, wrapped
from tiercluster.cli.admin import goals
from tiercluster.cli.admin.goals import Intent, Step, TierCondition
from tiercluster.cluster.protocol.node_status import TierReport
from tiercluster.node.monitoring.health import findings
from tiercluster.node.shard import status

from .world import DONE, NAMED, SAID, WELL


class Bug(NamedTuple):
    """A bug to plant, which the invariant ``found`` catches in the world of ``seed``."""

    plant: Plant
    seed: int
    found: str


def _changed(table: Any, rows: dict[Any, Any]) -> Plant:
    return lambda stack: stack.enter_context(patch.dict(table, rows))


def _steps(step: Step, wishes: tuple[Intent, ...], *standings: TierCondition) -> Plant:
    def row(standing: TierCondition) -> tuple[Step, ...]:
        return tuple(step if wish in wishes else goals.TABLE[standing][wish] for wish in Intent)

    return _changed(goals.TABLE, {standing: row(standing) for standing in standings})


def _repeats(original: Any) -> Any:
    def node_status(*known: Any) -> Any:
        said = original(*known)
        return replace(said, quorum=said.hears_quorum)

    return node_status


_RESTORES = (Intent.RESTORE, Intent.RESTORE_AND_WAIT)
_NOT_AWAITED = {kind: findings.RULES[kind]._replace(is_awaited=False) for kind in findings.TIER_OUT}

BUGS = {
    "a restore believes the map": Bug(
        _steps(
            Step.DONE, _RESTORES, TierCondition.UP, TierCondition.FAILING, TierCondition.UNCONFIRMED
        ),
        174,
        DONE,
    ),
    "a restore does not probe": Bug(_steps(Step.DONE, _RESTORES, TierCondition.UP), 175, DONE),
    "status --wait overlooks tiers": Bug(_changed(findings.RULES, _NOT_AWAITED), 4, DONE),
    "breakers are not read": Bug(set_to(TierReport, "is_tripped", value=False), 92, NAMED),
    "a claim of a quorum is repeated": Bug(wrapped(status, "node_status", _repeats), 11, DONE),
    "nothing is ever found": Bug(
        lambda stack: stack.enter_context(patch(f"{__package__}.world.findings", lambda _: [])),
        2,
        WELL,
    ),
    "a restore is never content": Bug(_steps(Step.WAIT, _RESTORES, TierCondition.UP), 0, SAID),
}


@contextmanager
def planted(name: str) -> Iterator[None]:
    with ExitStack() as stack:
        BUGS[name].plant(stack)
        yield
