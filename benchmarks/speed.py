"""The aims for small values, each beside its peer: `python benchmarks/speed.py`.

The two sides of a row take turns in many short rounds. Its ratio is the median of the rounds'
ratios, so a slow spell of the machine cancels out. Values have 1 KiB. In the rows that `peers.py`
also has, the servers share one CPU and the client has another; in the others nothing is pinned.
`large_results.py` measures with keys and TLS.

Needs redis-server and memcached on the PATH, and `pip install 'tiercluster[bench]'`.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import peers
from peers import BULK, VALUE_BYTES, our_subject, redis_subject
from servers import free_port, server

GETS = 64
CLIENTS = 16
KEYS = [f"key{number}" for number in range(GETS)]
VALUE = os.urandom(VALUE_BYTES)
ROUND_S = 0.05
CROWD_ROUND_S = 0.3

Measure = Callable[[float], float]  # takes about so many seconds; returns the seconds of one call


class Row(NamedTuple):
    """One comparison, whose ``aim`` is the highest acceptable ratio of our time to theirs."""

    name: str
    theirs: Measure
    ours: Measure
    aim: float


def asked_by(connect: Callable[[], Any], seconds: float, start: Any, count: Any) -> None:
    """One of many clients: once all are connected, reads until the time is up."""
    client = connect()
    client.get(KEYS[0])
    start.wait()
    done = 0
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        client.get(KEYS[done % GETS])
        done += 1
    with count.get_lock():
        count.value += done
    os._exit(0)  # nothing of the parent's is ours to close


def crowd(connect: Callable[[], Any]) -> Measure:
    """Seconds for each call of many clients, each a process of its own."""

    def measure(seconds: float) -> float:
        fork = multiprocessing.get_context("fork")
        seconds = max(seconds, CROWD_ROUND_S)
        shared = connect, seconds, fork.Barrier(CLIENTS), (count := fork.Value("q", 0))
        clients = [fork.Process(target=asked_by, args=shared) for _ in range(CLIENTS)]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        return seconds / count.value

    return measure


def repeated(call: Callable[[], Any]) -> Measure:
    """Seconds for each call of one client, the median."""

    def measure(seconds: float) -> float:
        took = []
        until = time.perf_counter() + seconds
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


def of_verb(subject: peers.Subject, verb: str) -> Measure:
    size = BULK if verb.endswith("100") else 1
    rng = random.Random(1)
    return lambda seconds: statistics.median(peers.timed(subject.calls[verb], size, seconds, rng))


def split_cpus(stack: ExitStack) -> int | None:
    """The servers' CPU; this process has another until the stack is closed."""
    if hasattr(os, "sched_getaffinity"):
        stack.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))
    return peers.placed("split")


def pinned_rows(stack: ExitStack, directory: Path) -> Iterator[Row]:
    cpu = split_cpus(stack)
    redis = redis_subject(stack, directory, cpu, 1)
    ours = our_subject(stack, directory, cpu, 1)
    for subject in (redis, ours):
        peers.fill(subject)
    for name, verb, aim in (
        ("`Client.get`, beside redis-py with Redis", "get", 1.7),
        ("`get_many` of 100, beside MGET", "get 100", 1.3),
        ("`set_many` of 100, beside MSET", "set 100", 1.3),
    ):
        yield Row(name, of_verb(redis, verb), of_verb(ours, verb), aim)
    memcached = peers.memcached_subject(stack, directory, cpu, 3)
    cluster = our_subject(stack, directory / "cluster", cpu, 3)
    name = "`set_many` of 100 with a replica, beside three memcached without"
    yield Row(name, of_verb(memcached, "set 100"), of_verb(cluster, "set 100"), 1.0)


def free_rows(stack: ExitStack, directory: Path) -> Iterator[Row]:
    import redis
    from redis import asyncio as aredis

    from tiercluster import AsyncClient, Client

    theirs = redis_subject(stack, directory, None, 1)
    ours = our_subject(stack, directory, None, 1)
    for subject in (theirs, ours):
        subject.calls["set 100"](KEYS)
    address = f"127.0.0.1:{ours.port}"
    loop = asyncio.new_event_loop()
    stack.callback(loop.close)
    redis_client = aredis.Redis(port=theirs.port)
    our_client = AsyncClient(address)
    stack.callback(lambda: loop.run_until_complete(redis_client.aclose()))
    stack.callback(lambda: loop.run_until_complete(our_client.close()))
    name = f"{GETS} concurrent gets with asyncio, beside redis-py's"
    yield Row(name, together(loop, redis_client), together(loop, our_client), 0.5)
    crowds = crowd(lambda: redis.Redis(port=theirs.port)), crowd(lambda: Client(address))
    yield Row(f"a get among {CLIENTS} clients, beside Redis", *crowds, 1 / 0.8)
    cluster = our_subject(stack, directory / "cluster", None, 3)
    store = repeated(lambda: cluster.calls["set"](KEYS[:1]))
    name = "`set` with a replica, beside Redis with `WAIT 1`"
    yield Row(name, redis_with_replica(stack, directory), store, 2.0)


def ratio_and_aim(pairs: Iterable[tuple[float, float]], aim: float | None) -> tuple[str, str]:
    """Two cells of a table, from their time and ours in each round."""
    low, ratio, high = statistics.quantiles([ours / theirs for theirs, ours in pairs])
    verdict = "" if aim is None else f"{aim:g}" + ("" if ratio <= aim else ", missed")
    return f"{ratio:.2f} ({low:.2f} to {high:.2f})", verdict


def play(row: Row, rounds: int) -> str:
    """Measure a row, and return its line of the table."""
    pairs = [(row.theirs(ROUND_S), row.ours(ROUND_S)) for _ in range(max(rounds, 2))]
    theirs, ours = (statistics.median(column) * 1e6 for column in zip(*pairs, strict=True))
    ratio, aim = ratio_and_aim(pairs, row.aim)
    return f"| {row.name} | {theirs:.0f} | {ours:.0f} | {ratio} | {aim} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=30)
    groups = {"pinned": pinned_rows, "free": free_rows}
    parser.add_argument("--only", choices=groups, help="one group of rows")
    asked = parser.parse_args()
    print("| | theirs, us | ours, us | ours / theirs (quartiles) | aim |\n" + "| --- " * 5 + "|")
    chosen = [groups[asked.only]] if asked.only else groups.values()
    for rows in chosen:
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            for row in rows(stack, Path(directory)):
                print(play(row, asked.rounds), flush=True)


if __name__ == "__main__":
    main()
