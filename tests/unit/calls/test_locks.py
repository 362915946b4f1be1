"""Locks at the client: their time runs from the request, not from the answer."""

from __future__ import annotations

from asyncio import CancelledError
from contextlib import suppress
from typing import Any

import pytest

from tests.harness.memory_node import Memory, calls
from tiercluster.calls import holds
from tiercluster.calls.holds import RENEW_S
from tiercluster.calls.locks import MIN_LOCK_S, LockState
from tiercluster.cluster.protocol.messages import LOCK_GRACE_S
from tiercluster.errors import DeadlineExceeded


def test_a_lock_that_ended_before_its_answer_came_is_not_held(memory: Memory) -> None:
    lock = LockState(calls(), "x", 0.5)
    memory.late_s = 0.6
    assert not memory.run(lock.acquire(0))
    assert lock.version == 0
    memory.late_s = 0.0
    assert memory.run(lock.acquire(0))
    memory.late_s = 0.6
    assert not memory.run(lock.extend(None))


def test_a_lock_too_short_to_be_held_raises_instead_of_waiting_forever(memory: Memory) -> None:
    memory.late_s = 2 * MIN_LOCK_S
    with pytest.raises(DeadlineExceeded, match="expires before it is confirmed"):
        memory.run(LockState(calls(), "x", MIN_LOCK_S).acquire(None))


def test_a_failed_second_acquire_keeps_the_lock(memory: Memory) -> None:
    lock = LockState(calls(), "x", 30)
    assert memory.run(lock.acquire(0))
    version = lock.version
    assert not memory.run(lock.acquire(0))
    assert lock.version == version > 0
    assert memory.run(lock.release())
    assert not memory.locks


def fail(memory: Memory, procedure: Any, error: BaseException, *, is_applied: bool = True) -> Any:
    """The first request of the script is sent, and returned; its answer is not seen."""
    step = next(procedure)
    step.sends, step.until = 1, memory.now + 1.0
    if is_applied:
        memory.carry_out(step)
        step.answers = [None]

    def go_on() -> None:
        memory.carry_out(procedure.throw(error))
        memory.run(procedure)

    with pytest.raises(type(error)):
        go_on()
    return step


def test_a_cancelled_acquire_releases_what_it_may_have_got(memory: Memory) -> None:
    fail(memory, LockState(calls(), "x", 600).acquire(0), CancelledError())
    assert not memory.locks


def test_a_request_that_is_sent_just_after_its_cancellation_leaves_no_lock(memory: Memory) -> None:
    api = calls()
    procedure = LockState(api, "x", 600).acquire(0)
    step: Any = next(procedure)
    step.until = memory.now + 1.0
    with suppress(CancelledError):
        memory.carry_out(procedure.throw(CancelledError()))
        memory.run(procedure)
    memory.carry_out(step)
    memory.run(api.holds.tend())
    assert not memory.locks


def test_a_grant_that_comes_after_its_call_has_failed_is_released(memory: Memory) -> None:
    api = calls()
    late = fail(memory, LockState(api, "x", 600).acquire(0), DeadlineExceeded(), is_applied=False)
    memory.run(api.holds.tend())
    memory.carry_out(late)
    assert memory.locks
    memory.now += 2 * RENEW_S
    for _ in range(2):
        memory.run(api.holds.tend())
    assert not memory.locks
    assert not api.holds


@pytest.mark.parametrize("is_repeated", [True, False])
def test_a_failed_release_is_retried(memory: Memory, is_repeated: bool) -> None:
    api = calls()
    lock = LockState(api, "x", 600)
    assert memory.run(lock.acquire(0))
    fail(memory, lock.release(), DeadlineExceeded(), is_applied=False)
    assert lock.version == 0
    memory.run(lock.release() if is_repeated else api.holds.tend())
    assert not memory.locks
    assert not lock.is_lost


def test_an_extension_whose_answer_was_not_seen_does_not_lose_the_lock(memory: Memory) -> None:
    lock = LockState(calls(), "x", 600)
    assert memory.run(lock.acquire(0))
    first = lock.version
    fail(memory, lock.extend(None), CancelledError())
    assert memory.run(lock.extend(None))
    assert [held.version for held in memory.locks.values()] == [lock.version] == [first + 2]


@pytest.mark.parametrize(("silent_s", "is_sure"), [(2 * RENEW_S, True), (LOCK_GRACE_S, False)])
def test_a_lock_is_put_back_after_a_crash_and_counts_as_lost_if_that_was_late(
    memory: Memory, silent_s: float, is_sure: bool
) -> None:
    api = calls()
    lock = LockState(api, "x", 2)
    assert memory.run(lock.acquire(0))
    assert not api.holds
    assert memory.run(lock.extend(600))
    held = memory.locks
    memory.cluster.restart("n1")
    memory.now += silent_s
    for _ in range(2):
        memory.run(api.holds.tend())
    assert memory.locks == held
    assert memory.run(lock.extend(None)) is is_sure
    assert bool(memory.locks) is is_sure


def test_a_lock_that_its_owner_still_has_is_not_lost_by_any_silence(memory: Memory) -> None:
    api = calls()
    lock = LockState(api, "x", 600)
    assert memory.run(lock.acquire(0))
    memory.now += 500
    memory.run(api.holds.tend())
    assert memory.run(lock.extend(None))
    assert memory.run(lock.release())


def test_the_child_of_a_fork_leaves_the_locks_of_its_parent_alone(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = calls()
    assert memory.run(LockState(api, "x", 600).acquire(0))
    monkeypatch.setattr(holds, "process", lambda: (0, 0))
    memory.now += RENEW_S
    assert list(api.holds.tend()) == []
    assert not api.holds


def test_a_release_that_was_answered_is_repeated_without_hurry(memory: Memory) -> None:
    """Else each of many releases would start a round for all the others."""
    api, alarms = calls(), list[bool]()
    api.holds = holds.Holds(alarms.append)
    lock = LockState(api, "x", 600)
    assert memory.run(lock.acquire(0))
    memory.now += RENEW_S
    memory.run(api.holds.tend())
    assert memory.run(lock.release())
    assert api.holds
    assert not any(alarms)
    fail(memory, lock.acquire(0), DeadlineExceeded())
    assert alarms[-1]


def test_locks_beyond_the_limit_are_not_released_later_and_are_counted(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holds, "MAX_GIVEN_UP", 2)
    api = calls()
    api.holds = holds.Holds(report=api.swallowed.note)
    for name in "abc":
        fail(memory, LockState(api, name, 600).acquire(0), DeadlineExceeded())
    memory.run(api.holds.tend())
    assert len(memory.locks) == 1
    assert api.swallowed.counts() == {"NotRemembered": 1}


@pytest.mark.parametrize(("wait", "said"), [(0, "is held by"), (2, "is still held after 2 s by")])
def test_a_lock_that_is_taken_says_how_long_we_waited(memory: Memory, wait: int, said: str) -> None:
    assert memory.run(LockState(memory.api, "a", 60).acquire(0))
    with pytest.raises(DeadlineExceeded, match=f"^lock 'a' {said} another client$"):
        memory.run(LockState(memory.api, "a", 60).enter(wait, "a"))
