"""Helpers of the tests that run a client against fake nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.integration.fake_cluster import Answer, FakeCluster
from tiercluster import Client
from tiercluster.cluster.wire import Request


def connect_to_all(fake: FakeCluster, client: Client) -> None:
    for node in fake.nodes:
        client.set(fake.key_of(node), node)


def once(*answers: Answer | None, then: Callable[[Request], Answer | None]) -> Any:
    """A script: these answers first, then what ``then`` says."""
    left = list(answers)
    return lambda request: left.pop(0) if left else then(request)
