"""Waiting for sockets, in a greenlet that outlives a fork."""

from __future__ import annotations

import time
from unittest.mock import Mock

import pytest

from tiercluster.cluster.net import link as link_module


def test_a_wait_that_began_before_a_fork_never_ends_in_the_child(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def sleep(_: float) -> None:
        raise TimeoutError

    monkeypatch.setattr(time, "sleep", sleep)
    link_module.wait_for((), 0.0)
    forking = Mock(poll=lambda _: monkeypatch.setattr("os.getpid", lambda: 0))
    monkeypatch.setattr("tiercluster.platforms.polling.select", Mock(poll=lambda: forking))
    with pytest.raises(TimeoutError):
        link_module.wait_for((), 0.0)
    monkeypatch.undo()
