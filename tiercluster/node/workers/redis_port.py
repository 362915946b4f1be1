"""The sockets of the Redis port: those of its clients, and those that forward to other nodes.

They are used in the thread that serves requests. The logic is in `node/redis/port.py`.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from functools import partial

import zmq

from tiercluster.cluster.net.link import Link
from tiercluster.cluster.net.sockets import Context, Socket
from tiercluster.cluster.session.session import Session
from tiercluster.common.clock import monotonic
from tiercluster.node.access.backpressure import ConnectionProtocol, Strangers
from tiercluster.node.access.security import NodeKeys, RedisSecrets
from tiercluster.node.redis.port import RedisPort, Serve
from tiercluster.node.redis.state import Process, ServerState
from tiercluster.node.settings import NodeSettings
from tiercluster.platforms.heap import resident_bytes

from .poller import Poller
from .tcp import TcpClient, TcpPort

FULL = b"-ERR max number of clients reached\r\n"


class RedisSockets:
    """The Redis port's connections: up to ``limit`` from clients, and those to other nodes."""

    def __init__(
        self,
        settings: NodeSettings,
        context: Context,
        poller: Poller,
        serve: Serve,
        keys: NodeKeys | None,
        counters: Counter[str],
        limit: int,
    ) -> None:
        self._poller = poller
        self._session_sockets: set[Socket | int] = set()
        self._session = Session(
            context,
            (settings.listen,),
            keys.for_links if keys else None,
            opened=self._link_opened,
            closing=self._link_closing,
        )
        self._server = ServerState(
            settings.id, time.time, settings=settings, process=_process, max_clients=limit
        )
        self.port = RedisPort(self._server, serve, self._session, monotonic, counters)
        strangers = Strangers[TcpClient](is_only_way=True) if settings.redis_secrets else None
        self.tcp = TcpPort(
            name="redis",
            poller=poller,
            time_slice=self.port.time_slice,
            limit=limit,
            make_protocol=self._accepted,
            counters=counters,
            refusal=FULL,
            strangers=strangers,
        )

    def use_keys(self, keys: NodeKeys) -> None:
        """Connect to other nodes with these keys from now on."""
        self._session.use_keys(keys.for_links)

    def use_secrets(self, secrets: RedisSecrets) -> None:
        """Use these secrets for new connections; open ones are kept, and get the new rights."""
        self._server.credential = secrets.credential
        self._server.password = secrets.password
        self.tcp.tls = secrets.tls

    @property
    def due(self) -> float:
        """The monotonic time at which `turn` must be called next, even if no input arrives."""
        return min(self.port.due, self.tcp.due)

    def turn(self, ready: dict[object, int], now: float) -> None:
        """Handle new input and due timers."""
        clients = self.tcp.turn(ready, now)
        is_link_ready = clients < len(ready) and not self._session_sockets.isdisjoint(ready)
        if self.port.turn(now, is_link_ready):
            self._poller.has_used_zmq = True

    def close(self) -> None:
        self.tcp.close()
        self._session.close()

    def _accepted(self, client: TcpClient) -> ConnectionProtocol:
        return self.port.connect(client.address, partial(self.tcp.flush, client))

    def _link_opened(self, link: Link) -> None:
        for socket in link.pollables():
            self._session_sockets.add(socket)
            self._poller.register(socket, zmq.POLLIN)
        for descriptor in link.writers():
            self._poller.register(descriptor, zmq.POLLIN | zmq.POLLOUT)

    def _link_closing(self, link: Link) -> None:
        for socket in link.pollables():
            self._session_sockets.discard(socket)
            self._poller.unregister(socket)


def _process() -> Process:
    times = os.times()
    return Process(resident_bytes(), times.user, times.system)
