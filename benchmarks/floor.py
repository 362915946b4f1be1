"""The least that three calls can cost in Python: `python benchmarks/floor.py`.

    get              the server's CPU time, over plain TCP with a header in CBOR, beside a node's
    get of 100       beside pymemcache with memcached; server and client have a CPU each
    replicated set   client -TCP-> owner -ZeroMQ-> replica and back, beside redis-py with `WAIT 1`
                     on a Redis with one replica; nothing is pinned to a CPU

Servers of one dict, without deadline, lease, owner, version, generation or TTL, and a client that
does no more than pack its keys and cut the answer. What `speed.py` shows for us above
this is what our promises cost.

Needs memcached and redis-server on the PATH, and `pip install 'tiercluster[bench]'`.
"""

from __future__ import annotations

import io
import os
import random
import selectors
import statistics
import struct
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from socket import IPPROTO_TCP, MSG_WAITALL, TCP_NODELAY, create_connection, create_server
from socket import socket as tcp_socket

import cbor2
import cpu_cost
import zmq
from peers import BULK, KEYS, VALUE_BYTES, memcached_subject
from servers import READY_S, free_port
from speed import VALUE, redis_with_replica, repeated

from tiercluster import Client

ROUNDS = 7
CALLS = 1000
ROUND_S = 0.5
BETWEEN = b"\xff"
SET, DONE = b"key0" + BETWEEN + VALUE, b"+"

Get = Callable[[list[str]], object]


def start(stack: ExitStack, target: Callable[..., None], *args: object) -> int:
    """Run it in a process of its own, and return the pid."""
    server = get_context("spawn").Process(target=target, args=args, daemon=True)
    server.start()
    stack.callback(server.join)
    stack.callback(server.terminate)
    assert server.pid is not None
    return server.pid


def serve(port: int, cpu: int) -> None:
    os.sched_setaffinity(0, {cpu})
    values = {f"key{i}".encode(): os.urandom(VALUE_BYTES) for i in range(KEYS)}
    socket: zmq.Socket[bytes] = zmq.Context().socket(zmq.ROUTER)
    socket.bind(f"tcp://127.0.0.1:{port}")
    while True:
        identity, asked = socket.recv(), socket.recv()
        found = [values[key] for key in asked.split(BETWEEN)]
        sizes = struct.pack(f"<{len(found)}i", *map(len, found))
        socket.send_multipart([identity, sizes, b"".join(found)])


def getter(socket: zmq.Socket[bytes]) -> Get:
    def get(keys: list[str]) -> dict[str, bytes]:
        socket.send("\x1e".join(keys).encode().replace(b"\x1e", BETWEEN))
        sizes, body = socket.recv(), socket.recv()
        lengths = struct.unpack(f"<{len(sizes) // 4}i", sizes)
        return dict(zip(keys, map(io.BytesIO(body).read, lengths), strict=True))

    return get


def median_us(get: Get, names: list[str]) -> float:
    took = []
    for _ in range(CALLS):
        keys = random.sample(names, BULK)
        began = time.perf_counter()
        get(keys)
        took.append(time.perf_counter() - began)
    return statistics.median(took) * 1e6


def bulk_get() -> None:
    cpus = sorted(os.sched_getaffinity(0))
    names = [f"key{i}" for i in range(KEYS)]
    port = free_port()
    with ExitStack() as stack:
        start(stack, serve, port, cpus[0])
        os.sched_setaffinity(0, {cpus[-1]})
        stack.callback(os.sched_setaffinity, 0, cpus)
        context = stack.enter_context(zmq.Context())
        socket = stack.enter_context(context.socket(zmq.DEALER))
        socket.connect(f"tcp://127.0.0.1:{port}")
        ours = getter(socket)
        peer = memcached_subject(stack, Path(), cpus[0], 1)
        for first in range(0, KEYS, BULK):
            peer.calls["set 100"](names[first : first + BULK])
        pairs = [
            (median_us(ours, names), median_us(peer.calls["get 100"], names)) for _ in range(ROUNDS)
        ]
    floor, theirs = (statistics.median(column) for column in zip(*pairs, strict=True))
    print(
        f"get of {BULK}: floor {floor:.0f} us, pymemcache {theirs:.0f} us, "
        f"its time / floor {theirs / floor:.2f}"
    )


def replicate(port: int) -> None:
    values = {}
    socket: zmq.Socket[bytes] = zmq.Context().socket(zmq.ROUTER)
    socket.bind(f"tcp://127.0.0.1:{port}")
    more = int(zmq.SNDMORE)
    while True:
        identity = socket.recv()
        key, _, value = socket.recv().partition(BETWEEN)
        values[key] = value
        socket.send(identity, more)
        socket.send(DONE)


def own(listener: tcp_socket, replica_port: int) -> None:
    """Serves one client, and waits for one socket at a time, which no real server can."""
    values = {}
    replica: zmq.Socket[bytes] = zmq.Context().socket(zmq.DEALER)
    replica.connect(f"tcp://127.0.0.1:{replica_port}")
    client, _ = listener.accept()
    client.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
    while asked := client.recv(len(SET), MSG_WAITALL):
        key, _, value = asked.partition(BETWEEN)
        values[key] = value
        replica.send(asked)
        client.sendall(replica.recv())


def bare_setter(stack: ExitStack) -> Callable[[], None]:
    port = free_port()
    start(stack, replicate, port)
    with create_server(("127.0.0.1", 0)) as listener:
        start(stack, own, listener, port)
        owner = stack.enter_context(create_connection(listener.getsockname()))
    owner.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)

    def store() -> None:
        owner.sendall(SET)
        if owner.recv(len(DONE)) != DONE:
            raise SystemExit("the owner has ended")

    store()  # waits for both to start
    return store


def replicated_set() -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        ours, peer = repeated(bare_setter(stack)), redis_with_replica(stack, Path(directory))
        pairs = [(ours(ROUND_S), peer(ROUND_S)) for _ in range(ROUNDS)]
    floor, theirs = (statistics.median(column) * 1e6 for column in zip(*pairs, strict=True))
    print(
        f"replicated set: floor {floor:.0f} us, redis-py with WAIT 1 {theirs:.0f} us, "
        f"floor / its time {floor / theirs:.2f}"
    )


def serve_gets(listener: tcp_socket) -> None:
    client, _ = listener.accept()
    client.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
    values, selector = {b"key0": VALUE}, selectors.DefaultSelector()
    selector.register(client, selectors.EVENT_READ)
    while selector.select(READY_S) and (asked := client.recv(2**16)):
        *head, (key,) = cbor2.loads(asked)
        client.sendall(cbor2.dumps((*head, (len(values[key]),))) + values[key])


def single_get() -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        address, node = stack.enter_context(cpu_cost.node(Path(directory)))
        client = stack.enter_context(Client(address, serializer="bytes", timeout=READY_S))
        client.set("key0", VALUE)
        with create_server(("127.0.0.1", 0)) as listener:
            server = start(stack, serve_gets, listener)
            connection = stack.enter_context(create_connection(listener.getsockname()))

        def bare(rid: int) -> None:
            connection.sendall(cbor2.dumps((1, 1, rid, 1, 0, bytes(8), False, (b"key0",))))
            connection.recv(2**16)

        def cpu_us(call: cpu_cost.Call, pid: int) -> float:
            return cpu_cost.cost(call, CALLS, cpu_cost.cpu_clock(pid), 0.0)[1]

        pairs = [
            (cpu_us(bare, server), cpu_us(lambda _: client.get("key0"), node))
            for _ in range(ROUNDS)
        ]
    floor, ours = (statistics.median(column) for column in zip(*pairs, strict=True))
    print(
        f"get: floor {floor:.0f} us of CPU, a node {ours:.0f} us, ours / floor {ours / floor:.2f}"
    )


if __name__ == "__main__":
    single_get()
    bulk_get()
    replicated_set()
