"""Assertions about a core's own state. A broken one stops the node.

Assert only what no input can falsify. Whatever a request, a peer's message, a map or a disk can
get wrong must be refused, clamped or ignored instead. Unlike ``assert``, these checks also run
under ``python -O``.

See docs/design/structure.md#invariants.
"""

from __future__ import annotations


class InvariantError(AssertionError):
    """An internal consistency check has failed: a bug has corrupted the node's in-memory state.

    Only a worker thread's outermost exception handler may catch this.
    """


def require(holds: bool, invariant: str) -> None:
    """Raise `InvariantError` unless the invariant holds.

    Code that runs for every request raises the error itself, to save the call.
    """
    if not holds:
        raise InvariantError(invariant)
