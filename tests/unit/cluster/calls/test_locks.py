"""Locks at the client: their time runs from the request, not from the answer."""

from __future__ import annotations

import pytest

from tests.unit.cluster.calls.owner import Owner, calls
from tiercluster.cluster.calls.locks import MIN_LOCK_S, LockState
from tiercluster.cluster.errors import DeadlineExceeded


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
