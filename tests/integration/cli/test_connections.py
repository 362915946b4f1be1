"""Asking the members of a large cluster for their status."""

from __future__ import annotations

import threading
from unittest.mock import Mock

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.cli.connections import MAX_CONCURRENT, read_statuses
from tiercluster.tiermap import Member


def test_all_members_are_asked_but_only_so_many_at_once() -> None:
    members = [Member(f"n{n}", f"host:{n}") for n in range(1, 1 + 8 * MAX_CONCURRENT)]
    together, askers = threading.Barrier(MAX_CONCURRENT, timeout=WAIT_TIMEOUT_S), set()

    def status_of(node: str) -> str:
        askers.add(threading.current_thread())
        together.wait()
        return node

    assert read_statuses(Mock(status_of=status_of), members) == {m.id: m.id for m in members}
    assert len(askers) == MAX_CONCURRENT
