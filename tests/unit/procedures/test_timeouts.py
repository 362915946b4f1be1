"""The timeout limits the wait for the cluster, not the time of a serializer or a function."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.harness.memory_node import Memory
from tests.harness.options import cluster_options
from tiercluster.contrib import procedures
from tiercluster.errors import DeadlineExceeded
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.operations.operations import Operation
from tiercluster.operations.steps import Procedure, Step, run
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.values.keys import Space

TIMEOUT_S = 1.0


class Slow:
    """The application's code, of which each part takes longer than the timeout."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def value(self, result: Any = "new") -> Any:
        self._memory.now += 2 * TIMEOUT_S
        return result

    def dumps(self, value: Any) -> bytes:
        return self.value(pickle.dumps(value))

    def loads(self, data: bytes) -> Any:
        return self.value(pickle.loads(data))

    def tags(self) -> Iterator[str]:
        yield self.value("t")


CALLS: dict[str, tuple[Callable[[Api, Slow], Procedure[Any]], Any]] = {
    "set": (lambda api, slow: api.set("k", "new", None, slow.tags()), True),
    "set_many": (lambda api, slow: api.set_many({"k": "a", "l": "b"}, None, slow.tags()), []),
    "add": (lambda api, slow: api.add("k", "new", None, slow.tags()), True),
    "add over an invalidated value": (lambda api, _: api.add("dead", "new", None, ["t"]), True),
    "get_many": (lambda api, _: api.get_many(["old", "dead"], {}), {"old": "old"}),
    "get_or_set": (lambda api, slow: get_or_set(api, "k", slow.value, None, True, ["t"]), "new"),
    "add of adapters": (lambda api, _: procedures.add(api, "k", "new", None), True),
    "add over a broken value": (lambda api, _: procedures.add(api, "broken", "new", None), True),
    "get_or_add": (
        lambda api, slow: procedures.get_or_add(api, "k", slow.value, None, ["t"]),
        "new",
    ),
}


def run_in_time(memory: Memory, procedure: Procedure[Any]) -> Any:
    def carry_out(step: Step) -> Any:
        if isinstance(step, Operation) and memory.now >= step.until:
            raise DeadlineExceeded("too late")
        return memory.carry_out(step)

    return run(procedure, carry_out)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", CALLS)
def test_the_code_of_the_application_does_not_use_up_the_timeout(memory: Memory, name: str) -> None:
    slow = Slow(memory)
    options = cluster_options("", None, slow, TIMEOUT_S, "raise")
    api = Api(options, Space(b""), Swallowed())
    memory.run(api.set("old", "old", None, ["t"]))
    memory.run(api.set("dead", "old", None, ["gone"]))
    memory.run(api.tags.invalidate("gone"))
    memory.run(api.put_entry(api.space.encode_key("broken"), None, api.values.encode("")[1], b"?"))
    call, result = CALLS[name]
    assert run_in_time(memory, call(api, slow)) == result
    assert not api.swallowed.counts()


@pytest.mark.parametrize("name", ["set", "set_many", "add"])
def test_the_operations_of_a_write_with_tags_share_one_timeout(memory: Memory, name: str) -> None:
    memory.late_s = 0.4 * TIMEOUT_S  # three operations make the tag, and the fourth is too late
    with pytest.raises(DeadlineExceeded):
        run_in_time(memory, CALLS[name][0](memory.api, Slow(memory)))
