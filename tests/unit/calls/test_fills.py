"""A value that was computed after a miss never replaces a usable persistent one."""

from __future__ import annotations

import pytest

from tests.harness.memory_node import Memory
from tiercluster.memoize.calls.single_flight import get_or_set
from tiercluster.operations.operations import FillOp, GetOp, Operation
from tiercluster.values.serialization import NO_METADATA

KEY = b"\0k"


def store_invalidated(memory: Memory) -> None:
    memory.run(memory.api.set("k", "old", None, ["tag"]))
    memory.run(memory.api.tags.invalidate("tag"))


def store_undecodable(memory: Memory) -> None:
    _, flags = memory.api.values.encode("")
    memory.run(memory.api.put_entry(KEY, None, flags, b"\xff"))


BEFORE = {
    "absent": lambda memory: None,
    "invalidated": store_invalidated,
    "undecodable": store_undecodable,
}


@pytest.mark.parametrize("before", BEFORE)
def test_the_second_of_two_racing_callers_leaves_a_persistent_entry_alone(
    memory: Memory, before: str
) -> None:
    BEFORE[before](memory)
    entries = []

    def lose_the_race() -> str:
        first = get_or_set(memory.api, "k", "first", None, None, persist=True)
        assert memory.run(first) == "first"
        entries.append(memory.entries[KEY])
        return "second"

    assert memory.run(get_or_set(memory.api, "k", lose_the_race, None, None)) == "second"
    assert memory.run(memory.api.get("k", None)) == "first"
    assert entries == [memory.entries[KEY]]


def test_a_later_result_replaces_one_that_is_not_persistent(memory: Memory) -> None:
    """The earlier caller may have read its source before a change, and missed the key's delete."""

    def compute() -> str:
        memory.run(get_or_set(memory.api, "k", "outdated", None, None))
        return "current"

    memory.run(get_or_set(memory.api, "k", compute, None, None))
    assert memory.run(memory.api.get("k", None)) == "current"


def test_a_retry_keeps_any_usable_value(memory: Memory) -> None:
    memory.run(memory.api.set("k", "newer", None))
    memory.run(memory.api.fill("k", "retried", None, NO_METADATA, is_retry=True))
    assert memory.run(memory.api.get("k", None)) == "newer"


def test_a_value_that_was_invalidated_during_the_computation_is_replaced(memory: Memory) -> None:
    def compute() -> str:
        store_invalidated(memory)
        return "new"

    memory.run(get_or_set(memory.api, "k", compute, None, None))
    assert memory.run(memory.api.get("k", None)) == "new"


def test_a_plain_miss_takes_one_read_and_one_write(memory: Memory) -> None:
    memory.run(get_or_set(memory.api, "k", "value", None, None))
    assert [type(step) for step in memory.steps if isinstance(step, Operation)] == [GetOp, FillOp]
