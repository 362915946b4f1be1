"""The Redis port, served in the shard's thread.

This is the shell between `tcp_clients` (the connections) and `redis.lane` (the commands).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator

import zmq

from tiercluster.addresses import split
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.protocol.messages import Reply
from tiercluster.cluster.protocol.routing import Router
from tiercluster.node.redis.lane import Lane
from tiercluster.node.redis.resp import NoRequest, Push, Request, RequestReader
from tiercluster.node.redis.talk import Here, Talk
from tiercluster.node.redis.tracking import Tracker
from tiercluster.node.security import NodeKeys, RedisSecrets
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TierMap

from .redis_operations import Core, Operations
from .tcp import Poller, TcpClient, TcpClients

COUNT_S = 1.0  # between two updates of the counter of commands
FULL = b"-ERR max number of clients reached\r\n"


class RedisPort:
    def __init__(
        self,
        settings: NodeSettings,
        context: zmq.Context[zmq.Socket[bytes]],
        poller: Poller,
        core: Core,
        keys: NodeKeys | None,
        counters: Counter[str],
        limit: int,
    ) -> None:
        """``counters``: the node's counters; ``limit``: the maximum number of connections."""
        self._poller = poller
        self._counters = counters
        self._counted = 0  # commands
        self._count_at = 0.0
        self._here = Here(settings.id, port_offset=_port(settings.redis) - _port(settings.listen))
        self._tracker = Tracker(self._tell)
        self._clients = TcpClients("redis", poller, limit, self._greet, counters, FULL)
        self._operations = Operations(
            context,
            poller,
            settings.listen,
            _curve(keys),
            core,
            self._here,
            self._tracker,
            time.monotonic,
            self._clients.has_time,
        )
        self._told: set[TcpClient] = set()  # clients with push messages to flush
        self._by_number: dict[int, TcpClient] = {}
        self._last_client = 0
        self._address = settings.redis

    def bind(self) -> None:
        """OSError if the port cannot be bound."""
        self._clients.listen(self._address)

    def use_keys(self, keys: NodeKeys) -> None:
        """Ask other nodes with these keys from now on."""
        self._operations.use_keys(_curve(keys))

    def use_secrets(self, secrets: RedisSecrets) -> None:
        """Use these secrets for new connections; open ones are kept."""
        self._here.password, self._clients.tls = secrets.password, secrets.tls

    @property
    def due(self) -> float:
        """When the next turn is needed, if nothing arrives."""
        if self._told:
            return 0.0
        return min(self._operations.due, self._clients.due, self._tracker.due)

    def use_map(self, tier_map: TierMap) -> None:
        self._here.router = Router(tier_map)

    def answered(self, reply: Reply) -> bool:
        """Take an answer of the core."""
        return self._operations.answered(reply)

    def turn(self, ready: dict[object, int], now: float, wall: float) -> int:
        """Handle new input and due timers. Return how many of the ready sockets belong to the Redis
        port."""
        operations, here = self._operations, self._here
        operations.now, here.wall = now, wall
        here.started = here.started or wall
        served = self._clients.turn(ready, now)
        if now >= self._count_at:
            self._count(now)
        others = operations.owned(ready) if served < len(ready) else 0
        if others or not operations.is_idle:
            self._poller.has_used_zmq = True
            self._go_on(others > 0)
        operations.look_after_tracking()
        if self._told:
            told, self._told = self._told, set()
            for client in told:
                self._clients.flush(client)
        return served + others

    def _tell(self, number: int, push: Push) -> None:
        client = self._by_number.get(number)
        if client is not None:
            assert isinstance(client.speaker, Lane)
            client.speaker.tell(push)
            self._told.add(client)

    def _count(self, now: float) -> None:
        self._count_at = now + COUNT_S
        commands = self._here.commands
        self._counters["redis_commands"] += commands - min(self._counted, commands)
        self._counted = commands
        self._counters["redis_caches_emptied"] = self._tracker.emptied

    def _go_on(self, is_ready: bool) -> None:
        """Continue the commands whose operations are done, or that were put off."""
        resumable = self._operations.resumable
        resumable += self._operations.turn(is_ready)
        self._clients.renew_time()
        while resumable and self._clients.has_time():
            run = resumable.popleft()
            run.lane.resume(run)
            client = self._by_number.get(run.lane.talk.number)
            if client is not None:
                self._clients.flush(client)

    def _greet(self, client: TcpClient) -> _RedisSpeaker:
        here = self._here
        self._last_client = number = self._last_client + 1
        self._by_number[number] = client
        talk = Talk(number, here, client.address, not here.password, began=here.wall)
        here.talks[number] = talk
        return _RedisSpeaker(talk, self._operations, self._by_number)

    def close(self) -> None:
        self._clients.close()
        self._operations.close()


class _RedisSpeaker(Lane):
    """The lane of a connection, with the reader of its requests."""

    def __init__(self, talk: Talk, asks: Operations, by_number: dict[int, TcpClient]) -> None:
        super().__init__(talk, asks)
        self._reader = RequestReader(talk.is_known)
        self._by_number = by_number
        self._requests: Iterator[Request] | None = None  # of the last read, until all are taken
        self._read_bytes = 0

    @property
    def is_known(self) -> bool:
        return self.talk.is_known

    def hear(self, data: bytes) -> None:
        self._requests, self._read_bytes = self._reader.feed(data), len(data)
        self._take_requests(self._requests)

    def go(self) -> None:
        super().go()
        if self._requests is not None and self.is_idle:
            self._take_requests(self._requests)

    def _take_requests(self, requests: Iterator[Request]) -> None:
        """Parse no further than the first command that has to wait."""
        reader, talk = self._reader, self.talk
        reader.trusts = talk.is_known
        try:
            for request in requests:
                if not self.take(request):
                    self.input_bytes = reader.held_bytes + self._read_bytes
                    return
                reader.trusts = talk.is_known
        except NoRequest as error:
            self.end(f"ERR {error}")
        self._requests, self.input_bytes = None, reader.held_bytes

    def hear_end(self) -> None:
        self.talk.is_closing = True

    def hung_up(self) -> None:
        talk = self.talk
        talk.is_closing = talk.is_gone = True
        talk.queued, self._requests, self._reader = None, None, RequestReader()
        del self._by_number[talk.number]
        del talk.here.talks[talk.number]


def _curve(keys: NodeKeys | None) -> CurveKeys | None:
    """The keys with which this node asks others."""
    if keys is None:
        return None
    return CurveKeys(keys.own.public, keys.own.secret, keys.servers[0], keys.servers[1:])


def _port(address: str) -> int:
    return split(address)[1]
