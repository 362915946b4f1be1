"""GETDEL, whatever the cluster answers to its operations."""

from __future__ import annotations

from tiercluster.cluster.session.operation import Operation
from tiercluster.node.redis.changes import NOTHING, BoundedRead, Current, TakeOp, remove

KEY = b"\0k"


def removed(*versions: int) -> tuple[Current | None, list[int]]:
    """What is returned if the reads find these versions, 0: none, and a deletion succeeds if the
    version is still the last one; and the versions that were to be deleted."""
    found, asked = list(versions), list[int]()
    steps = remove(KEY)
    operation: Operation = next(steps)
    try:
        while True:
            if isinstance(operation, BoundedRead):
                version = found.pop(0)
                if version:
                    operation.datas, operation._metas[0] = [b"v"], (version, None, 0)
            else:
                assert isinstance(operation, TakeOp)
                asked.append(operation.version or NOTHING)
                operation.found[0] = not found and operation.version != NOTHING
            operation = next(steps)
    except StopIteration as end:
        return end.value, asked


def test_what_is_there_is_given_once() -> None:
    before, asked = removed(5)
    assert before is not None
    assert (before.version, asked) == (5, [5])


def test_a_miss_is_believed_after_a_deletion_of_nothing() -> None:
    assert removed(0, 0) == (None, [NOTHING])


def test_what_shows_up_after_a_miss_is_given() -> None:
    before, asked = removed(0, 5)
    assert before is not None
    assert (before.version, asked) == (5, [NOTHING, 5])


def test_a_value_that_was_written_meanwhile_is_given_instead() -> None:
    before, asked = removed(5, 6)
    assert before is not None
    assert (before.version, asked) == (6, [5, 6])
