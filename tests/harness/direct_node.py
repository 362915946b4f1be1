"""A real direct port in the test's own thread, with a clock that the test moves."""

from __future__ import annotations

import select
import time
from collections import Counter
from collections.abc import Callable
from unittest.mock import Mock

from tiercluster.cluster.net.direct import Direct, DirectEndpoint, connect_direct
from tiercluster.cluster.protocol.codec import encode_reply, encode_request
from tiercluster.cluster.protocol.messages import Hello, Kind, Reply, Request, Role, Status, Welcome
from tiercluster.node.access.backpressure import UnreadAnswers
from tiercluster.node.access.check import Credential
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.workers.direct_port import DirectPort
from tiercluster.node.workers.poller import Poller

from .process import WAIT_TIMEOUT_S

CLIENT = b"client-1"
NOW = 100.0
GREETING = encode_request(Request(Kind.HELLO, 0, 0, 0, CLIENT, retry=False, fields=Hello()))
WEB, OTHER, ADMIN, N1, SERVER = (letter * 40 for letter in (b"w", b"o", b"a", b"n", b"s"))
APPLICATION = Credential("web", Role.CLIENT)
KEYS = NodeKeys(
    KeyPair(SERVER, b""),
    KeyPair(N1, b""),
    (SERVER,),
    (("n1", N1),),
    {WEB: APPLICATION, OTHER: APPLICATION},
    frozenset({ADMIN}),
)


def soon(condition: Callable[[], object]) -> None:
    """Like `wait_until` without pauses, for conditions that do the work themselves."""
    until = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < until


class Node:
    """A stand-in for a node, which echoes the requests on its direct port.

    It answers a greeting as the process ``here``, and does not answer "ignore".

    Attributes:
        roles: The role of each request so far.
    """

    def __init__(self, keys: NodeKeys | None, limit: int = 10) -> None:
        self.counters: Counter[str] = Counter()
        self.poller = Poller()
        answers = UnreadAnswers({}, Mock())
        self.port = DirectPort(self.poller, self._serve, limit, self.counters, answers, keys)
        self.number = self.port.listen("127.0.0.1:1", 0)
        self.roles: list[Role] = []
        self.now = NOW

    def close(self) -> None:
        self.port.close()
        self.poller.close()

    def _serve(self, identity: bytes, frames: list[bytes], sender: Credential) -> None:
        self.roles.append(sender.role)
        if frames == GREETING:
            welcome = Welcome("n1", "here#2", b"")
            frames = encode_reply(Reply(Kind.HELLO, 0, 1, 1, Status.OK, welcome))
        assert frames == [b"ignore"] or self.port.reply(identity, frames)

    def turn(self, after_s: float = 0.002) -> None:
        self.now += after_s
        self.port.turn(self.poller.wait(0), self.now)

    def has_written_to(self, direct: Direct) -> bool:
        self.turn()
        return bool(select.select([direct.socket], [], [], 0)[0])

    def offer(self, key: bytes = WEB) -> DirectEndpoint:
        return DirectEndpoint("here", self.number, self.port.ticket(key, self.number))

    def connect(self, offer: DirectEndpoint) -> Direct:
        return Direct(connect_direct("127.0.0.1:1", offer.port), offer, CLIENT, NOW)

    def greeted(self, offer: DirectEndpoint) -> Direct:
        """Connect, and wait until the connection is ready or broken."""
        direct = self.connect(offer)
        soon(lambda: self.turn() or direct.greet(NOW) or direct.is_ready or direct.is_broken)
        return direct

    def ready(self, key: bytes = WEB) -> Direct:
        direct = self.greeted(self.offer(key))
        assert direct.is_ready
        return direct

    def answers(self, direct: Direct, count: int) -> list[list[bytes]]:
        """Return the next answers; fewer if the connection breaks."""
        found: list[list[bytes]] = []

        def have_come() -> bool:
            direct.proceed(NOW)
            self.turn()
            found.extend(filter(None, [direct.frames(waits=False)]))
            return len(found) == count or direct.is_broken

        soon(have_come)
        return found
