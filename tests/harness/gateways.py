"""Gateways under test, and a bare connection that shows their replies exactly."""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Self

from tiercluster import AsyncClient
from tiercluster.gateway.server import serving

from .ports import free_ports
from .process import WAIT_TIMEOUT_S, NodeProcess, environment


@contextmanager
def gateway_process(folder: Path, *flags: str) -> Iterator[int]:
    """Run `tiercluster gateway`, and yield its port. It must stop cleanly, and log nothing."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "tiercluster", "gateway", f"--listen=127.0.0.1:{port}"]
    command += [f"--timeout={WAIT_TIMEOUT_S}", *flags]
    process = NodeProcess(command, folder / f"gateway-{port}", environment())
    try:
        process.wait_ready()
        yield port
        assert process.stop() == 0
        assert not process.err.read_text()
    finally:
        process.kill()


@contextmanager
def gateway_thread(
    cache: AsyncClient, password: bytes = b"", max_connections: int = 100
) -> Iterator[int]:
    """Run a gateway in this process, where a test can lower its limits, and yield its port."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stopped = threading.Event()

    async def serve() -> None:
        async with cache, serving(cache, listener, password, max_connections):
            await asyncio.to_thread(stopped.wait)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    try:
        yield listener.getsockname()[1]
    finally:
        stopped.set()
        thread.join()


class Answer(NamedTuple):
    """A reply with its exact type.

    Attributes:
        mark: Its first character, which tells the type.
        text: The rest of its line, or a string's contents, or None for a missing string.
        items: The elements of an array or a map.
    """

    mark: str
    text: bytes | None
    items: Sequence[Answer] = ()


def encoded(*words: bytes) -> bytes:
    strings = (b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
    return b"*%d\r\n" % len(words) + b"".join(strings)


class Connection:
    """A connection to a gateway or to Redis, for a ``with`` block."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
        self._file = self.socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._file.close()
        self.socket.close()

    def ask(self, *words: bytes) -> Answer:
        self.socket.sendall(encoded(*words))
        return self.read()

    def read(self) -> Answer:
        """Return the next reply; ConnectionError if the server has hung up."""
        if not (line := self._file.readline()):
            raise ConnectionError("the server has hung up")
        mark = chr(line[0])
        text = line[1:-2]
        if mark == "$":
            return Answer(mark, None if text == b"-1" else self._file.read(int(text) + 2)[:-2])
        if mark in "*%":
            count = int(text) * (2 if mark == "%" else 1)
            return Answer(mark, text, [self.read() for _ in range(count)])
        return Answer(mark, text)
