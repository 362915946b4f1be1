"""A cluster in memory behind real sockets: it speaks the wire protocol and does as it is told.

Each FakeNode is a thread with a ROUTER socket and a dict. Tests change it through `FakeNode.do`,
which runs in that thread. `script` takes over the answers to a kind of request.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from queue import SimpleQueue
from typing import Any

import cbor2
import zmq

from tiercluster.cluster.protocol.codec import decode_request, encode_reply
from tiercluster.cluster.protocol.messages import (
    Decided,
    EventList,
    Kind,
    MapUpdate,
    Refusal,
    Reply,
    Report,
    Request,
    Status,
    Welcome,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import (
    Event,
    Member,
    NodeState,
    TierMap,
    diff,
    encode_delta,
    encode_event,
    encode_map,
)

from .fake_entries import Answer, FakeEntries

Responder = Callable[[Request], Answer | None]
TURN_MS = 5


class FakeNode(FakeEntries):
    """``seen``: every data request in the order of arrival. Times and clocks are this process's,
    ahead by ``skew_ms``."""

    def __init__(self, context: zmq.Context[Any], port: int = 0, skew_ms: int = 0) -> None:
        super().__init__()
        self.id = ""
        self.skew_ms = skew_ms
        self.seen: list[Request] = []
        self.map = TierMap()
        self.router = Router(self.map)
        self.events: list[Event] = []
        self.subscribers: set[bytes] = set()
        self.scripts: dict[Kind, Responder] = {}
        self.applied: dict[tuple[bytes, int], Answer] = {}
        self.greets = True
        self.proposed: list[Request] = []
        self._orders: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._context = context
        self._socket = context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        if port:
            self._bind_again(port)
        else:
            port = self._socket.bind_to_random_port("tcp://127.0.0.1", 20000, 32000)
        self.port = port
        self.address = f"127.0.0.1:{port}"
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _bind_again(self, port: int) -> None:
        """The socket that had this port closes in the background."""
        for _ in range(500):
            try:
                self._socket.bind(f"tcp://127.0.0.1:{port}")
                return
            except zmq.ZMQError:
                time.sleep(0.01)
        self._socket.close(0)
        raise AssertionError(f"port {port} is not free again")

    def start(self) -> None:
        self._thread.start()

    def do(self, change: Callable[[], None]) -> None:
        """Run in the node's thread; returns when it is done."""
        done = threading.Event()
        self._orders.put(lambda: (change(), done.set())[0])
        assert done.wait(5), "the fake node hangs"

    def stop(self) -> None:
        """As a killed process: the sockets close, nobody says goodbye."""
        if self._thread.is_alive():
            self._orders.put(None)
            self._thread.join(5)

    def script(self, kind: Kind, answer: Responder | None) -> None:
        """``answer`` returns the reply, or None for silence. Passing None ends the script."""
        if answer is None:
            self.do(lambda: self.scripts.pop(kind, None) and None)
        else:
            self.do(lambda: self.scripts.__setitem__(kind, answer))

    def use_map_before_start(self, tier_map: TierMap) -> None:
        self.map, self.router = tier_map, Router(tier_map)

    def use_map(self, tier_map: TierMap, push: bool = True) -> None:
        self.do(lambda: self._use_map(tier_map, push))

    def asked(self, *kinds: Kind) -> list[Request]:
        return [r for r in self.seen if r.kind in kinds]

    # --- in the thread --------------------------------------------------------------------------

    def _run(self) -> None:
        with self._socket:  # whatever ends the thread: an open one would keep the context
            while self._serve_one():
                pass

    def _serve_one(self) -> bool:
        while not self._orders.empty():
            order = self._orders.get()
            if order is None:
                return False
            order()
        if self._socket.poll(TURN_MS):
            identity, *frames = self._socket.recv_multipart()
            self._serve(identity, decode_request(frames))
        return True

    def _use_map(self, tier_map: TierMap, push: bool) -> None:
        old, self.map = self.map, tier_map
        self.router = Router(tier_map)
        if push and old.version:
            update = MapUpdate(old.version, encode_delta(diff(old, tier_map)))
            for identity in self.subscribers:
                self.send(identity, Reply(Kind.MAP_PUSH, 0, 0, 0, Status.OK, update))

    def send(self, identity: bytes, reply: Reply) -> None:
        clock = int(time.monotonic() * 1000) + self.skew_ms
        stamped = replace(reply, clock_ms=clock, map_version=self.map.version)
        self._socket.send_multipart([identity, *encode_reply(stamped)])

    def _serve(self, identity: bytes, request: Request) -> None:
        self.seen.append(request)
        answer = self._answer(identity, request)
        if answer is not None:
            self.send(identity, Reply(request.kind, request.rid, 0, 0, *answer))

    def _answer(self, identity: bytes, request: Request) -> Answer | None:
        if request.kind in self.scripts:
            return self.scripts[request.kind](request)
        snapshot = MapUpdate(0, encode_map(self.map))
        match request.kind:
            case Kind.HELLO:
                if not self.greets:
                    return None
                return Status.OK, Welcome(self.id, f"{self.id}-1", snapshot.data), b""
            case Kind.SUBSCRIBE:
                self.subscribers.add(identity)
                return Status.OK, snapshot, b""
            case Kind.STATUS:
                return Status.OK, Report(cbor2.dumps(self._status())), b""
            case Kind.PROBE:
                return Status.OK, Report(cbor2.dumps({"ok": True})), b""
            case Kind.EVENTS:
                later = [e for e in self.events if e.version > request.fields.since]
                return Status.OK, EventList(tuple(map(encode_event, later))), b""
            case Kind.PROPOSE:
                self.proposed.append(request)
                return Status.OK, Decided("done", "", self.map.version), b""
        if request.map_version < self.map.ring_version:
            return Status.STALE_MAP, snapshot, b""
        now_ms = time.monotonic() * 1000 + self.skew_ms
        if request.deadline_ms and now_ms > request.deadline_ms:
            return Status.DEADLINE, Refusal("too late"), b""
        return self.apply_once(request)

    def apply_once(self, request: Request) -> Answer:
        name = request.client, request.rid
        if name not in self.applied:
            self.applied[name] = self.apply(request)
        return self.applied[name]

    def apply(self, request: Request) -> Answer:
        """Answer as a node without failing tiers would."""
        fields = request.fields
        if any(self.router.owner_of(key) != self.id for key in getattr(fields, "keys", ())):
            return Status.STALE_MAP, MapUpdate(0, encode_map(self.map)), b""
        verb = getattr(self, f"_{request.kind.name.lower()}")
        answer: Answer = verb(fields, request.body)
        return answer

    def _status(self) -> dict[str, Any]:
        figures = {"bytes": 1, "capacity_bytes": 2, "hits": 3, "misses": 4}
        tiers = [{"tier": t, "entries": len(self.entries), **figures} for t in ("hot", "warm")]
        return {"id": self.id, "quorum": True, "tiers": tiers}


class FakeCluster:
    """Nodes n1..nN that share one map; `change` commits a new one everywhere."""

    def __init__(self, size: int = 3, skew_ms: int = 0) -> None:
        self.context: zmq.Context[Any] = zmq.Context()
        self.nodes = {f"n{i + 1}": FakeNode(self.context, skew_ms=skew_ms) for i in range(size)}
        for name, node in self.nodes.items():
            node.id = name
        members = tuple(Member(n, node.address, incarnation="a") for n, node in self.nodes.items())
        self.map = TierMap("c1", 10, 10, members, "d10")
        for node in self.nodes.values():
            node.map, node.router = self.map, Router(self.map)
            node.start()

    def __getitem__(self, node: str) -> FakeNode:
        return self.nodes[node]

    @property
    def address(self) -> str:
        return ",".join(node.address for node in self.nodes.values())

    def owner(self, wire: bytes) -> str:
        return Router(self.map).owner_of(wire) or ""

    def key_of(self, node: str, start: int = 0) -> str:
        """A key (of the empty namespace) that this node owns."""
        return next(f"key{i}" for i in range(start, 10_000) if self.owner(b"\0key%d" % i) == node)

    def change(self, node: str, push: bool = True, ring: bool = True, **fields: Any) -> None:
        """Commit a change of one member; nodes whose thread has ended do not hear of it."""
        members = tuple(replace(m, **fields) if m.id == node else m for m in self.map.members)
        version = self.map.version + 1
        self.map = TierMap(
            "c1", version, version if ring else self.map.ring_version, members, f"d{version}"
        )
        for fake in self.nodes.values():
            if fake._thread.is_alive():
                fake.use_map(self.map, push)

    def down(self, node: str, push: bool = True) -> None:
        self.change(node, push, state=NodeState.DOWN)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.stop()
        self.context.term()
