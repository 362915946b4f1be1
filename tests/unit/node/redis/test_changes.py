"""GETDEL, whatever the cluster answers to its operations."""

from __future__ import annotations

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.client.session.operations import Operation
from tiercluster.cluster.protocol.messages import Kind, Mode, Reply, Status, Store, Values
from tiercluster.cluster.protocol.serialization import ValueCodec
from tiercluster.node.redis.changes import NO_VERSION, BoundedRead, Current, DeleteOnceOp, remove

KEY = b"\0k"


def removed(*versions: int) -> tuple[Current | None, list[int]]:
    """The result and the versions sent for deletion, if the reads find these versions (0: none) and
    a deletion succeeds only for the last one."""
    found, asked = list(versions), list[int]()
    steps = remove(KEY)
    operation: Operation = next(steps)
    try:
        while True:
            if isinstance(operation, BoundedRead):
                version = found.pop(0)
                if version:
                    values = Values((1,), b"\1", (version,), (None,), b"\0")
                    operation.read_reply((0,), Reply(Kind.GET, 1, 1, 1, Status.OK, values, b"v"))
            else:
                assert isinstance(operation, DeleteOnceOp)
                asked.append(operation.version or NO_VERSION)
                operation.found[0] = not found and operation.version != NO_VERSION
            operation = next(steps)
    except StopIteration as end:
        return end.value, asked


@pytest.mark.parametrize(
    ("versions", "expected"),
    [((5,), [5]), ((0, 5), [NO_VERSION, 5]), ((5, 6), [5, 6])],
    ids=["there at once", "shows up after a miss", "written meanwhile"],
)
def test_getdel_returns_the_version_that_it_deleted(
    versions: tuple[int, ...], expected: list[int]
) -> None:
    before, asked = removed(*versions)
    assert before is not None
    assert (before.version, asked) == (versions[-1], expected)


def test_getdel_confirms_a_miss_with_a_conditional_delete() -> None:
    assert removed(0, 0) == (None, [NO_VERSION])


@pytest.mark.parametrize("command", ["GETDEL k", "GETSET k v", "SET k v GET", "GETEX k EX 9"])
def test_a_command_that_fails_for_the_type_of_a_value_changes_nothing(command: str) -> None:
    world, (empty_list, flags) = RedisWorld(), ValueCodec("cbor").encode([])
    world.core.ask(99, Store(Mode.SET, (b"\0k",), (1,), bytes((flags,)), (None,)), empty_list)
    assert "WRONGTYPE" in str(world.play(command))
    assert (world.play("TYPE k"), world.play("TTL k")) == ("object", -1)
