"""Clients that were never closed do not crash the program."""

from __future__ import annotations

import pytest

from tests.harness.process import python_output
from tests.harness.served_cluster import ServedCluster

_PROGRAM = """
import asyncio, gc, sys, threading
from tiercluster import AsyncClient, Client
address, kind = sys.argv[1:]

class Service:  # a cycle, as any object with a bound method in it
    def __init__(self, client):
        self.cache, self.handlers = client, [self.handle]
    def handle(self):
        return self.cache.get("k")

async def ask():
    return await AsyncClient(address, timeout=60).get("k")

def in_thread(loops):
    client = AsyncClient(address, timeout=60)
    async def often():
        for _ in range(100):
            await client.get("k")
    threads = [threading.Thread(target=asyncio.run, args=(often(),)) for _ in range(loops)]
    [t.start() for t in threads]
    [t.join() for t in threads]

match kind:
    case "cycle": Service(Client(address, timeout=60)).handle()
    case "failed": Client("127.0.0.1:9", timeout=0.3, on_error="miss").get("k")
    case "late": Client(address, timeout=1e-6, on_error="miss").get("k")
    case "asyncio": asyncio.run(ask())
    case "loops": in_thread(3)
gc.collect()
print("ended")
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cycle", "failed", "late", "asyncio", "loops"])
def test_a_client_that_is_dropped_does_not_hang_the_process(
    single: ServedCluster, kind: str
) -> None:
    assert python_output("-c", _PROGRAM, single.address, kind) == "ended\n"
