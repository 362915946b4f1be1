"""Counts the bytecode instructions of a call: `./dev python -m tests.harness.bytecodes [--record]`.

A real `Client` calls three real `ShardWorker` threads over real sockets, with TLS; this program
takes the place of their control workers. Four things make the counts independent of the load:

- The package's clock stands still during a counted call, so no timer fires and no time slice ends.
- The counts are read while all shards wait for input, so they cover whole turns.
- A result is stored only after its claim is replicated. Otherwise the two might share a turn.
- The cheapest of several runs is taken, because ZeroMQ sometimes wakes a shard for nothing. A run
  of reads is long enough to include the work that is done only for some of them.

Only the package's own code is counted, not libraries or the kernel:
`./dev bench small` shows those.
"""

from __future__ import annotations

import argparse
import inspect
import json
import os
import select
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout
from dataclasses import replace
from itertools import count, islice
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import tiercluster
from tiercluster import Client
from tiercluster.cli.run.keygen import keygen
from tiercluster.common.clock import monotonic
from tiercluster.memoize.calls import claims
from tiercluster.node.access.security import load_node_keys
from tiercluster.node.common.messages import ConsensusReport, UseMap, Withhold
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.entries.reads import MAX_GATHERED
from tiercluster.node.workers.shard import ShardWorker

from .cluster import wait_until
from .doubles import hide_doubles
from .memory_cluster import MemoryCluster, joined
from .ports import free_ports

RECORDED = Path(__file__).with_suffix(".json")
PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
RUNS = 2
SHORT_RUNS = 20
COUNTED = str(Path(tiercluster.__file__).parent), "<string>"  # which dataclasses generate
BULK = 100
VALUE = bytes(100)  # so that the reply to a bulk get arrives in one piece
WARM_UP_CALLS = 100
WARM_UP_S = 3.0  # of the clock, for the backfills and probes of a new cluster
SETTLING_S = 0.3  # of the clock; an idle node ticks only for its heartbeats
STEP_S = 0.01
STALL_S = 0.05
COUNTED_STALL_S = 2.0  # on a busy machine, a traced call takes longer than STALL_S
TIMEOUT_S = 60

Counts = Counter[str]  # instructions by function

# Held by a shard except while it waits for input.
turn_lock = threading.Lock()


class Clock:
    """A replacement for the package's clock.

    It advances only while the client's calls make no progress, as when they wait for the nodes'
    first leases.
    """

    def __init__(self) -> None:
        self.now = monotonic()
        self.calls = 0

    def install(self) -> None:
        for name, module in tuple(sys.modules.items()):
            if name.startswith("tiercluster.") and vars(module).get("monotonic") is monotonic:
                vars(module)["monotonic"] = lambda: self.now
        threading.Thread(target=self._advance_in_stalls, daemon=True).start()

    def _advance_in_stalls(self) -> None:
        while True:
            before = self.calls
            time.sleep(COUNTED_STALL_S if is_counting.is_set() else STALL_S)
            if self.calls == before:
                self.now += STEP_S


class Tracer:
    """Counts the instructions of one or more threads."""

    def __init__(self) -> None:
        self.counts = Counts()

    def __call__(self, frame: FrameType, event: str, _: object) -> Tracer | None:
        if event == "opcode":
            self.counts[frame.f_code.co_qualname] += 1
        elif not frame.f_code.co_filename.startswith(COUNTED):
            return None
        elif event == "call":
            self.attach(frame)
        return self

    def attach(self, frame: FrameType) -> None:
        frame.f_trace = self
        frame.f_trace_opcodes = True

    def take(self) -> Counts:
        taken, self.counts = self.counts, Counts()
        return taken


clock = Clock()
in_client = Tracer()
in_nodes = Tracer()
is_counting = threading.Event()


class Epoll:
    """A shard's epoll. Its timeout follows `clock`, and it releases `turn_lock` while it waits."""

    def __init__(self, real: Any) -> None:
        self._real = real
        self._has_lock = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def poll(self, timeout_s: float) -> Any:
        if self._has_lock:
            turn_lock.release()
        until = clock.now + timeout_s
        while not (ready := self._real.poll(min(timeout_s, STEP_S))) and clock.now < until:
            pass
        self._has_lock = turn_lock.acquire()
        if sys.gettrace() is None and is_counting.is_set():
            for frame, _ in traceback.walk_stack(inspect.currentframe()):
                in_nodes(frame, "call", None)
            sys.settrace(in_nodes)
        return ready


def start_shards(directory: Path) -> MemoryCluster:
    """Start n1 to n3, which run until the process exits. The result only provides their map."""
    joins = [
        replace(joined(node), address=f"127.0.0.1:{port}", replicas=2)
        for node, port in zip(("n1", "n2", "n3"), free_ports(3), strict=True)
    ]
    cluster = MemoryCluster(joins)
    workers = []
    for member in cluster.map.members:
        settings = NodeSettings(id=member.id, listen=member.address, data=directory / member.id)
        settings = replace(settings, credentials=directory / "keys")
        keys = load_node_keys(directory / "keys", member.id)
        with patch("select.epoll", return_value=Epoll(select.epoll())):
            workers.append(ShardWorker(settings, member.process, lambda report: True, keys))
        workers[-1].bind()
    for worker in workers:
        worker.orders.tell(Withhold(frozenset(), ready=True))
        worker.orders.tell(
            ConsensusReport("n1", quorum=True, voting=True, note="", is_first_hand=True)
        )
        for state in cluster.log[1:]:
            worker.orders.tell(UseMap(state))
        worker.start()
    return cluster


def samples_of(call: Callable[[], object]) -> Iterator[tuple[Counts, Counts]]:
    """Yield the client's and the nodes' counts for each call over the direct connection."""
    until = clock.now + TIMEOUT_S
    while True:
        sys.settrace(in_client)
        call()
        sys.settrace(None)
        clock.calls += 1
        with turn_lock:
            client = in_client.take()
            nodes = in_nodes.take()
        if nodes["DirectPort.reply"]:
            yield client, nodes
        else:
            assert clock.now < until, "the client has opened no direct connection"
            clock.now += STEP_S


def cheapest_mean(samples: Sequence[Counts], calls: int) -> Counts:
    """Return the mean counts per call in the cheapest run of ``calls`` samples."""
    runs = (sum(samples[at : at + calls], Counts()) for at in range(0, len(samples), calls))
    return Counts({name: n / calls for name, n in min(runs, key=Counter.total).items()})


def once_replicated(store: Callable[..., Any]) -> Callable[..., Any]:
    def wait_and_store(*arguments: Any, **options: Any) -> Any:
        if is_counting.is_set():
            confirmed = ReplicationSender.confirmed.__qualname__
            wait_until(lambda: confirmed in in_nodes.counts, "the claim is replicated")
        with turn_lock:
            return store(*arguments, **options)

    return wait_and_store


def report(number: int) -> dict[str, int]:
    return {"number": number}


def measure(directory: Path) -> Iterator[tuple[str, Counts]]:
    keygen([f"--out={directory / 'keys'}"], standalone_mode=False)
    clock.install()
    hide_doubles()
    cluster = start_shards(directory)
    keys = list(islice((k for n in count() if cluster.owner(k := f"key{n}") == "n1"), BULK))
    address = cluster.member("n1").address
    credentials = directory / "keys"
    with Client(address, timeout=TIMEOUT_S, credentials=credentials) as client:
        client.set_many(dict.fromkeys(keys, VALUE))
        # Calls cost more on a node with persistent entries, which cached functions soon write.
        key_by_owner = {cluster.owner(key): key for key in map(str, range(BULK))}
        for key in key_by_owner.values():
            client.set(key, VALUE, persist=True)
        for _ in range(WARM_UP_CALLS):
            assert len(client.get_many(keys)) == BULK
            clock.calls += 1
            clock.now += WARM_UP_S / WARM_UP_CALLS
        cached = client.cached(report)
        numbers = [n for n in range(30 * SHORT_RUNS) if cluster.owner(cached.key_for(n)) == "n1"]
        cached(known := numbers.pop())
        # That call may have written to the ledgers. Unless all nodes get a tick for those writes,
        # chance decides which of them take fewer instructions in each later turn.
        settled_at = clock.now + SETTLING_S
        wait_until(lambda: clock.now >= settled_at, "the nodes have had a few ticks")
        is_counting.set()
        for name, call, runs, calls in (
            ("get", lambda: client.get(keys[0]), RUNS, MAX_GATHERED),
            ("get_many", lambda: client.get_many(keys), RUNS, 12),
            ("replicated set", lambda: client.set(keys[0], VALUE), SHORT_RUNS, 1),
            ("replicated miss", lambda: cached(numbers.pop()), SHORT_RUNS, 1),
            ("hit", lambda: cached(known), SHORT_RUNS, 1),
        ):
            in_clients, in_shards = zip(*islice(samples_of(call), runs * calls), strict=True)
            assert all(
                shard_counts["ShardWorker.send_peer"]
                for shard_counts in in_shards
                if "replicated" in name
            )
            yield f"{name}, client", cheapest_mean(in_clients, calls)
            yield f"{name}, nodes", cheapest_mean(in_shards, calls)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--record", action="store_true", help=f"save the totals for {PYTHON}")
    parser.add_argument("--functions", action="store_true", help="print each function's count")
    asked = parser.parse_args()
    # The kernel times the client's wait for a reply, and a traced node would always be too late.
    long_wait = patch("tiercluster.cluster.net.direct.QUICK_WAIT_MS", TIMEOUT_S * 1000)
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        redirect_stdout(sys.stderr),  # the nodes' log
        long_wait,
        patch.object(claims, "store", once_replicated(claims.store)),
    ):
        counted = dict(measure(Path(directory)))
        turn_lock.acquire()  # stops the shards
    totals = {name: round(counts.total()) for name, counts in counted.items()}
    if asked.record:
        recorded = json.loads(RECORDED.read_text()) | {PYTHON: totals}
        RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
    print(json.dumps(counted if asked.functions else totals, indent=2), flush=True)
    os._exit(0)  # the shards still own their sockets; the cold processes end with their parent


if __name__ == "__main__":
    main()
