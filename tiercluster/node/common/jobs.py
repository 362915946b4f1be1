"""Defines the interface of a node's background work, and the schedule that runs it in steps.

A shard has one thread. Everything that it does apart from answering requests is a `Job`, which
advances by a small step at each tick. An idle shard ticks a few times a second, and a busy one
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

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the job's timeouts by a time in which the process did not run."""

    def counters(self) -> Counters:
        """Return the job's figures for the node's status, each with its name."""
        return ()


class Work(Enum):
    """What a job does while it is busy, which decides whether *brief* ticks are enough for it.

    A repair or a stream of persistent writes may last for hours. A full tick for each of its small
    steps would cost the clients more than the work itself. So a brief tick runs only a few jobs.
    """

    TASK = auto()  # it needs full ticks
    WAIT = auto()  # it waits for the disk, and brief ticks are enough
    REPAIR = auto()  # it restores missing copies, and brief ticks are enough
    # It waits for a peer, or for a write to the log. That is part of a REPAIR if one is under way,
    # and otherwise counts as a TASK.
    TRANSFER = auto()
    # Requests depend on it. `ShardCore` asks it directly, and ticks it apart from the other jobs.
    APART = auto()


class ScheduledJob(NamedTuple):
    """A job, and how the `Schedule` runs it.

    Attributes:
        is_brief: The job also runs in brief ticks. Without this it runs only in full ticks, which
            may be `FULL_TICK_S` apart unless its ``work`` is a TASK.
        is_paused: Tells, given the time, whether a full tick must skip the job. Such a job must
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

        # `is_busy` and `is_ready` are evaluated after most requests. To keep them quick, they ask
        # only the jobs that override the default answer, which is False.
        jobs = [scheduled.job for scheduled in scheduled_jobs if scheduled.work is not Work.APART]
        self._may_be_busy = [job for job in jobs if type(job).is_busy is not Job.is_busy]
        self._may_be_ready = [job for job in jobs if type(job).is_ready is not Job.is_ready]

    def tick(self, now: float) -> None:
        """Run a full tick: one step of every job that is not paused."""
        for scheduled in self._scheduled_jobs:
            if scheduled.is_paused is not None and scheduled.is_paused(now):
                continue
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
        work_in_progress = {
            scheduled.work for scheduled in self._scheduled_jobs if scheduled.job.is_busy
        }
        if Work.TASK in work_in_progress:
            return False

        # A transfer needs full ticks, unless it is part of a repair.
        return Work.TRANSFER not in work_in_progress or Work.REPAIR in work_in_progress

    def is_ready(self, now: float) -> bool:
        return any(job.is_ready(now) for job in self._may_be_ready)

    def extend_timeouts(self, seconds: float) -> None:
        for scheduled in self._scheduled_jobs:
            scheduled.job.extend_timeouts(seconds)

    def counters(self) -> Counters:
        return tuple(
            counter for scheduled in self._scheduled_jobs for counter in scheduled.job.counters()
        )
