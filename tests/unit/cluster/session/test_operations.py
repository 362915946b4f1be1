"""What an operation's kind says about retrying it."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import Kind
from tiercluster.cluster.session.operations import ClusterOp, DeletePrefixOp, ScanOp
from tiercluster.operations import operations
from tiercluster.operations.operations import Operation


@pytest.mark.parametrize(
    ("operation", "is_write", "is_repeatable"),
    [
        (operations.GetOp, False, True),
        (operations.PeekOp, False, True),
        (ScanOp, False, True),
        (operations.StoreOp, True, True),
        (operations.DeleteOp, True, True),
        (operations.TouchOp, True, True),
        (DeletePrefixOp, True, True),
        (operations.OnceStoreOp, True, False),
        (operations.IncrOp, True, False),
    ],
)
def test_which_operations_write_and_which_may_be_repeated(
    operation: type[Operation], is_write: bool, is_repeatable: bool
) -> None:
    assert (operation.is_write, operation.is_repeatable) == (is_write, is_repeatable)


def test_a_new_operation_that_writes_is_not_repeated() -> None:
    class Append(ClusterOp):
        kind = Kind.STORE

    assert (Append.is_write, Append.is_repeatable) == (True, False)
