"""The cluster in memory behind real sockets, for real clients. One thread serves all its nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Self

import zmq

from tiercluster.cluster.protocol.codec import decode_request, encode_reply
from tiercluster.cluster.protocol.messages import Reply
from tiercluster.common.clock import monotonic
from tiercluster.common.ports import HIGHEST, LOWEST

from .memory_cluster import MemoryCluster, MemoryNode, joined

TURN_MS = 10  # at most, until the nodes act on a commit of the test, or on their timers
REBIND_S = 5.0  # for a port whose socket closes in the background


class ServedCluster(MemoryCluster):
    """Nodes n1, n2, ... that listen on free ports, or at ``addresses``.

    Their clock is ``skew_s`` ahead of this process's. Clusters with a different ``life`` are
    unrelated, even if they have the same ``name``. Without ``replicas``, the keys of a node are
    lost with the node.
    """

    def __init__(
        self,
        size: int = 3,
        *,
        replicas: int = 1,
        addresses: Sequence[str] = (),
        name: str = "c1",
        life: str = "a",
        skew_s: float = 0.0,
        **settings: Any,
    ) -> None:
        self._context: zmq.Context[Any] = zmq.Context()
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        joins = [
            replace(
                joined(node),
                cluster=name,
                address=self._bind(node, address),
                incarnation=f"{node}-{life}",
                replicas=replicas,
            )
            for number, address in enumerate(addresses or [""] * size, 1)
            for node in [f"n{number}"]
        ]
        super().__init__(joins, lambda: monotonic() + skew_s, **settings)
        self.address = ",".join(join.address for join in joins)
        self.turn()  # so that the first call of a client does not wait for the nodes to start
        self._thread = threading.Thread(target=self._run, name="served cluster", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def kill(self, node: str) -> None:
        """Close a node's socket without warning, and leave the map as it is."""
        with self.lock:
            self[node].is_running = False
            if node in self._sockets:
                self._sockets.pop(node).close()

    def restart(self, node: str) -> None:
        with self.lock:
            self.kill(node)
            self._bind(node, self[node].address)
            super().restart(node)

    def close(self) -> None:
        with self.lock:
            for node in self.nodes:
                self.kill(node)
            self._context.term()

    def _bind(self, node: str, address: str) -> str:
        socket = self._sockets[node] = self._context.socket(zmq.ROUTER)
        socket.linger = 0
        if not address:
            return f"127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1', LOWEST, HIGHEST)}"
        until = monotonic() + REBIND_S
        while True:
            try:
                socket.bind(f"tcp://{address}")
                return address
            except zmq.ZMQError:
                assert monotonic() < until, f"{address} is not free again"
                time.sleep(0.01)

    def _run(self) -> None:
        """Serve until closed, waiting on descriptors because the sockets need the lock."""
        while True:
            with self.lock:
                if self._context.closed:
                    return
                self.turn()
                # A descriptor signals only what is new since its socket was last found empty.
                served = [self._serve(self[name], s) for name, s in self._sockets.items()]
                waited_for = [(socket.fd, zmq.POLLIN) for socket in self._sockets.values()]
            if not waited_for:
                time.sleep(TURN_MS / 1000)
            elif not any(served):
                zmq.zmq_poll(waited_for, TURN_MS)

    def _serve(self, node: MemoryNode, socket: zmq.Socket[bytes]) -> bool:
        """Take one request and send all that waits; False if there was neither."""
        has_request = bool(socket.events & zmq.POLLIN)
        if has_request:
            identity, *frames = socket.recv_multipart()
            node.receive(identity, decode_request(frames))
        has_sent = bool(node.outgoing)
        while node.outgoing:
            identity, message = node.outgoing.popleft()
            frames = encode_reply(message) if isinstance(message, Reply) else message
            socket.send_multipart([identity, *frames])
        return has_request or has_sent
