"""Redis clients through a death, a drain and a restart: the promise, and every increment."""

from __future__ import annotations

import json
import random
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.crew import Crew
from tests.harness.promise import Oracle, number_in, value_of
from tests.harness.redis_cluster import RedisClusterUnderTest

KEYS = 30
PAUSE_S = 0.002
CALM_S = 1.5  # before and after each fault


class RedisTraffic(Crew):
    """Each client writes its own keys and counter, and reads everybody's. It never retries an
    increment; an unanswered one counts as unknown."""

    def __init__(self, clients: list[Any]) -> None:
        self.oracle = Oracle()
        self.errors: list[str] = []
        self.added = [0] * len(clients)
        self.unknown = [0] * len(clients)
        super().__init__(*[partial(self._run, i, client) for i, client in enumerate(clients)])

    def _run(self, number: int, client: Any) -> None:
        rng = random.Random(number)
        while not self.over.is_set():
            try:
                self._step(number, client, rng)
            except redis.RedisError as error:
                self.errors.append(f"{type(error).__name__}: {error}")
            time.sleep(PAUSE_S)

    def _step(self, number: int, client: Any, rng: random.Random) -> None:
        own = f"{number}/{rng.randrange(KEYS)}"
        written = self.oracle.begin(own)
        if client.set(own, json.dumps(value_of(own, written))):
            self.oracle.acknowledge(own, written)
        other = f"{rng.randrange(len(self.added))}/{rng.randrange(KEYS)}"
        floor = self.oracle.floor(other)
        found = client.get(other)
        self.oracle.judge(other, floor, number_in(other, json.loads(found or "null")))
        self.unknown[number] += 1
        client.incr(f"count{number}")
        self.unknown[number] -= 1
        self.added[number] += 1


@pytest.mark.slow
def test_no_read_is_stale_and_no_increment_is_lost_or_counted_twice(tmp_path: Path) -> None:
    with RedisClusterUnderTest(tmp_path) as cluster:
        once = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 20}
        first, second = (redis.Redis(port=cluster.redis_port(n), **once) for n in ("n1", "n2"))
        routed = redis.RedisCluster(host="127.0.0.1", port=cluster.redis_port())
        traffic = RedisTraffic([first, second, routed])
        with traffic:
            time.sleep(CALM_S)
            cluster.kill("n3")
            time.sleep(CALM_S)
            cluster.restart("n3")
            cluster.wait_state("n3", "UP")
            assert cluster.cli("node", "drain", "n3").code == 0
            time.sleep(CALM_S)
            assert cluster.cli("node", "restore", "n3").code == 0
            time.sleep(CALM_S)
            assert cluster.stop("n3") == 0
            time.sleep(CALM_S)
        assert traffic.oracle.is_kept, traffic.oracle.breaches
        assert min(traffic.added) > 100
        for number, added in enumerate(traffic.added):
            counted = int(first.get(f"count{number}") or 0)
            assert added <= counted <= added + traffic.unknown[number]
        # Clients of the surviving nodes notice nothing, except for an increment in flight to the
        # dead node, whose outcome may be unknown.
        assert [error for error in traffic.errors if "not known" not in error] == []
        assert len(traffic.errors) <= len(traffic.added)
        for client in (first, second, routed):
            client.close()
