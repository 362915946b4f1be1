"""Us beside Redis and memcached, on this machine, in one run: `python benchmarks/peers.py`.

Starts one server of each kind, pins all servers to one CPU and this client to another (as over a
network; `--placement`), and takes turns in rounds, so that a slow minute of the machine hits all
alike. Values of 1 KiB; single get and set, get and set of 100 keys in one call. What counts are the
ratios: the absolute figures are this machine's.

With `--servers 3` a cluster of three nodes stands beside three memcached behind pymemcache's
HashClient, which is how that peer spreads keys over servers (Redis is left out: redis-py gets many
keys from a Redis Cluster only if they share a slot).

With `--before DIR` another checkout takes part too, with its own nodes and its own client. That
client runs in a second process, on this one's CPU, and only when it is its turn.

Needs redis-server and memcached on the PATH, and `pip install 'tiercluster[bench]'`.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from servers import READY_S, cluster_of, free_port, server

KEYS = 2000
BULK = 100
VALUE_BYTES = 1024
VERBS = ("get", "set", "get 100", "set 100")
OURS = "tiercluster"
REDIS = "redis-py"
MEMCACHED = "pymemcache"
PROGRAMS = {REDIS: "redis-server", MEMCACHED: "memcached"}
MODULES = {REDIS: "redis", MEMCACHED: "pymemcache"}
INSTALL = "apt-get install redis-server memcached && pip install 'redis[hiredis]' pymemcache"

Call = Callable[[list[str]], Any]
Timer = Callable[[str], tuple[float, float]]  # one turn of a verb: p50 and p99 in microseconds


@dataclass(frozen=True, slots=True)
class Subject:
    """One client library: what it does with one key, or with BULK of them. ``port``: of its first
    server."""

    name: str
    port: int
    calls: dict[str, Call]


@dataclass(frozen=True, slots=True)
class Figure:
    """Microseconds a call: medians over the rounds."""

    verb: str
    subject: str
    p50_us: float
    p99_us: float


# --- servers ------------------------------------------------------------------------------------


def redis_subject(stack: ExitStack, directory: Path, cpu: int | None, count: int) -> Subject:
    import redis

    port = free_port()
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    stack.enter_context(
        server([*command, "--appendonly", "no", "--dir", str(directory)], port, cpu)
    )
    client = redis.Redis(port=port)
    stack.callback(client.close)
    value = os.urandom(VALUE_BYTES)
    return Subject(
        REDIS,
        port,
        {
            "get": lambda keys: client.get(keys[0]),
            "set": lambda keys: client.set(keys[0], value),
            "get 100": client.mget,
            "set 100": lambda keys: client.mset(dict.fromkeys(keys, value)),
        },
    )


def memcached_subject(stack: ExitStack, directory: Path, cpu: int | None, count: int) -> Subject:
    from pymemcache.client.base import Client
    from pymemcache.client.hash import HashClient

    ports = [free_port() for _ in range(count)]
    for port in ports:
        command = ["memcached", "-l", "127.0.0.1", "-p", str(port), "-m", "64"]
        command += ["-u", "nobody"] if os.geteuid() == 0 else []
        stack.enter_context(server(command, port, cpu))
    servers = [("127.0.0.1", port) for port in ports]
    made = HashClient if count > 1 else Client
    client = made(servers if count > 1 else servers[0], no_delay=True, default_noreply=False)
    stack.callback(client.close)
    value = os.urandom(VALUE_BYTES)
    return Subject(
        MEMCACHED,
        ports[0],
        {
            "get": lambda keys: client.get(keys[0]),
            "set": lambda keys: client.set(keys[0], value),
            "get 100": client.get_many,
            "set 100": lambda keys: client.set_many(dict.fromkeys(keys, value)),
        },
    )


def our_subject(stack: ExitStack, directory: Path, cpu: int | None, count: int) -> Subject:
    from tiercluster import Client

    nodes = cluster_of(count, directory)
    for node in nodes:
        stack.enter_context(server(node.command, node.port, cpu))
    seeds = [node.address for node in nodes]
    client = Client(seeds, serializer="bytes", timeout=READY_S)
    stack.callback(client.close)
    wait_for_members(client, count)
    value = os.urandom(VALUE_BYTES)
    return Subject(
        OURS,
        nodes[0].port,
        {
            "get": lambda keys: client.get(keys[0]),
            "set": lambda keys: client.set(keys[0], value),
            "get 100": client.get_many,
            "set 100": lambda keys: client.set_many(dict.fromkeys(keys, value)),
        },
    )


def wait_for_members(client: Any, count: int) -> None:
    """Until all of them serve."""
    until = time.monotonic() + READY_S
    while len({tier.ref for tier in client.tiers() if tier.state == "UP"}) < 3 * count:
        if time.monotonic() > until:
            raise SystemExit("the nodes did not form a cluster")
        time.sleep(0.1)


MAKERS = {
    REDIS: redis_subject,
    MEMCACHED: memcached_subject,
    OURS: our_subject,
}


def available(servers: int) -> list[str]:
    """The peers that can run here, and us; says how to get the others."""
    missing = [
        name
        for name in PROGRAMS
        if shutil.which(PROGRAMS[name]) is None or importlib.util.find_spec(MODULES[name]) is None
    ]
    if missing:
        print(f"not here: {', '.join(missing)}; to compare with all: {INSTALL}", file=sys.stderr)
    return [name for name in MAKERS if name not in missing and (servers == 1 or name != REDIS)]


# --- measuring ----------------------------------------------------------------------------------


def fill(subject: Subject) -> None:
    keys = [f"key{i}" for i in range(KEYS)]
    for start in range(0, KEYS, BULK):
        subject.calls["set 100"](keys[start : start + BULK])
    if not subject.calls["get"](keys[:1]):
        raise SystemExit(f"{subject.name} does not hold what it was given")


def timed(call: Call, size: int, seconds: float, rng: random.Random) -> list[float]:
    """Seconds of each call, for this long."""
    keys = [f"key{i}" for i in range(KEYS)]
    took: list[float] = []
    until = time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        chosen = rng.sample(keys, size)
        began = time.perf_counter()
        call(chosen)
        took.append(time.perf_counter() - began)
    return took


def percentile(values: list[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def turn(subject: Subject, seconds: float, rng: random.Random, verb: str) -> tuple[float, float]:
    took = timed(subject.calls[verb], BULK if verb.endswith("100") else 1, seconds, rng)
    return percentile(took, 0.5) * 1e6, percentile(took, 0.99) * 1e6


def timer_of(subject: Subject, seconds: float) -> Timer:
    fill(subject)
    return partial(turn, subject, seconds, random.Random(1))


def timer_in(stack: ExitStack, checkout: Path, cpu: int | None, asked: argparse.Namespace) -> Timer:
    """Starts this program again with the checkout's package, to `take_turns`."""
    command = [sys.executable, str(Path(__file__).resolve()), f"--take-turns={json.dumps(cpu)}"]
    command += ["--servers", str(asked.servers), "--seconds", str(asked.seconds)]
    env = os.environ | {"PYTHONPATH": str(checkout.resolve())}
    pipe = subprocess.PIPE
    other = stack.enter_context(
        subprocess.Popen(command, cwd=checkout, env=env, stdin=pipe, stdout=pipe, text=True)
    )

    def answer() -> Any:
        assert other.stdout is not None
        return json.loads(other.stdout.readline() or sys.exit(f"{checkout} has stopped answering"))

    def timer(verb: str) -> tuple[float, float]:
        print(verb, file=other.stdin, flush=True)
        p50_us, p99_us = answer()
        return p50_us, p99_us

    if not Path(package := answer()).is_relative_to(checkout.resolve()):
        raise SystemExit(f"{checkout} is no checkout: its turns would be taken by {package}")
    return timer


def take_turns(timer: Timer) -> None:
    """Says which package this is, then answers each verb on stdin with the figures of one turn."""
    print(json.dumps(sys.modules["tiercluster"].__file__), flush=True)
    for line in sys.stdin:
        print(json.dumps(timer(line.strip())), flush=True)


def measure(timers: dict[str, Timer], rounds: int) -> list[Figure]:
    """Rounds in which all take turns, in random order, so that none always follows the same."""
    seen: dict[tuple[str, str], list[tuple[float, float]]] = {}
    rng = random.Random(1)
    for _ in range(rounds):
        for verb in VERBS:
            for name in rng.sample(list(timers), len(timers)):
                seen.setdefault((verb, name), []).append(timers[name](verb))
    return [
        Figure(verb, name, *(statistics.median(column) for column in zip(*pairs, strict=True)))
        for (verb, name), pairs in seen.items()
    ]


# --- telling ------------------------------------------------------------------------------------


def ratios(figures: list[Figure]) -> dict[str, dict[str, float]]:
    """For each verb and peer: its median over ours (above 1: we are faster)."""
    ours = {f.verb: f.p50_us for f in figures if f.subject == OURS}
    found: dict[str, dict[str, float]] = {verb: {} for verb in VERBS}
    for f in figures:
        if f.subject != OURS and f.verb in ours:
            found[f.verb][f.subject] = round(f.p50_us / ours[f.verb], 3)
    return found


def table(figures: list[Figure], found: dict[str, dict[str, float]]) -> str:
    rows = ["call       client        p50 us    p99 us   its p50 / ours"]
    for f in sorted(figures, key=lambda f: (VERBS.index(f.verb), f.subject)):
        ratio = found[f.verb].get(f.subject)
        shown = f"{ratio:.2f}" if ratio is not None else ""
        rows.append(f"{f.verb:10} {f.subject:12} {f.p50_us:8.1f}  {f.p99_us:8.1f}   {shown:>14}")
    return "\n".join(rows)


def placed(placement: str) -> int | None:
    """The servers' CPU, this process being moved to its own; None: nothing is pinned."""
    cpus = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if placement == "free" or shutil.which("taskset") is None or not cpus:
        return None
    os.sched_setaffinity(0, {cpus[-1]})
    return cpus[0] if placement == "split" else cpus[-1]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seconds", type=float, default=0.05, help="of each verb in a round")
    parser.add_argument(
        "--placement",
        choices=("split", "same", "free"),
        default="split",
        help="servers on a CPU of their own (default), on the client's, or where they like",
    )
    parser.add_argument("--servers", type=int, choices=(1, 3), default=1, help="of each kind")
    parser.add_argument("--before", type=Path, help="another checkout, which takes part too")
    parser.add_argument("--take-turns", help=argparse.SUPPRESS)  # the servers' CPU, as JSON
    parser.add_argument("--json", action="store_true", help="one JSON document")
    return parser.parse_args()


def main() -> None:
    asked = arguments()
    cpu = json.loads(asked.take_turns) if asked.take_turns else placed(asked.placement)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        names = [OURS] if asked.take_turns else available(asked.servers)
        subjects = [MAKERS[name](stack, directory, cpu, asked.servers) for name in names]
        timers = {subject.name: timer_of(subject, asked.seconds) for subject in subjects}
        if asked.take_turns:
            take_turns(timers[OURS])
            return
        if asked.before:
            timers["before"] = timer_in(stack, asked.before, cpu, asked)
        figures = measure(timers, asked.rounds)
    found = ratios(figures)
    if asked.json:
        rows = [
            {
                "verb": f.verb,
                "client": f.subject,
                "p50_us": round(f.p50_us, 1),
                "p99_us": round(f.p99_us, 1),
            }
            for f in figures
        ]
        document = {"placement": asked.placement, "servers": asked.servers}
        document |= {"rounds": asked.rounds, "figures": rows}
        document |= {"ratios": found}
        print(json.dumps(document, indent=2))
    else:
        what = f"{asked.servers} server(s) each, placement {asked.placement}, {asked.rounds} rounds"
        print(f"{what}, values of {VALUE_BYTES} bytes")
        print(table(figures, found))


if __name__ == "__main__":
    main()
