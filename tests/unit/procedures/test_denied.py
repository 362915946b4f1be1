"""A client's background work in one namespace goes on when another is denied."""

from __future__ import annotations

import pytest

from tiercluster.common.clock import monotonic
from tiercluster.errors import AccessDenied, Unavailable
from tiercluster.operations.operations import DeleteOp, Operation, StoreOp, TouchOp
from tiercluster.operations.steps import run
from tiercluster.procedures import locks
from tiercluster.procedures.unconfirmed import Unconfirmed

KEYS = LOST, KEPT = b"\1ak", b"\1bk"


class Node:
    def __init__(self, denied: bytes = b"") -> None:
        self.denied, self.applied = denied, list[bytes]()

    def __call__(self, operation: Operation) -> None:
        operation.until = monotonic() + 60
        if self.denied in operation.keys:
            raise AccessDenied
        self.applied += operation.keys
        if isinstance(operation, StoreOp):
            operation.versions = [1] * len(operation.keys)
        elif isinstance(operation, TouchOp):
            operation.found = [True] * len(operation.keys)


def test_the_other_locks_are_still_renewed() -> None:
    held = locks.LockRegistry()
    for key in KEYS:
        run(locks.CacheLock(held, key, 600, is_renewed=True).acquire(), Node())
    run(held.maintain(), node := Node(LOST))
    assert node.applied == [KEPT, KEPT], "touched, and read"


def test_a_denied_lock_needs_no_release() -> None:
    held = locks.LockRegistry()
    with pytest.raises(AccessDenied):
        run(locks.CacheLock(held, LOST, 600, is_renewed=True).acquire(), Node(LOST))
    assert not held


def test_the_other_pending_deletes_are_still_applied() -> None:
    unconfirmed, node = Unconfirmed(remembers=True), Node(LOST)
    unconfirmed.add_pending(Unavailable(), KEYS)
    with pytest.raises(AccessDenied):
        run(unconfirmed.guarded(DeleteOp(KEYS), 60), node)
    assert (node.applied, unconfirmed.pending) == ([KEPT], {})
