"""A node is killed and comes back while other programs want the processors: we and Redis Cluster.

    python benchmarks/busy_host.py [--busy 8] [--rounds 1] [--seconds 45]

Four threads write and read 500 keys, one after the other, with a time-out of 1 s. After a fifth of
the time a node is killed with its memory, after a third it is started again. Printed is what was
answered and what failed in each 3 s, and for us how often a member was voted out (once is right).
Redis Cluster has three masters and three replicas with a node time-out of 1 s. Needs redis-server,
redis-cli and the package redis; without them only we run.
"""

from __future__ import annotations

import argparse
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers import cluster_of, comes_up, free_port, stop

from tiercluster import Client
from tiercluster.client.admin import Admin
from tiercluster.errors import TierclusterError

STEP_S = 3
THREADS, KEYS = 4, 500
HOG = (
    "import sys, time; t = time.time() + int(sys.argv[1])\nwhile time.time() < t: sum(range(1000))"
)


@dataclass
class Subject:
    """A cluster that runs: ``call`` makes a client and gives its round, a write and a read."""

    name: str
    kill: Callable[[], None]
    start: Callable[[], object]
    call: Callable[[], Callable[[str], None]]
    votes: Callable[[], str] = lambda: ""


@contextmanager
def process(command: list[str], cwd: str) -> Iterator[subprocess.Popen[bytes]]:
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, cwd=cwd, stdout=quiet, stderr=quiet) as running:
        try:
            yield running
        finally:
            stop(running)


class Commands:
    """Processes by name; one that was killed can be started anew."""

    def __init__(self, stack: ExitStack, folder: str) -> None:
        self._stack, self._folder = stack, folder
        self._commands: dict[str, list[str]] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: list[str] | None = None) -> subprocess.Popen[bytes]:
        self._commands[name] = command or self._commands[name]
        one = process(self._commands[name], self._folder)
        self._running[name] = self._stack.enter_context(one)
        return self._running[name]

    def kill(self, name: str) -> None:
        self._running[name].send_signal(signal.SIGKILL)
        self._running[name].wait()


def tiercluster(stack: ExitStack) -> Subject:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    commands, nodes = Commands(stack, folder), cluster_of(3, Path(folder))
    for node in nodes:
        commands.start(node.id, node.command)
    addresses = tuple(node.address for node in nodes)

    def call() -> Callable[[str], None]:
        cache = Client(addresses)

        def round_(key: str) -> None:
            cache.set(key, "v")
            cache.get(key)

        return round_

    def votes() -> str:
        with Admin(addresses, timeout=30.0) as admin:
            while True:
                with suppress(TierclusterError):  # the member that was asked is the one that died
                    lost = sum(event.to_state == "DOWN" for event in admin.events(0))
                    return f"; {lost} times a member was voted out"

    return Subject(
        "tiercluster", lambda: commands.kill("n3"), lambda: commands.start("n3"), call, votes
    )


def redis_cluster(stack: ExitStack) -> Subject:
    from redis.cluster import ClusterNode, RedisCluster

    folder = stack.enter_context(tempfile.TemporaryDirectory())
    commands = Commands(stack, folder)
    ports = []
    for _ in range(6):
        ports.append(port := free_port())
        flags = f"--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {free_port()}"
        flags += f" --cluster-config-file {port}.conf --cluster-node-timeout 1000"
        started = commands.start(str(port), ["redis-server", *flags.split(), "--save", ""])
        if not comes_up(started, port):
            raise SystemExit(f"redis-server did not start with {flags}")
    nodes = [f"127.0.0.1:{port}" for port in ports]
    create = ["redis-cli", "--cluster", "create", *nodes, "--cluster-replicas", "1"]
    subprocess.run([*create, "--cluster-yes"], check=True, capture_output=True)

    def call() -> Callable[[str], None]:
        startup = [ClusterNode("127.0.0.1", port) for port in ports]
        cache: Any = RedisCluster(startup_nodes=startup, socket_timeout=1.0)

        def round_(key: str) -> None:
            cache.set(key, "v")
            cache.get(key)

        return round_

    first = str(ports[0])
    return Subject(
        "Redis Cluster", lambda: commands.kill(first), lambda: commands.start(first), call
    )


def measured(subject: Subject, seconds: int) -> str:
    answered, failed = ([0] * (seconds // STEP_S) for _ in range(2))
    began = time.monotonic()

    def work() -> None:
        round_ = subject.call()
        while (now := time.monotonic() - began) < seconds:
            counted = answered
            try:
                round_(f"k{random.randrange(KEYS)}")
            except Exception:  # noqa: BLE001 - whatever a client raises is a call that failed
                counted = failed
            counted[min(int(now / STEP_S), len(counted) - 1)] += 1

    threads = [threading.Thread(target=work) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    time.sleep(seconds / 5)
    subject.kill()
    time.sleep(seconds / 3 - seconds / 5)
    subject.start()
    for thread in threads:
        thread.join()
    steps = " ".join(f"{a}/{f}" for a, f in zip(answered, failed, strict=True))
    return (
        f"{sum(answered)} answered, {sum(failed)} failed, at least {min(answered)} in "
        f"{STEP_S} s{subject.votes()}\n    {steps}"
    )


def run(make: Callable[[ExitStack], Subject], busy: int, seconds: int) -> None:
    with ExitStack() as stack:
        subject = make(stack)
        time.sleep(5)
        for _ in range(busy):
            stack.enter_context(process([sys.executable, "-c", HOG, str(2 * seconds)], "."))
        print(f"{busy:3} busy programs, {subject.name}: {measured(subject, seconds)}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--busy", type=int, nargs="+", default=[8])
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=45)
    arguments = parser.parse_args()
    subjects = [tiercluster]
    with suppress(ImportError):
        import redis.cluster  # noqa: F401

        subjects += [redis_cluster] * bool(shutil.which("redis-cli"))
    for busy in arguments.busy:
        for _ in range(arguments.rounds):
            for make in subjects:
                run(make, busy, arguments.seconds)


if __name__ == "__main__":
    main()
