"""A Redis client that loses its connection before the answer, and retries."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Iterator
from select import select
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.harness.redis_cluster import RedisClusterUnderTest


class Lossy(socketserver.ThreadingTCPServer):
    """A proxy to a Redis port that hangs up instead of relaying the first answer to ``command``."""

    daemon_threads = True

    def __init__(self, port: int, command: str) -> None:
        super().__init__(("127.0.0.1", 0), Relay)
        self.port = port
        self.command = b"\r\n%b\r\n" % command.encode()
        self.has_lost = False

    def __enter__(self) -> Lossy:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Relay(socketserver.BaseRequestHandler):
    server: Lossy

    def handle(self) -> None:
        lossy, client, is_asked = self.server, self.request, False
        with socket.create_connection(("127.0.0.1", lossy.port)) as node:
            while True:
                for ready in select([client, node], [], [])[0]:
                    data = ready.recv(65536)
                    if not data or (ready is node and is_asked and not lossy.has_lost):
                        lossy.has_lost |= is_asked
                        return
                    is_asked |= lossy.command in data
                    (node if ready is client else client).sendall(data)


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with RedisClusterUnderTest(tmp_path_factory.mktemp("redis"), nodes=1, faults=False) as cluster:
        yield cluster.redis_port()


def ask_twice(port: int, command: str, tries: int = 1) -> Any:
    """The answer to a command whose first answer was lost."""
    retry = Retry(NoBackoff(), tries)
    with Lossy(port, command.split()[0]) as lossy:
        address = lossy.server_address
        with redis.Redis(host="127.0.0.1", port=address[1], retry=retry) as client:
            answer = client.execute_command(*command.split())
        assert lossy.has_lost
    return answer


@pytest.mark.parametrize(
    ("before", "command", "answer", "after"),
    [
        ("5", "INCR k", 7, b"7"),
        ("a", "APPEND k b", 3, b"abb"),
        (None, "SET k mine NX", None, b"mine"),
        ("a", "GETDEL k", None, None),
        ("a", "DEL k", 0, None),
        ("a", "SET k b", True, b"b"),
    ],
)
def test_a_command_that_is_sent_again_is_applied_again(
    port: int, before: str | None, command: str, answer: Any, after: bytes | None
) -> None:
    with redis.Redis(port=port) as client:
        client.delete("k")
        if before is not None:
            client.set("k", before)
        assert ask_twice(port, command) == answer
        assert client.get("k") == after


def test_a_client_without_retries_sees_a_connection_error(port: int) -> None:
    with redis.Redis(port=port) as client:
        client.set("k", 5)
        with pytest.raises(redis.ConnectionError):
            ask_twice(port, "INCR k", tries=0)
        assert client.get("k") == b"6"
