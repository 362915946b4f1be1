"""The schedule derives all that the shard asks of its background work from one list."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import settings
from tiercluster.node.common.jobs import Job, Schedule, ScheduledJob, Work
from tiercluster.node.shard.engine import ShardEngine


class Busy(Job):
    def __init__(self, name: str, ticks: list[str]) -> None:
        self._name = name
        self._ticks = ticks

    @property
    def is_busy(self) -> bool:
        return True

    def tick(self, now: float) -> None:
        self._ticks.append(self._name)


def test_a_tick_keeps_the_order_and_a_brief_one_runs_only_the_brief_jobs() -> None:
    ticks: list[str] = []
    schedule = Schedule(
        (
            ScheduledJob(Busy("first", ticks)),
            ScheduledJob(Busy("paused", ticks), is_paused=lambda now: now < 5),
            ScheduledJob(Busy("brief", ticks), is_brief=True),
        )
    )
    schedule.tick(0)
    schedule.tick_briefly(5)
    schedule.tick(5)
    assert ticks == ["first", "brief", "brief", "first", "paused", "brief"]


@pytest.mark.parametrize(
    ("under_way", "is_busy", "allows_brief_tick"),
    [
        ((), False, True),
        ((Work.APART,), False, True),
        ((Work.WAIT,), True, True),
        ((Work.TRANSFER,), True, False),
        ((Work.TRANSFER, Work.REPAIR), True, True),
        ((Work.TASK, Work.REPAIR), True, False),
    ],
)
def test_the_work_under_way_decides_which_ticks_are_needed(
    under_way: tuple[Work, ...], is_busy: bool, allows_brief_tick: bool
) -> None:
    schedule = Schedule(
        [ScheduledJob(Job()), *(ScheduledJob(Busy("", []), work) for work in under_way)]
    )
    assert (schedule.is_busy, schedule.allows_brief_tick) == (is_busy, allows_brief_tick)


def test_every_job_of_the_engine_is_in_its_schedule() -> None:
    engine = ShardEngine(settings(), "boot")
    built = {id(job): name for name, job in vars(engine).items() if isinstance(job, Job)}
    listed = {id(turn.job) for turn in engine._list_jobs()}  # noqa: SLF001 - the list is the subject
    assert [name for job, name in built.items() if job not in listed] == ["jobs"]
