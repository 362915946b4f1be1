"""Many calls at once, and writes with a replica, beside Redis: `python benchmarks/crowd.py`.

    64 gets      by one asyncio client, begun together: milliseconds for all of them
    16 clients   each a process of its own that reads one key after the other: calls a second
    replicated   one set that is answered when a second server has it, too: redis-py with `WAIT 1`
                 on a Redis with one replica, and a cluster of three nodes with two copies

All take turns, in rounds; the figures are medians. Values of 1 KiB. Needs redis-server on the PATH,
and `pip install 'tiercluster[bench]'`.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from peers import VALUE_BYTES, our_subject, redis_subject
from servers import free_port, server

GETS = 64
CLIENTS = 16
KEYS = [f"key{number}" for number in range(GETS)]
VALUE = os.urandom(VALUE_BYTES)
# What is compared, and by how much ours may be slower (0.5: it must be twice as fast).
AIMS = {"64 gets": 0.5, "16 clients": 1 / 0.8, "replicated": 2.0}

Measure = Callable[[float], float]


def asked_by(connect: Callable[[], Any], seconds: float, count: Any) -> None:
    """One of many clients: reads until the time is up."""
    client = connect()
    client.get(KEYS[0])
    done, until = 0, time.monotonic() + seconds
    while time.monotonic() < until:
        client.get(KEYS[done % GETS])
        done += 1
    with count.get_lock():
        count.value += done
    os._exit(0)  # nothing of the parent's is ours to close


def crowd(connect: Callable[[], Any]) -> Measure:
    """Seconds for each call of many clients."""

    def measure(seconds: float) -> float:
        fork = multiprocessing.get_context("fork")
        count = fork.Value("q", 0)
        clients = [
            fork.Process(target=asked_by, args=(connect, seconds, count)) for _ in range(CLIENTS)
        ]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        return seconds / count.value

    return measure


def repeated(call: Callable[[], Any]) -> Measure:
    """Seconds for each call of one client, the median."""

    def measure(seconds: float) -> float:
        took, until = [], time.perf_counter() + seconds
        while (began := time.perf_counter()) < until:
            call()
            took.append(time.perf_counter() - began)
        return statistics.median(took)

    return measure


def together(loop: asyncio.AbstractEventLoop, client: Any) -> Measure:
    async def gets() -> None:
        await asyncio.gather(*[client.get(key) for key in KEYS])

    return repeated(lambda: loop.run_until_complete(gets()))


def redis_with_replica(stack: ExitStack, directory: Path) -> Measure:
    import redis

    ports = free_port(), free_port()
    for port in ports:
        (directory / str(port)).mkdir()
        command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        command += ["--dir", str(directory / str(port))]
        command += ["--replicaof", "127.0.0.1", str(ports[0])] if port != ports[0] else []
        stack.enter_context(server(command, port))
    client = redis.Redis(port=ports[0])
    stack.callback(client.close)

    def store() -> int:
        pipeline = client.pipeline(transaction=False)
        pipeline.set(KEYS[0], VALUE)
        pipeline.execute_command("WAIT", 1, 1000)
        return int(pipeline.execute()[1])

    until = time.monotonic() + 30
    while store() < 1:
        if time.monotonic() > until:
            raise SystemExit("the replica did not connect")
    return repeated(store)


def measures(stack: ExitStack, directory: Path) -> dict[str, tuple[Measure, Measure]]:
    """For each row: theirs and ours."""
    import redis
    from redis import asyncio as aredis

    from tiercluster import AsyncClient, Client

    theirs = redis_subject(stack, directory, None, 1)
    ours = our_subject(stack, directory, None, 1)
    cluster = our_subject(stack, directory / "cluster", None, 3)
    for subject in (theirs, ours):
        subject.calls["set 100"](KEYS)
    redis_port, our_port = theirs.port, ours.port
    loop = asyncio.new_event_loop()
    stack.callback(loop.close)
    redis_client, our_client = aredis.Redis(port=redis_port), AsyncClient(f"127.0.0.1:{our_port}")
    stack.callback(lambda: loop.run_until_complete(redis_client.aclose()))
    stack.callback(lambda: loop.run_until_complete(our_client.close()))
    return {
        "64 gets": (together(loop, redis_client), together(loop, our_client)),
        "16 clients": (
            crowd(lambda: redis.Redis(port=redis_port)),
            crowd(lambda: Client(f"127.0.0.1:{our_port}")),
        ),
        "replicated": (
            redis_with_replica(stack, directory),
            repeated(lambda: cluster.calls["set"](KEYS[:1])),
        ),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each in a round")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        rows = measures(stack, Path(directory))
        print(f"{'':12}{'redis-py us':>12}{'ours us':>10}{'ours / theirs':>15}{'aim':>7}")
        for name, pair in rows.items():
            rounds = [[measure(args.seconds) for measure in pair] for _ in range(args.rounds)]
            theirs, ours = (statistics.median(column) * 1e6 for column in zip(*rounds, strict=True))
            word = "met" if ours / theirs <= AIMS[name] else "MISSED"
            print(f"{name:12}{theirs:12.1f}{ours:10.1f}{ours / theirs:15.2f}"
                  f"{AIMS[name]:7.2f} {word}", flush=True)  # fmt: skip


if __name__ == "__main__":
    main()
