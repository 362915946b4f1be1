"""Transactions of Redis clients at real nodes, while the owner of their keys is killed."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.cluster import wait_until
from tests.harness.crew import Crew
from tests.harness.redis_cluster import RedisClusterUnderTest

A, B = "{pair}a", "{pair}b"
ROUNDS = 50  # before the kill, and after it


class Counting(Crew):
    """Each client raises A and B together, by INCR or under WATCH, and reads both."""

    def __init__(self, clients: list[Any]) -> None:
        self.done = self.unknown = 0
        self.halves: list[object] = []
        self._lock = threading.Lock()
        ways = self._incr, self._watched
        super().__init__(*[partial(self._run, one, way) for one in clients for way in ways])

    def _run(self, client: Any, way: Any) -> None:
        while not self.over.is_set():
            try:
                way(client)
            except redis.WatchError:
                continue
            except redis.RedisError:
                with self._lock:
                    self.unknown += 1
            else:
                with self._lock:
                    self.done += 1

    def _incr(self, client: Any) -> None:
        self._judge(client.pipeline().incr(A).incrbyfloat(B, 1).execute())

    def _watched(self, client: Any) -> None:
        with client.pipeline() as pipeline:
            pipeline.watch(A, B)
            a, _ = self._judge(pipeline.mget(A, B))
            pipeline.multi()
            pipeline.mset({A: int(a) + 1, B: int(a) + 1}).execute()

    def _judge(self, pair: Any) -> Any:
        if int(pair[0]) != int(pair[1]):
            self.halves.append(pair)
        return pair


@pytest.mark.slow
def test_no_transaction_is_halved_lost_or_doubled_when_its_owner_dies(tmp_path: Path) -> None:
    with RedisClusterUnderTest(tmp_path, faults=False) as cluster:
        cluster.wait_until_stable()
        with cluster.client() as ours:
            owner = ours.explain(A).owner
        ports = [cluster.redis_port(node) for node in cluster.ports if node != owner]
        clients = [redis.Redis(port=port, retry=Retry(NoBackoff(), 0)) for port in ports]
        with clients[0], clients[1]:
            clients[0].mset({A: 0, B: 0})
            with Counting(clients) as counting:
                wait_until(lambda: counting.done > ROUNDS, "transactions succeed")
                cluster.kill(owner)
                enough = counting.done + ROUNDS
                wait_until(lambda: counting.done > enough, "they succeed at the next owner")
            a, b = map(int, clients[0].mget(A, B))
    assert (counting.halves, a) == ([], b)
    assert counting.done <= a <= counting.done + counting.unknown
