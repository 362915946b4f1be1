"""Locks as the contract names them: the same tests for Client and AsyncClient."""

from __future__ import annotations

import gc
import threading
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.stores import StoreUnderTest
from tiercluster import errors

SOON_S = 0.02  # a busy host cannot grant so short a lock in time, but it can shorten one to this


def test_a_lock_has_one_holder(client: Any) -> None:
    first, second = client.lock("l", ttl=30), client.lock("l", ttl=30, wait=0)
    assert first.acquire() is True
    assert first.locked() is True
    assert second.acquire() is False
    assert second.acquire(timeout=0.05) is False
    with pytest.raises(errors.DeadlineExceeded), second:
        pass
    assert second.release() is False
    assert first.release() is True
    assert first.locked() is False
    assert first.release() is False
    with second as held:
        assert held.fence > 0


def test_the_fence_of_a_lock_grows(client: Any) -> None:
    fences = []
    for _ in range(3):
        with client.lock("l") as lock:
            fences.append(lock.fence)
            assert lock.extend() is True
            fences.append(lock.fence)
    assert fences == sorted(set(fences))


def test_a_lock_that_expired_is_lost(client: Any) -> None:
    lost = client.lock("l", ttl=600)
    assert lost.acquire() is True
    lost.extend(SOON_S)
    assert client.lock("l", wait=30).acquire() is True
    assert lost.extend() is False
    assert lost.release() is False


def outlive(client: Any, name: str) -> Any:
    """Hold a lock until another has it."""
    with client.lock(name, ttl=600) as lock:
        lock.extend(SOON_S)
        assert client.lock(name, wait=30).acquire() is True
        return lock.extend()


def outlive_and_fail(client: Any) -> None:
    with client.lock("m", ttl=600) as lock:
        lock.extend(SOON_S)
        assert client.lock("m", wait=30).acquire() is True
        raise KeyError("of the block")


def test_a_with_block_raises_if_its_lock_expired_inside_it(client: Any) -> None:
    with pytest.raises(errors.LockLost, match="ttl=600"):
        outlive(client, "l")
    with pytest.raises(KeyError, match="of the block"):
        outlive_and_fail(client)


def test_a_lock_that_is_released_inside_its_block_is_not_lost(client: Any) -> None:
    with client.lock("l", ttl=30) as lock:
        assert lock.release() is True


def test_locks_are_not_seen_among_the_data(client: Any) -> None:
    with client.lock("l"):
        assert list(client.scan()) == []
        assert client.clear() == 0
        assert client.lock("l", wait=0).acquire() is False


def test_every_valid_key_is_a_valid_lock_name(client: Any) -> None:
    with client.lock("x" * 1024), client.lock("x" * 1023 + "y", wait=0):
        assert client.lock("x" * 1024).locked() is True


def test_a_lock_that_a_failed_call_left_is_released_in_the_background(client: Any) -> None:
    lock = client.lock("l", ttl=600)
    assert lock.acquire() is True
    lock._state._hold.give_up()  # noqa: SLF001 - no call to these nodes can be made to fail
    wait_until(lambda: not lock.locked(), "the lock is released")


@pytest.mark.slow
def test_a_client_that_is_dropped_with_a_lock_leaves_no_thread(store: StoreUnderTest) -> None:
    def is_taken() -> bool:
        client = store.client()
        return client.lock("once", ttl=600).acquire(blocking=False)

    def has_ended() -> bool:
        gc.collect()
        return set(threading.enumerate()) <= before

    before = set(threading.enumerate())
    assert is_taken()
    wait_until(has_ended, "its thread has ended")
    assert not is_taken()
