"""A client's near cache: the real copies and the real feed, in the place of its thread.

A copy that may be served is judged like a read that began one lease ago. So a change of a watched
key must be followed by its invalidation, or by the end of the lease.
"""

from __future__ import annotations

from typing import Any

from tiercluster.cluster.near_cache.feed import NearFeed
from tiercluster.cluster.near_cache.near_cache import NearState
from tiercluster.cluster.session.members import Members
from tiercluster.cluster.session.operations import WatchOp
from tiercluster.node.shard.near_cache import NEAR_LEASE_S
from tiercluster.store.interface import ABSENT

from .checkers import MAX_DRIFT, Checkers
from .client_model import MIN_SLEEP_S, SimClient
from .fake_zmq import FakeContext
from .loop import Loop
from .network import Network
from .promises import INF, Call
from .workload import batch_of

COPIES = 24


class _AsItIs:
    def decode(self, data: bytes, flags: int, encoded_key: bytes) -> bytes:
        return data


class NearReader:
    """It lives in the process of ``client``, until `stop`, and never writes."""

    def __init__(
        self,
        loop: Loop,
        network: Network,
        checkers: Checkers,
        client: SimClient,
        seeds: tuple[str, ...],
    ) -> None:
        self._loop, self._checkers, self._client = loop, checkers, client
        self._own = own = NearState(COPIES, _AsItIs())
        self._feed = own.feed = feed = NearFeed(seeds, None, own.copies, own.lock)
        feed.client = b"near    "
        feed._audit_at = INF  # it draws from the real random source
        context: Any = FakeContext(network, client, self._wake)
        self._members = Members(context, seeds, None, feed.client)
        self._turn_at = INF
        self._is_on = True
        self._wake()

    def stop(self) -> None:
        self._is_on = False

    def read(self, keys: list[bytes], timeout_s: float) -> None:
        """Judge all copies, and fetch those of these keys that have none."""
        client, copies, now = self._client, self._own.copies, self._client.clock()
        for key, version, node in copies.copies(now):
            self._judge(key, version, node, copies.find(key, now))
        self._feed.reads += 1
        keys = [key for key in keys if copies.find(key, now) is ABSENT]
        if keys and self._feed.may_watch:
            operation = WatchOp(keys, self._feed.client, now, copies.begin_read())
            call = batch_of(client.name, "get", keys)
            client.begin(operation, call, timeout_s, lambda _: self._own.keep(operation))

    def _judge(self, key: bytes, version: int, node: str, value: bytes) -> None:
        call = Call("near", "get", key, outcome="ok", version=version, read=value, node=node)
        call.began, call.ended = self._loop.now - NEAR_LEASE_S * (1 + MAX_DRIFT), self._loop.now
        self._checkers.reached.add("near hit")
        self._checkers.promises.judge(call)

    def _wake(self, delay_s: float = 0.0) -> None:
        at = self._loop.now + delay_s
        if self._is_on and at < self._turn_at:
            self._turn_at = at
            self._loop.at(at, self._turn, at)

    def _turn(self, at: float) -> None:
        if at != self._turn_at:
            return
        self._turn_at, pause_s = INF, NEAR_LEASE_S / 4
        if self._client.is_running:
            pause_s = self._feed.turn(self._members, self._client.clock())
        self._wake(max(pause_s, MIN_SLEEP_S))
