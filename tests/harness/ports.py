"""Free loopback ports for tests that listen on them at once, and so need no reservation."""

from __future__ import annotations

from contextlib import ExitStack

from tiercluster.common.ports import reserved_ports


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(reserved_ports([0])) for _ in range(count)]


def free_block(size: int) -> int:
    """Return the first of ``size`` consecutive free ports."""
    with reserved_ports(range(size)) as first:
        return first
