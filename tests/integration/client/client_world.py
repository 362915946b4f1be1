"""Helpers of the tests that run a client against the cluster in memory."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.harness.memory_cluster import Answer, MemoryNode
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cluster.protocol.messages import (
    Kind,
    Request,
)


def connect_to_all(triple: ServedCluster, client: Client) -> None:
    for node in triple.nodes:
        client.set(triple.key_of(node), node)


@contextmanager
def patiently(client: Any) -> Iterator[None]:
    """Lift a client's short timeout, for the calls of a test that have to succeed."""
    options = client._options  # noqa: SLF001 - users cannot change a client's timeout
    short_timeout = options.timeout
    object.__setattr__(options, "timeout", WAIT_TIMEOUT_S)
    try:
        yield
    finally:
        object.__setattr__(options, "timeout", short_timeout)


def once(*answers: Answer | None, then: Callable[[Request], Answer | None]) -> Any:
    """A script: these answers first, then those of ``then``."""
    left = list(answers)
    return lambda request: left.pop(0) if left else then(request)


def lose(node: MemoryNode, *kinds: Kind) -> None:
    """No message of these kinds gets from the node to a client."""
    node.tamper = lambda reply: None if reply.kind in kinds else reply


def copied(client: Any) -> Any:
    return pickle.loads(pickle.dumps(client))
