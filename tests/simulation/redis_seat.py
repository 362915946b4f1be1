"""The Redis port of a simulated process: the real `RedisPort`, without its sockets.

A pipeline of commands comes on a connection of its own, or on one that is kept open. Operations for
other nodes' keys go through the port's real session, over the simulated network.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import hiredis

from tiercluster.cluster.protocol.messages import Reply
from tiercluster.cluster.session.session import Session
from tiercluster.node.redis.command_queue import CommandQueue
from tiercluster.node.redis.port import RedisPort, Serve
from tiercluster.node.redis.resp import encode_each
from tiercluster.node.redis.state import ServerState

from .fake_stream import FakeStream
from .fake_zmq import FakeContext
from .loop import Loop
from .network import Network

if TYPE_CHECKING:
    from .node_model import SimNode

MIN_SLEEP_S = 0.002
HUNG_UP = ConnectionError("the node has gone")

OnAnswer = Callable[[Any], None]  # takes the decoded answer; an error is an Exception


@dataclass(slots=True)
class Connection:
    """``is_open``: it stays when all its commands are answered."""

    queue: CommandQueue
    is_open: bool = True
    unread: bytes = b""
    waiting: deque[OnAnswer] = field(default_factory=deque)
    reader: Any = field(default_factory=hiredis.Reader)


class RedisSeat:
    """``serve`` passes a request to the shard's core; ``wake`` asks for a turn of its thread."""

    def __init__(
        self,
        node: SimNode,
        loop: Loop,
        network: Network,
        serve: Serve,
        wake: Callable[[], None],
    ) -> None:
        self._node, self._loop, self._wake = node, loop, wake
        context: Any = FakeContext(network, node, wake)  # its sockets wake the thread by themselves
        connect: Any = partial(FakeStream, context)
        seeds = (node.settings.listen,)
        session = Session(context, seeds, None, opened=lambda link: None, connect=connect)
        session.client = f"{node.name}-{node.boot:<8}".encode()[:8]
        self.port = RedisPort(
            ServerState(node.name, node.wall), serve, session, node.clock, Counter()
        )
        self._connections: list[Connection] = []
        self._wake_at = 0.0

    @property
    def connections(self) -> int:
        return len(self._connections)

    def connect(self) -> Connection:
        self._connections.append(Connection(self.port.connect("", lambda: None)))  # `turn` flushes
        return self._connections[-1]

    def close(self, connection: Connection) -> None:
        """It ends once its commands are answered."""
        connection.is_open = False

    def send(
        self, commands: list[tuple[list[bytes], OnAnswer]], connection: Connection | None = None
    ) -> None:
        if connection is None:
            self.close(connection := self.connect())
        requests, answered = zip(*commands, strict=True)
        connection.unread += encode_each(requests, 2)
        connection.waiting += answered
        self._wake()

    def hang_up(self) -> None:
        """The process has ended."""
        connections, self._connections = self._connections, []
        for connection in connections:
            connection.is_open = False
            for answered in connection.waiting:
                answered(HUNG_UP)

    # --- the shard's side -----------------------------------------------------------------------

    def reply_received(self, reply: Reply) -> bool:
        self._wake()
        return self.port.reply_received(reply)

    def turn(self) -> None:
        if not self._connections:
            return
        port, now = self.port, self._node.clock()
        port.time_slice.renew()
        for connection in self._connections:
            if connection.unread:
                data, connection.unread = connection.unread, b""
                connection.queue.data_received(data)
        port.turn(now, is_session_readable=True)
        for connection in self._connections:
            self._flush(connection)
        self._connections = [one for one in self._connections if one.waiting or one.is_open]
        self._sleep(min(port.due - now, 0.1))

    def _flush(self, connection: Connection) -> None:
        connection.reader.feed(connection.queue.take_output())
        while (answer := connection.reader.gets()) is not False:
            connection.waiting.popleft()(answer)
        if connection.queue.is_paused:
            connection.queue.resume()
            self._wake()
        if not (connection.waiting or connection.is_open):
            connection.queue.connection_lost()

    def _sleep(self, wait_s: float) -> None:
        at = self._loop.now + max(wait_s, MIN_SLEEP_S)
        if not self._loop.now < self._wake_at <= at:
            self._wake_at = at
            self._loop.at(at, self._wake)
