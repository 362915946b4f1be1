"""What the tiers of one node hold, what they cost, and how fast they are: a table.

    python benchmarks/tiers.py [--entries 1000000] [--small 2000000]

``--entries`` values of 1,000 bytes are loaded onto a disk with room for all of them, ``--small``
of 100 bytes into memory. The memory is that of the whole process, as the system counts it. With
redis-server on the PATH an entry of 100 bytes is compared with one there.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from servers import free_port, resident, server, start_command, stop

from tiercluster import Client
from tiercluster.client.admin import Admin

NOISE = random.Random(1).randbytes(2**24)
BATCH = 100
MiB = 2**20
SMALL_MEMORY = ("--hot", "4MiB", "--warm", "4MiB")


class Node:
    """One node, in a process of its own."""

    def __init__(self, directory: Path, port: int, sizes: tuple[str, ...]) -> None:
        self.address = f"127.0.0.1:{port}"
        command = start_command(directory, port, *sizes)
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert self.process.stdout is not None
        if not self.process.stdout.readline():
            raise SystemExit("the node did not start")

    @property
    def memory(self) -> int:
        """Resident bytes of the node itself."""
        return resident(self.process.pid)

    @property
    def beside_tiers(self) -> int:
        """Resident bytes of both processes, without the entries in hot and warm."""
        held = self.tiers("bytes")
        return self.memory + resident(self.cold_process()) - held["hot"] - held["warm"]

    def tiers(self, figure: str) -> dict[str, int]:
        time.sleep(0.3)  # until the disk has what is on its way
        with Admin(self.address) as admin:
            said = admin.status_of(self.address)
        assert said is not None
        return {tier.tier: getattr(tier, figure) for tier in said.tiers}

    def cold_process(self) -> int:
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        tasks = Path(f"/proc/{pid}/task").iterdir()
        children += [c for task in tasks for c in (task / "children").read_text().split()]
        return int(children[0])


@contextmanager
def loaded(*sizes: str, directory: Path | None = None) -> Iterator[tuple[Node, Client]]:
    """A node that serves, and a client of it."""
    with tempfile.TemporaryDirectory() as temporary:
        started = Node(directory or Path(temporary), free_port(), sizes)
        try:
            with Client(started.address, serializer="bytes", timeout=20) as cache:
                cache.ping()
                yield started, cache
        finally:
            stop(started.process)


def noise(number: int, size: int) -> bytes:
    start = number * 7919 % (len(NOISE) - size)
    return NOISE[start : start + size]


def load(cache: Client, count: int, make: Callable[[int], bytes]) -> float:
    """Store so many values; return how many a second."""
    began = time.perf_counter()
    for first in range(0, count, BATCH):
        names = range(first, min(first + BATCH, count))
        missing = cache.set_many({f"key:{n:012d}": make(n) for n in names})
        assert not missing, f"{len(missing)} values were not stored"
    return count / (time.perf_counter() - began)


def kept(cache: Client, count: int, size: int) -> float:
    """The share that is there, and right, of a sample."""
    names = random.Random(2).sample(range(count), min(count, 20_000))
    good = 0
    for first in range(0, len(names), BATCH):
        part = names[first : first + BATCH]
        found = cache.get_many([f"key:{n:012d}" for n in part])
        good += sum(found.get(f"key:{n:012d}") == noise(n, size) for n in part)
    return good / len(names)


def p50_us(call: Callable[[], object], rounds: int = 300) -> float:
    took = []
    for _ in range(rounds):
        began = time.perf_counter()
        call()
        took.append(time.perf_counter() - began)
    return sorted(took)[rounds // 2] * 1e6


def disk(count: int) -> None:
    """A bulk load, the memory that it takes, reads, and a restart."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        with loaded(*SMALL_MEMORY, "--cold", "16GiB", directory=directory) as (running, cache):
            load(cache, 10_000, lambda n: noise(n, 1000))
            before = running.beside_tiers
            rate = load(cache, count, lambda n: noise(n, 1000))
            say(f"{count:,} values of 1 KB by set_many of {BATCH}", f"{rate:,.0f} a second")
            say("of these kept", f"{kept(cache, count, 1000):.2%}")
            on_disk = running.tiers("entries")["cold"]
            each = (running.beside_tiers - before) / max(on_disk - 10_000, 1)
            say("memory for each entry on disk", f"{each:.0f} B")
            reads(cache, count)
        began = time.perf_counter()
        with loaded(*SMALL_MEMORY, "--cold", "16GiB", directory=directory) as (_, cache):
            ready = time.perf_counter()
            assert cache.get("key:000000000000") == noise(0, 1000), "it did not survive the restart"
            took = time.perf_counter() - began
            say("start to first cold hit", f"{took:.2f} s ({ready - began:.2f} s to ready)")


def reads(cache: Client, count: int) -> None:
    """Batches that are all on disk, beside one that is in hot."""
    hot = [f"hot:{n}" for n in range(BATCH)]
    cache.set_many({name: noise(1, 1000) for name in hot})
    in_hot = p50_us(lambda: cache.get_many(hot))
    rng = random.Random(3)

    def random_keys() -> object:
        return cache.get_many([f"key:{n:012d}" for n in rng.sample(range(count), BATCH)])

    on_disk = p50_us(random_keys)
    say(f"get_many of {BATCH}, all on disk", f"{on_disk:.0f} us, {on_disk / in_hot:.1f}x hot")
    bare = bare_reads(count)
    say(
        "bare reads of as many values by another process",
        f"{bare:.0f} us, {bare / in_hot:.1f}x hot",
    )


def bare_reads(count: int) -> float:
    """Microseconds for a batch of values from a cached file, by a process that is told their
    offsets: no index, no key, no checksum."""
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile(buffering=0) as file:
        size = sum(file.write(NOISE) for _ in range(min(count, 10**6) * 1000 // len(NOISE) + 1))
        os.fsync(fd := file.fileno())
        if not (pid := os.fork()):
            ours.close()
            while asked := theirs.recv(8 * BATCH, socket.MSG_WAITALL):
                theirs.sendall(b"".join([os.pread(fd, 1000, at) for at in array("Q", asked)]))
            os._exit(0)
        batches = [array("Q", random.sample(range(size - 1000), BATCH)) for _ in range(300)]

        def read() -> bytes:
            ours.sendall(batches.pop())
            return ours.recv(1000 * BATCH, socket.MSG_WAITALL)

        took = p50_us(read, len(batches))
    os.waitpid(pid, 0)
    return took


def faults(count: int) -> None:
    """Hot hits of a node whose disk fails while it is being read, in turns with a healthy node."""
    sizes = (*SMALL_MEMORY, "--allow-faults")
    with loaded(*sizes) as (_, well):
        load(well, count, lambda n: noise(n, 1000))
        for what, cause in FAULTS.items():
            with (
                loaded(*sizes) as (running, sick),
                Client(running.address, serializer="bytes") as other,
            ):
                load(sick, count, lambda n: noise(n, 1000))
                pid = running.cold_process()
                cause(running)
                with ThreadPoolExecutor() as waiting:
                    waiting.submit(other.get, "key:000000000000")
                    ratio = p99_ratio(sick, well, count)
                if what == "the cold process is stopped":
                    os.kill(pid, signal.SIGCONT)
            say(f"hot hits when {what}", f"p99 {ratio:.2f}x")


def p99_ratio(client: Client, other: Client, rounds: int) -> float:
    took: dict[Client, list[float]] = {client: [], other: []}
    for cache in took:
        cache.set("hot", b"v")
    for _ in range(rounds):
        for cache, times in took.items():
            times.append(p50_us(partial(cache.get, "hot"), 1))
    first, second = (sorted(times)[int(0.99 * rounds)] for times in took.values())
    return first / second


def hang(running: Node) -> None:
    with Admin(running.address) as admin:
        admin.fault(admin.hello().members[0].id, "cold", "hang", 10_000, 1.0)


FAULTS: dict[str, Callable[[Node], None]] = {
    "the disk hangs": hang,
    "the cold process is stopped": lambda running: os.kill(running.cold_process(), signal.SIGSTOP),
    "the cold process is killed": lambda running: os.kill(running.cold_process(), signal.SIGKILL),
}


def small(count: int) -> None:
    """Small entries: what the process grows by, and what one takes."""
    sizes = ("--hot", "64MiB", "--warm", "64MiB", "--cold", "1GiB")
    with loaded(*sizes) as (running, cache):
        before = running.memory
        load(cache, count, lambda n: noise(n, 100))
        grown = (running.memory - before) / (128 * MiB)
        say(f"{count:,} values of 100 B: growth over hot + warm", f"{grown:.2f}x")
    for fits in (count // 20, count // 2):
        hot_entry(fits)


def hot_entry(fits: int) -> None:
    with loaded("--hot", "2GiB") as (running, cache):
        before = running.memory
        load(cache, fits, lambda n: noise(n, 100))
        ours = (running.memory - before) / fits
    theirs = redis_entry(fits)
    beside = f", {ours / theirs:.2f}x Redis" if theirs else ""
    say(f"an entry of 100 B in hot, of {fits:,}", f"{ours:.0f} B{beside}")


def redis_entry(count: int) -> float:
    """Bytes that Redis takes for one of the same entries; 0 without redis-server or redis-py."""
    program = shutil.which("redis-server")
    if program is None or find_spec("redis") is None:
        return 0.0
    import redis

    port = free_port()
    with server([program, "--port", str(port), "--save", ""], port) as pid:
        client = redis.Redis(port=port)
        before = resident(pid)
        for first in range(0, count, BATCH):
            client.mset({f"key:{n:012d}": noise(n, 100) for n in range(first, first + BATCH)})
        return (resident(pid) - before) / count


def warm() -> None:
    """How many JSON values fit into a MiB of warm, and of hot."""

    def made(number: int) -> bytes:
        rng = random.Random(number)
        return json.dumps(
            {
                "id": number,
                "name": f"user {rng.randrange(10**6)}",
                "active": rng.random() < 0.5,
                "email": f"{rng.randrange(10**9):x}@example.com",
                "balance": rng.random() * 1e4,
                "tags": rng.sample(["red", "green", "blue", "new"], 2),
                "city": "Springfield",
            }
        ).encode()

    with loaded("--hot", "8MiB", "--warm", "8MiB", "--cold", "64MiB") as (running, cache):
        load(cache, 200_000, made)
        entries = running.tiers("entries")
    say("JSON values of 170 B in warm, beside hot", f"{entries['warm'] / entries['hot']:.1f}x")


def say(what: str, figure: str) -> None:
    print(f"| {what} | {figure} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--small", type=int, default=2_000_000)
    given = parser.parse_args()
    print("| one node | |\n| --- | --- |")
    disk(given.entries)
    faults(min(given.entries, 30_000))
    warm()
    small(given.small)


if __name__ == "__main__":
    main()
