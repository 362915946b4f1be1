"""The interface of a shard's background work, and the schedule that runs it.

A shard has one thread. Everything that it does apart from answering requests is a `Job`, which
advances by a small step at each *tick*. An idle shard ticks a few times a second, and a busy one
every `TICK_S` (`shard/core.py`). The idea is that of Garage's ``util/background/worker.rs``.

To add a job, derive from `Job`, and add one line to `ShardEngine._list_jobs`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from operator import attrgetter
from typing import NamedTuple

Counters = tuple[tuple[str, int], ...]

_is_busy = attrgetter("is_busy")


class Job:
    """One kind of background work. A subclass overrides only the methods that it needs."""

    __slots__ = ()

    def tick(self, now: float) -> None:
        """Check the job's timeouts, and advance its work by one small step."""

    @property
    def is_busy(self) -> bool:
        """Whether work is under way that needs frequent ticks."""
        return False

    def is_ready(self, now: float) -> bool:
        """Return whether the next step can follow at once, so that the shard must not sleep."""
        return False

    def held_up(self, seconds: float) -> None:
        """Extend the job's timeouts by a time in which the process did not run."""

    def counters(self) -> Counters:
        """Return the job's figures for the node's status, each with its name."""
        return ()


class Work(Enum):
    """What a job does while it is busy, which decides whether *brief* ticks are enough for it.

    A repair or a stream of persistent writes may last for hours. A whole tick for each of its small
    steps would cost the clients more than the work itself. So a brief tick runs only a few jobs.
    """

    TASK = auto()  # it needs whole ticks
    WAIT = auto()  # it waits for the disk, and brief ticks are enough
    REPAIR = auto()  # it restores missing copies, and brief ticks are enough
    # It waits for a peer, or for a write to the log. That is part of a REPAIR if one is under way,
    # and otherwise counts as a TASK.
    TRANSFER = auto()
    # Requests depend on it. `ShardCore` asks it directly, and ticks it apart from the other jobs.
    APART = auto()


class ScheduledJob(NamedTuple):
    """A job's place in the `Schedule`.

    Attributes:
        is_brief: The job also runs in brief ticks. Without this it runs only in whole ticks, which
            may be `FULL_TICK_S` apart unless its ``work`` is a TASK.
        is_paused: Tells, given the time, whether a whole tick must skip the job. Such a job must
            not override `Job.is_ready`, or the shard would spin during the pause.
    """

    job: Job
    work: Work = Work.TASK
    is_brief: bool = False
    is_paused: Callable[[float], bool] | None = None


class Schedule(Job):
    """Runs jobs in a fixed order, and answers for all of them together."""

    def __init__(self, scheduled_jobs: Sequence[ScheduledJob]) -> None:
        self._scheduled_jobs = scheduled_jobs
        # These two are asked after most requests, so they leave out the jobs that always say no.
        asked = [scheduled.job for scheduled in scheduled_jobs if scheduled.work is not Work.APART]
        self._may_be_busy = [job for job in asked if type(job).is_busy is not Job.is_busy]
        self._may_be_ready = [job for job in asked if type(job).is_ready is not Job.is_ready]

    def tick(self, now: float) -> None:
        for scheduled in self._scheduled_jobs:
            if not (scheduled.is_paused and scheduled.is_paused(now)):
                scheduled.job.tick(now)

    def tick_briefly(self, now: float) -> None:
        """Run only the deadlines and the repair of missing copies."""
        for scheduled in self._scheduled_jobs:
            if scheduled.is_brief:
                scheduled.job.tick(now)

    @property
    def is_busy(self) -> bool:
        return any(map(_is_busy, self._may_be_busy))

    @property
    def allows_brief_tick(self) -> bool:
        """Whether brief ticks are enough for all the `Work` that is under way."""
        under_way = {scheduled.work for scheduled in self._scheduled_jobs if scheduled.job.is_busy}
        if Work.TASK in under_way:
            return False
        return Work.REPAIR in under_way or Work.TRANSFER not in under_way

    def is_ready(self, now: float) -> bool:
        return any(job.is_ready(now) for job in self._may_be_ready)

    def held_up(self, seconds: float) -> None:
        for scheduled in self._scheduled_jobs:
            scheduled.job.held_up(seconds)

    def counters(self) -> Counters:
        return tuple(
            counter for scheduled in self._scheduled_jobs for counter in scheduled.job.counters()
        )
