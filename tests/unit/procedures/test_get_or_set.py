"""`get_or_set` stores its value only if nobody has written or deleted the key meanwhile."""

from __future__ import annotations

import pytest

from tests.harness.memory_node import Memory
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.operations.operations import FillOp, GetOp, Operation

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
def test_the_second_of_two_racing_callers_leaves_the_entry_alone(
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


@pytest.mark.parametrize("before", BEFORE)
@pytest.mark.parametrize("lock", [None, True])
@pytest.mark.parametrize("persist", [False, True])
def test_a_delete_during_the_computation_wins(
    memory: Memory, before: str, lock: bool | None, persist: bool
) -> None:
    def compute() -> str:
        memory.run(memory.api.delete("k", None))
        return "outdated"

    BEFORE[before](memory)
    assert memory.run(get_or_set(memory.api, "k", compute, None, lock, (), persist)) == "outdated"
    assert memory.run(get_or_set(memory.api, "k", "current", None, lock)) == "current"


def test_a_write_during_the_computation_wins(memory: Memory) -> None:
    def compute() -> str:
        memory.run(memory.api.set("k", "newer", None))
        return "outdated"

    memory.run(get_or_set(memory.api, "k", compute, None, None))
    assert memory.run(memory.api.get("k", None)) == "newer"


def test_a_computation_that_raises_leaves_nothing_behind(memory: Memory) -> None:
    with pytest.raises(ZeroDivisionError):
        memory.run(get_or_set(memory.api, "k", lambda: 1 / 0, None, None))
    assert memory.run(memory.api.add("k", "value", None, (), None))


def test_a_plain_miss_takes_one_read_and_one_write(memory: Memory) -> None:
    memory.run(get_or_set(memory.api, "k", "value", None, None))
    assert [type(step) for step in memory.steps if isinstance(step, Operation)] == [
        GetOp,
        FillOp,
    ]
