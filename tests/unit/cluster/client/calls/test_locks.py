"""Locks at the client: their time runs from the request, not from the answer."""

from __future__ import annotations

from asyncio import CancelledError
from contextlib import suppress
from typing import Any

import pytest

from tiercluster.cluster.client.calls import holds
from tiercluster.cluster.client.calls.holds import RENEW_S
from tiercluster.cluster.client.calls.locks import MIN_LOCK_S, LockState
from tiercluster.cluster.errors import DeadlineExceeded
from tiercluster.cluster.protocol.messages import LOCK_LEASE_S

from .owner import Owner, calls


def test_a_lock_that_ended_before_its_answer_came_is_not_held(owner: Owner) -> None:
    lock = LockState(calls(), "x", 0.5)
    owner.late_s = 0.6
    assert not owner.run(lock.acquire(0))
    assert lock.version == 0
    owner.late_s = 0.0
    assert owner.run(lock.acquire(0))
    owner.late_s = 0.6
    assert not owner.run(lock.extend(None))


def test_a_lock_too_short_to_be_held_is_an_error_and_no_wait_without_end(owner: Owner) -> None:
    owner.late_s = 2 * MIN_LOCK_S
    with pytest.raises(DeadlineExceeded, match="expires before it is confirmed"):
        owner.run(LockState(calls(), "x", MIN_LOCK_S).acquire(None))


def test_a_second_acquire_that_fails_forgets_nothing(owner: Owner) -> None:
    lock = LockState(calls(), "x", 30)
    assert owner.run(lock.acquire(0))
    assert not owner.run(lock.acquire(0))
    assert lock.version == 1
    assert owner.run(lock.release())
    assert not owner.held


def fail(owner: Owner, script: Any, error: BaseException, *, is_applied: bool = True) -> Any:
    """The first request of the script is sent, and returned; its answer is not seen."""
    step = next(script)
    step.sends, step.until = 1, owner.now + 1.0
    if is_applied:
        owner.answer(step)
        step.answers = [None]

    def go_on() -> None:
        owner.answer(script.throw(error))
        owner.run(script)

    with pytest.raises(type(error)):
        go_on()
    return step


def test_a_cancelled_acquire_releases_what_it_may_have_got(owner: Owner) -> None:
    fail(owner, LockState(calls(), "x", 600).acquire(0), CancelledError())
    assert not owner.held


def test_a_request_that_is_sent_just_after_its_cancellation_leaves_no_lock(owner: Owner) -> None:
    api = calls()
    script = LockState(api, "x", 600).acquire(0)
    step: Any = next(script)
    step.until = owner.now + 1.0
    with suppress(CancelledError):
        owner.answer(script.throw(CancelledError()))
        owner.run(script)
    owner.answer(step)
    owner.run(api.holds.tend())
    assert not owner.held


def test_a_grant_that_comes_after_its_call_has_failed_is_released(owner: Owner) -> None:
    api = calls()
    late = fail(owner, LockState(api, "x", 600).acquire(0), DeadlineExceeded(), is_applied=False)
    owner.run(api.holds.tend())
    owner.answer(late)
    assert owner.held
    owner.now += 2 * RENEW_S
    for _ in range(2):
        owner.run(api.holds.tend())
    assert not owner.held
    assert not api.holds


@pytest.mark.parametrize("is_repeated", [True, False])
def test_a_release_that_failed_is_made_up_for(owner: Owner, is_repeated: bool) -> None:
    api = calls()
    lock = LockState(api, "x", 600)
    assert owner.run(lock.acquire(0))
    fail(owner, lock.release(), DeadlineExceeded(), is_applied=False)
    assert lock.version == 0
    owner.run(lock.release() if is_repeated else api.holds.tend())
    assert not owner.held
    assert not lock.is_lost


def test_an_extension_whose_answer_was_not_seen_does_not_lose_the_lock(owner: Owner) -> None:
    lock = LockState(calls(), "x", 600)
    assert owner.run(lock.acquire(0))
    fail(owner, lock.extend(None), CancelledError())
    assert owner.run(lock.extend(None))
    assert lock.version == 3


@pytest.mark.parametrize(("silent_s", "is_sure"), [(2 * RENEW_S, True), (LOCK_LEASE_S, False)])
def test_a_lock_is_put_back_after_a_crash_and_counts_as_lost_if_that_was_late(
    owner: Owner, silent_s: float, is_sure: bool
) -> None:
    api = calls()
    lock = LockState(api, "x", 2)
    assert owner.run(lock.acquire(0))
    assert not api.holds
    assert owner.run(lock.extend(600))
    held, owner.held, owner.takes_back = owner.held, {}, True
    owner.now += silent_s
    for _ in range(2):
        owner.run(api.holds.tend())
    assert owner.held == held
    assert owner.run(lock.extend(None)) is is_sure
    assert bool(owner.held) is is_sure


def test_a_lock_that_its_owner_still_has_is_not_lost_by_any_silence(owner: Owner) -> None:
    api = calls()
    lock = LockState(api, "x", 600)
    assert owner.run(lock.acquire(0))
    owner.now += 500
    owner.run(api.holds.tend())
    assert owner.run(lock.extend(None))
    assert owner.run(lock.release())


def test_the_child_of_a_fork_leaves_the_locks_of_its_parent_alone(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = calls()
    assert owner.run(LockState(api, "x", 600).acquire(0))
    monkeypatch.setattr(holds, "process", lambda: (0, 0))
    owner.now += RENEW_S
    assert list(api.holds.tend()) == []
    assert not api.holds


def test_a_release_that_was_answered_is_repeated_without_hurry(owner: Owner) -> None:
    """Else each of many releases would start a round for all the others."""
    api, alarms = calls(), list[bool]()
    api.holds = holds.Holds(alarms.append)
    lock = LockState(api, "x", 600)
    assert owner.run(lock.acquire(0))
    owner.now += RENEW_S
    owner.run(api.holds.tend())
    assert owner.run(lock.release())
    assert api.holds
    assert not any(alarms)
    fail(owner, lock.acquire(0), DeadlineExceeded())
    assert alarms[-1]


def test_only_so_many_locks_wait_to_be_released(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holds, "MAX_GIVEN_UP", 2)
    api = calls()
    for name in "abc":
        fail(owner, LockState(api, name, 600).acquire(0), DeadlineExceeded())
    owner.run(api.holds.tend())
    assert len(owner.held) == 1
