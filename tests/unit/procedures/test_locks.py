"""A client releases its abandoned locks in the background, and remembers only so many of them."""

from __future__ import annotations

import pytest

from tiercluster.errors import Unavailable
from tiercluster.operations.operations import Operation
from tiercluster.operations.steps import run
from tiercluster.procedures import locks


def test_abandoned_locks_beyond_the_limit_are_left_to_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "MAX_ABANDONED", 2)
    registry = locks.LockRegistry()
    for key in (b"\1ka", b"\1kb", b"\1kc"):
        registry.release_later(locks.CacheLock(registry, key, 600, is_renewed=True))

    requested_keys = set[bytes]()

    def unreachable_node(operation: Operation) -> None:
        requested_keys.update(operation.keys)
        raise Unavailable

    run(registry.release_abandoned(timeout_s=1.0), unreachable_node)
    assert requested_keys == {b"\1ka", b"\1kb"}
