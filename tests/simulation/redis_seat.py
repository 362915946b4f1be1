"""The Redis port of a simulated process: the real lanes and operations, without their sockets.

Each pipeline of commands comes on a connection of its own. Operations for other nodes' keys go
through the port's real session, over the simulated network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import hiredis

from tiercluster.cluster.protocol.messages import Reply, Request
from tiercluster.cluster.protocol.routing import Router
from tiercluster.node.redis.lane import Lane
from tiercluster.node.redis.talk import Here, Talk
from tiercluster.node.redis.tracking import Tracker
from tiercluster.node.workers.redis_operations import Operations
from tiercluster.tiermap import TierMap

from .fake_zmq import FakeContext
from .loop import Loop
from .network import Network

if TYPE_CHECKING:
    from .node_model import SimNode

SHORTEST_SLEEP_S = 0.002
HUNG_UP = ConnectionError("the node has gone")

OnAnswer = Callable[[Any], None]  # takes the decoded answer; an error is an Exception


class _NoPoller:
    """The fake sockets wake the thread by themselves."""

    def register(self, socket: object, events: int) -> None:
        pass

    def unregister(self, socket: object) -> None:
        pass


@dataclass(slots=True)
class _Connection:
    lane: Lane
    unread: deque[list[bytes]]
    waiting: deque[OnAnswer]
    reader: Any = field(default_factory=hiredis.Reader)


class RedisSeat:
    """``serve`` passes a request to the shard's core; ``wake`` asks for a turn of its thread."""

    def __init__(
        self,
        node: SimNode,
        loop: Loop,
        network: Network,
        serve: Callable[[bytes, Request], None],
        wake: Callable[[], None],
    ) -> None:
        self._node, self._loop, self._serve, self._wake = node, loop, serve, wake
        self._here = Here(node.name)
        context: Any = FakeContext(network, node, wake)
        tracker = Tracker(lambda number, push: None)
        poller, address = cast(Any, _NoPoller()), node.settings.listen
        self._operations = Operations(
            context, poller, address, None, self, self._here, tracker, node.clock, lambda: True
        )
        client = f"{node.name}-{node.boot:<8}".encode()[:8]
        self._operations._client = self._operations._session.client = client
        self._connections: list[_Connection] = []
        self._count = 0
        self._wake_at = 0.0

    def send(self, commands: list[tuple[list[bytes], OnAnswer]]) -> None:
        self._count += 1
        lane = Lane(Talk(self._count, self._here), self._operations)
        requests, answered = zip(*commands, strict=True)
        self._connections.append(_Connection(lane, deque(requests), deque(answered)))
        self._wake()

    def hang_up(self) -> None:
        """The process has ended."""
        connections, self._connections = self._connections, []
        for connection in connections:
            for answered in connection.waiting:
                answered(HUNG_UP)

    # --- the shard's side -----------------------------------------------------------------------

    def request(self, identity: bytes, request: Request, now: float) -> None:
        self._serve(identity, request)

    def answered(self, reply: Reply) -> bool:
        self._wake()
        return self._operations.answered(reply)

    def use_map(self, tier_map: TierMap) -> None:
        self._here.router = Router(tier_map)

    def turn(self) -> None:
        if not self._connections:
            return
        operations, now = self._operations, self._node.clock()
        operations.now, self._here.wall = now, self._node.wall()
        for connection in self._connections:
            while connection.unread:
                connection.lane.take(connection.unread.popleft())
        operations.resumable += operations.turn(True)
        while operations.resumable:
            run = operations.resumable.popleft()
            run.lane.resume(run)
        for connection in self._connections:
            self._flush(connection)
        self._connections = [one for one in self._connections if one.waiting]
        self._sleep(min(operations.due - now, 0.1))

    def _flush(self, connection: _Connection) -> None:
        connection.reader.feed(connection.lane.take_output())
        while (answer := connection.reader.gets()) is not False:
            connection.waiting.popleft()(answer)
        if connection.lane.is_cut:
            connection.lane.go()
            self._wake()

    def _sleep(self, wait_s: float) -> None:
        at = self._loop.now + max(wait_s, SHORTEST_SLEEP_S)
        if not self._loop.now < self._wake_at <= at:
            self._wake_at = at
            self._loop.at(at, self._wake)
