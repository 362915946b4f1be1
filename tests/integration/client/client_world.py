"""Helpers of the tests that run a client against fake nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.integration.fake_cluster import Answer, FakeCluster
from tiercluster import Client
from tiercluster.cluster.protocol.messages import (
    Kind,
    NearGrant,
    Request,
    Status,
    Values,
    Watched,
    WatchGet,
)
from tiercluster.node.near_cache import NEAR_LEASE_S


def connect_to_all(fake: FakeCluster, client: Client) -> None:
    for node in fake.nodes:
        client.set(fake.key_of(node), node)


def once(*answers: Answer | None, then: Callable[[Request], Answer | None]) -> Any:
    """A script: these answers first, then those of ``then``."""
    left = list(answers)
    return lambda request: left.pop(0) if left else then(request)


LEASE_MS = int(NEAR_LEASE_S * 1000)


class Coherent:
    """A fake node that grants leases, watches every key requested, and can lose invalidations."""

    def __init__(self, cluster: FakeCluster, node: str = "n1") -> None:
        self.node = cluster[node]
        self.subscription, self.seq, self.is_silent = 1, 0, False
        self.node.script(Kind.NEAR_LEASE, self._grant)
        self.node.script(Kind.WATCH_GET, self._read)

    def _grant(self, request: Request) -> Answer | None:
        if self.is_silent:
            return None
        return Status.OK, NearGrant(self.subscription, self.seq, LEASE_MS), b""

    def _read(self, request: Request) -> Answer:
        asked = request.fields
        assert isinstance(asked, WatchGet)
        status, values, body = self.node._get(_AsGet(asked.keys), b"")
        assert isinstance(values, Values)
        watched = Watched(
            values.sizes, values.flags, values.versions, values.ttls, self.subscription, self.seq
        )
        return status, watched, body


class _AsGet:
    meta = True

    def __init__(self, keys: tuple[bytes, ...]) -> None:
        self.keys = keys
