"""What a node's restart moves over the network, and writes to its disk, when little has changed.

    python benchmarks/returning_node.py [--node 5GB] [--value 100KB] [--changed 1]
        [--assert-percent 5]     # exit code 1 if more of the node's data goes over the network

Three nodes with two replicas. n2 is stopped cleanly; some keys are overwritten, and as many are
deleted; it is started again. The nodes reach each other through relays, which count every byte in
both directions, heartbeats included: from SIGTERM to the exit, and from the start until all slots
are complete. Then n1 is killed, and all keys are read and compared.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from servers import Node, cluster_of, free_port, server

from tiercluster import Client
from tiercluster.client.admin import Admin
from tiercluster.common.units import parse_size
from tiercluster.errors import TierclusterError

BATCH_BYTES = 4 * 2**20
BATCH_KEYS = 1000
TIMEOUT_S = 3600.0


class Relay:
    """Passes the connections to its ``port`` on to another, and counts their bytes."""

    def __init__(self, to_port: int) -> None:
        self.port = free_port()
        self.bytes = 0
        self._to_port = to_port
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            near, _ = self._listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", self._to_port))
            except OSError:
                near.close()
                continue
            for ends in (near, far), (far, near):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(2**20):
                target.sendall(data)
                with self._lock:
                    self.bytes += len(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def value_of(number: int, is_changed: bool, size: int) -> bytes:
    """It does not compress."""
    return random.Random(2 * number + is_changed).randbytes(size)


def batches(numbers: list[int], size: int) -> Iterator[list[int]]:
    step = max(1, min(BATCH_KEYS, BATCH_BYTES // size))
    return (numbers[at : at + step] for at in range(0, len(numbers), step))


def key_of(number: int) -> str:
    return f"result:{number:012}"


def store(client: Client, numbers: list[int], is_changed: bool, size: int) -> None:
    for some in batches(numbers, size):
        if client.set_many({key_of(number): value_of(number, is_changed, size) for number in some}):
            raise SystemExit("some values were not stored")


def wait_until(is_so: Callable[[], bool], what: str) -> None:
    until = time.monotonic() + TIMEOUT_S
    while time.monotonic() < until:
        with suppress(TierclusterError):
            if is_so():
                return
        time.sleep(0.2)
    raise SystemExit(f"gave up waiting until {what}")


def counters_of(admin: Admin, node: Node) -> dict[str, int]:
    member = admin.hello().member(node.id)
    status = member and admin.status_of(member.address)
    return dict(status.counters) if status else {}


def is_complete(nodes: list[Node]) -> bool:
    with Admin([nodes[0].address]) as admin:
        tier_map = admin.hello()
        is_up = len(tier_map.serving) == len(nodes) and not tier_map.old_ring
        return is_up and all(counters_of(admin, n).get("slots_to_backfill") == 0 for n in nodes)


def has_ended(pid: int) -> bool:
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--node", type=parse_size, default="5GB", help="the data of each node")
    parser.add_argument("--value", type=parse_size, default="100KB")
    parser.add_argument("--changed", type=float, default=1.0, help="percent of the keys")
    parser.add_argument("--assert-percent", type=float, default=float("inf"))
    args = parser.parse_args()
    size = args.value
    numbers = list(range(args.node * 3 // 2 // args.value))
    chosen = random.Random(0).sample(numbers, 2 * round(len(numbers) * args.changed / 100))
    changed = chosen[::2]
    deleted = chosen[1::2]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = cluster_of(3, folder, "--cold", f"{3 * args.node // 10**6 + 200}MB")
        relays = [Relay(node.port) for node in nodes]
        for node, relay in zip(nodes, relays, strict=True):
            node.command.append(f"--advertise=127.0.0.1:{relay.port}")
        pids = [stack.enter_context(server(node.command, node.port)) for node in nodes]
        addresses = [node.address for node in nodes]

        def client() -> Client:
            return Client(addresses, timeout=60.0, serializer="bytes")

        def moved() -> int:
            return sum(relay.bytes for relay in relays)

        wait_until(lambda: is_complete(nodes), "the nodes form a cluster")
        with client() as writer:
            store(writer, numbers, False, size)
        wait_until(lambda: is_complete(nodes), "all copies are complete")
        before = moved()
        began = time.monotonic()
        os.kill(pids[1], signal.SIGTERM)
        wait_until(lambda: has_ended(pids[1]), "n2 has stopped")
        network = moved() - before
        stop_s = time.monotonic() - began
        with client() as writer:
            store(writer, changed, True, size)
            writer.delete_many(map(key_of, deleted))
        before = moved()
        began = time.monotonic()
        stack.enter_context(server(nodes[1].command, nodes[1].port))
        wait_until(lambda: is_complete(nodes), "n2 is complete")
        network = network + moved() - before
        start_s = time.monotonic() - began
        with Admin(addresses) as admin:
            counters = counters_of(admin, nodes[1])
        percent = 100 * network / args.node
        print(f"{args.node / 1e6:.0f} MB a node, in values of {size} bytes")
        print(f"{len(changed)} of {len(numbers)} keys overwritten, {len(deleted)} deleted")
        print(f"stopped in {stop_s:.1f} s, complete {start_s:.1f} s after its start")
        print(f"entries kept     {counters['kept_entries']:9}")
        print(f"network          {network / 1e6:9.2f} MB   {percent:.2f} %")
        print(f"written to disk  {counters['cold_bytes_written'] / 1e6:9.2f} MB")
        os.kill(pids[0], signal.SIGKILL)
        with client() as reader:
            wrong = count_wrong(reader, numbers, set(changed), set(deleted), size)
        print(f"wrong or missing {wrong:9}")
    if wrong or percent > args.assert_percent:
        raise SystemExit(1)


def count_wrong(
    client: Client, numbers: list[int], changed: set[int], deleted: set[int], size: int
) -> int:
    wrong = 0
    for some in batches(numbers, size):
        found = client.get_many(map(key_of, some))
        for number in some:
            right = None if number in deleted else value_of(number, number in changed, size)
            wrong += found.get(key_of(number)) != right
    return wrong


if __name__ == "__main__":
    main()
