"""Waiting for sockets, in a greenlet that outlives a fork."""

from __future__ import annotations

import time

import pytest

from tiercluster.cluster.net import connection


def test_a_wait_that_began_before_a_fork_never_ends_in_the_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def sleep(_: float) -> None:
        raise TimeoutError

    monkeypatch.setattr(time, "sleep", sleep)
    connection.wait_for((), 0.0)
    monkeypatch.setattr(connection, "_wait", lambda *_: monkeypatch.setattr("os.getpid", lambda: 0))
    with pytest.raises(TimeoutError):
        connection.wait_for((), 0.0)
    monkeypatch.undo()
