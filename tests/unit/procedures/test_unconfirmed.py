"""Unconfirmed invalidations: their limits, and their races with other calls, step by step."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.memory_node import Going, Memory
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.operations.operations import DeleteOp, GetOp, Patience, StoreOp, TouchOp
from tiercluster.operations.steps import Pause
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.procedures.unconfirmed import MAX_BULK_DELETES, MAX_KEYS, BulkDelete, Unconfirmed

AWAY, K, LONG_S = Unavailable("away"), b"\0k", 3600.0


class WithPending(Memory):
    """It has the key K."""

    def __init__(self) -> None:
        super().__init__("miss")
        self.unconfirmed = Unconfirmed(remembers=True)
        self.api = Api(self.api.options, self.api.space, Swallowed(self.unconfirmed))
        self.run(self.api.set("k", 1, None))

    def failing(self, procedure: Any) -> Any:
        self.fails = dict.fromkeys((DeleteOp, GetOp, StoreOp, TouchOp), AWAY)
        try:
            return self.run(self.api.errors.or_miss(procedure, None))
        finally:
            self.fails = {}

    def writing(self, timeout: float = LONG_S) -> Going:
        return Going(
            self, self.unconfirmed.guarded(StoreOp(Mode.SET, [K], [b"2"], b"\0", None), timeout)
        )


def test_too_many_unconfirmed_keys_raise_and_none_is_forgotten() -> None:
    memory = WithPending()
    api = memory.api
    memory.failing(api.delete_many(map(str, range(MAX_KEYS))))
    memory.failing(api.delete("7", None))  # takes no more room
    for procedure in (api.delete("k", None), api.set("k", 2, None)):
        with pytest.raises(Unavailable, match=f"at most {MAX_KEYS} keys"):
            memory.failing(procedure)
    assert len(memory.unconfirmed.pending) == MAX_KEYS
    assert memory.failing(get_or_set(api, "other", lambda: "made", None, None)) == "made"


def test_the_delete_before_a_write_is_as_hurried_as_the_write() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", None))
    write = StoreOp(Mode.SET, [K], [b"2"], b"\0", None)
    write.patience = Patience.HURRIED
    delete = next(memory.unconfirmed.guarded(write, LONG_S))
    assert (type(delete), delete.patience) == (DeleteOp, Patience.HURRIED)


def test_prefixes_and_patterns_have_a_limit_of_their_own() -> None:
    memory = WithPending()
    sweep = BulkDelete(lambda _: False, lambda: memory.api.delete("k", None))
    for name in range(MAX_BULK_DELETES):
        memory.unconfirmed.add_pending_bulk_delete(AWAY, name, sweep)
    with pytest.raises(Unavailable, match=f"at most {MAX_BULK_DELETES} prefixes"):
        memory.unconfirmed.add_pending_bulk_delete(AWAY, "one more", sweep)


def test_a_failed_call_that_invalidates_nothing_is_not_remembered() -> None:
    memory = WithPending()
    memory.failing(get_or_set(memory.api, "k", lambda: "made", None, None))
    memory.failing(memory.api.touch("k", 60))
    assert not memory.unconfirmed.pending


def test_a_read_that_began_before_the_delete_was_confirmed_is_a_miss() -> None:
    memory, read = WithPending(), GetOp([K])
    memory.failing(memory.api.delete("k", None))
    reading, writing = Going(memory, memory.unconfirmed.guarded(read, LONG_S)), memory.writing()
    for caller in (reading, writing, writing, reading):
        caller.step()
    assert not memory.unconfirmed.pending
    assert (reading.is_done, read.datas) == (True, [None])


def test_a_write_waits_for_a_delete_of_its_key_that_is_under_way() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", None))
    first, second = memory.writing(), memory.writing()
    memory.steps.clear()
    first.step()
    with pytest.raises(DeadlineExceeded):
        memory.writing(timeout=0.0).step()
    for caller in (second, first, second):
        caller.step()
    assert list(map(type, memory.steps)) == [DeleteOp, Pause, StoreOp, StoreOp]


def test_a_write_waits_for_a_delete_that_was_cancelled_and_may_still_arrive() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", None))
    cancelled = memory.unconfirmed.guarded(TouchOp([K], 60), LONG_S)
    assert isinstance(next(cancelled), DeleteOp)
    with pytest.raises(KeyboardInterrupt):
        cancelled.throw(KeyboardInterrupt())
    memory.writing().step()
    assert isinstance(memory.steps[-1], Pause)


def test_a_write_does_not_wait_for_a_delete_that_has_failed() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", None))
    memory.failing(memory.unconfirmed.guarded(TouchOp([K], 60), LONG_S))
    memory.writing().step()
    assert K not in memory.entries


def test_a_delete_confirms_nothing_that_failed_after_it_was_sent() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", None))
    writing = memory.writing()
    writing.step()
    memory.failing(memory.api.delete("k", None))
    writing.step()
    assert memory.unconfirmed.hides(K)


def test_the_delete_of_a_version_spares_any_other() -> None:
    memory = WithPending()
    memory.failing(memory.api.delete("k", memory.entries[K].version + 1))
    memory.run(memory.unconfirmed.guarded(TouchOp([K], 60), LONG_S))
    assert K in memory.entries
    assert not memory.unconfirmed.pending
