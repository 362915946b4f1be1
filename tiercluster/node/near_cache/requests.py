"""Requests of clients with a near cache: watched reads and lease renewals."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.wire import (
    MISS,
    NearGrant,
    NearLease,
    Request,
    Result,
    Values,
    Watched,
    WatchGet,
)
from tiercluster.node.effects import Watching
from tiercluster.node.ownership.serving_lease import ServingLease

from .invalidation_table import InvalidationTable

# How long a near copy may be served after its client asked this node. Never longer than the node's
# own lease, so no copy is served once another node may own its key.
NEAR_LEASE_S = 0.4
_SUBSCRIPTION_BITS = 40


def first_subscription(token: str) -> int:
    """The first subscription number of a process, which is identified by ``token``."""
    return xxh3_64_intdigest(token.encode()) >> (64 - _SUBSCRIPTION_BITS) << 20


class IsOpen(Protocol):
    """The gate: whether data requests are served."""

    open: bool


class NearCacheRequests:
    def __init__(self, table: InvalidationTable, gate: IsOpen, lease: ServingLease) -> None:
        self._table = table
        self._gate = gate
        self._lease = lease

    def renew(self, request: Request, identity: bytes, now: float) -> NearGrant:
        """Renew a client's near-cache lease."""
        assert isinstance(request.fields, NearLease)
        watching = self._table.renew(request.client, identity, request.fields.subscription, now)
        valid_s = self._valid_s(now) if watching.subscription else 0.0
        return NearGrant(watching.subscription, watching.seq, int(valid_s * 1000))

    def _valid_s(self, now: float) -> float:
        """How long near copies may be served; 0 if this node serves without a lease (its quorum is
        lost)."""
        if not self._gate.open:
            return 0.0
        return max(0.0, min(NEAR_LEASE_S, self._lease.held_until - now))

    def watch(self, asked: WatchGet, slots: Sequence[int]) -> Watching:
        """Watch the keys; call this before they are read."""
        return self._table.watch(asked.watcher, asked.keys, slots)

    def found(self, asked: WatchGet, watching: Watching, fields: Result) -> None:
        """Stop watching keys that were not found; only for an answer that goes out at once."""
        if watching.added and isinstance(fields, Values) and MISS in fields.sizes:
            missing = [k for k, size in zip(asked.keys, fields.sizes, strict=True) if size == MISS]
            self._table.unwatch(asked.watcher, [k for k in missing if k in watching.added])


def watched(fields: Result, watching: Watching) -> Result:
    """Add the subscription and message number to a read's answer; leave other answers alone."""
    if not isinstance(fields, Values):
        return fields
    subscription, seq = watching.subscription, watching.seq
    return Watched(fields.sizes, fields.flags, fields.versions, fields.ttls, subscription, seq)
