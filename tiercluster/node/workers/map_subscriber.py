"""The thread with which a node gets the tier map from another member instead of through Raft.

The logic is in `node/control/map_subscription.py`. The thread uses the client library's connection,
but not its session, which would subscribe at any member that answers.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    Fields,
    Kind,
    OtherProtocol,
    Reply,
    Request,
)
from tiercluster.common.clock import monotonic
from tiercluster.common.codec import other_protocol
from tiercluster.common.names import NAMES
from tiercluster.errors import ProtocolError, Unauthorized
from tiercluster.node.access.security import NodeKeys
from tiercluster.node.control.map_subscription import MapSubscriber, barrier_frame
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import BarrierDone, ConsensusEvent

from .inbox import Inbox

PROPOSALS_LIMIT = 1000
POLL_S = 0.1
REPLIES_PER_TURN = 100  # replies read before proposals get their turn
LOG_INTERVAL_S = 10.0  # between reports that a member does not know our key

log = logging.getLogger(__name__)


class MapSubscriberWorker:
    """The thread that gets maps from another member, and forwards proposals to that member.

    It implements `Subscription`. See `MapSubscriber` for the arguments.
    """

    def __init__(
        self,
        node: str,
        seed: str,
        deliver: Callable[[ConsensusEvent[Any]], object],
        keys: NodeKeys | None = None,
        state: MapState | None = None,
        first: str = "",
    ) -> None:
        """Create the thread, without starting it.

        Args:
            node: This node's id.
            seed: Comma-separated addresses of members to subscribe to.
            deliver: Receives each new tier map and other events.
            keys: The node's security keys, if it has any.
            state: The last known tier map, if there is one.
            first: An address to try before those in ``seed``.
        """
        self._node = node
        self._deliver = deliver
        self._subscriber = MapSubscriber(node, seed, first, state or MapState(), self, deliver)

        self._context = new_context()
        self._link: Link | None = None
        self._client_id = os.urandom(CLIENT_ID_BYTES)
        self._keys = keys.for_links if keys else None
        self._new_keys: deque[NodeKeys] = deque(maxlen=1)  # reloaded keys, not applied yet
        self._next_key_error_at = 0.0

        # A message is either an encoded command, or the id of a member that has gone silent.
        self._inbox: Inbox[bytes | str] = Inbox(PROPOSALS_LIMIT)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="subscriber", daemon=True)

    # --- from any thread --------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Queue a tier map command for forwarding to another member; False if the queue is full."""
        return self._inbox.tell(frame)

    def barrier(self, barrier_id: str) -> None:
        """Request a `BarrierDone` event for when this node's tier map has all earlier commits."""
        if not self._inbox.tell(barrier_frame(self._node, barrier_id)):
            self._deliver(BarrierDone(barrier_id, ok=False))

    def suspect(self, node: str) -> None:
        """Tell the subscriber that a member has gone silent."""
        self._inbox.tell(node)

    def use_keys(self, keys: NodeKeys) -> None:
        self._new_keys.append(keys)

    def stop(self, timeout_s: float = 2.0) -> None:
        self._stopping.set()  # seen within POLL_S
        self._thread.join(timeout_s)

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        """Handle replies and queued messages until stopped, and then close the connection."""
        while not self._stopping.is_set():
            now = monotonic()
            while self._new_keys:
                self._keys = self._new_keys.popleft().for_links  # the keys for outgoing connections
                if self._link is not None:
                    self._link.use_keys(self._keys)

            if self._link is not None:
                self._check_link(self._link, now)
                self._subscriber.replies_received(self._read_replies(self._link, now), now)

            for message in self._inbox.drain():
                if isinstance(message, str):  # the id of a member that has gone silent
                    self._subscriber.suspected(message, now)
                else:  # an encoded command
                    self._subscriber.propose(message, now)

            self._subscriber.tick(now)

            links = [self._link] if self._link else []
            wait_for(links, POLL_S, self._inbox.fileno())

        self.connect(None)  # Close the link.
        self._context.term()

    def _check_link(self, link: Link, now: float) -> None:
        """Tell the subscriber the connection's state, and log if the member refuses our key."""
        previous_epoch = link.epoch  # This number changes when the connection does.
        link.read_monitor(now)
        has_connection_changed = link.epoch != previous_epoch
        self._subscriber.renew_if_due(link.is_up, has_connection_changed, now)

        if isinstance(link.refusal, Unauthorized) and now >= self._next_key_error_at:
            self._next_key_error_at = now + LOG_INTERVAL_S
            log.error(
                "%s does not know the key of %s: unless you have revoked that key, copy "
                "nodes/%s.key into the credentials directory of every member, then send each "
                "member SIGHUP",
                link.address,
                self._node,
                self._node,
            )

    def _read_replies(self, link: Link, now: float) -> Iterator[Reply]:
        """Yield a limited number of the replies that have arrived, and skip invalid ones."""
        for _ in range(REPLIES_PER_TURN):
            try:
                reply = link.receive(now)
            except OtherProtocol as error:
                reason = other_protocol(link.address, error.version, "this node")
                log.error("cannot fetch the tier map from another node: %s", reason)
                continue
            except ValueError, ProtocolError:  # ignore an invalid reply
                continue

            if reply is None:
                return
            yield reply

    # --- the subscriber's `MemberLink` ------------------------------------------------------------

    def resolve(self, address: str) -> tuple[str, ...]:
        return NAMES.endpoints(address)

    def connect(self, address: str | None) -> None:
        """Close the current link, and connect to ``address`` unless it is None."""
        if self._link is not None:
            self._link.close()
        self._link = None if address is None else Link(self._context, address, self._keys)

    def send(self, kind: Kind, rid: int, fields: Fields) -> bool:
        assert self._link is not None
        request = Request.plain(kind, rid, self._client_id, fields)
        return self._link.send(encode_request(request))

    def report_foreign(self, address: str) -> None:
        log.error(
            "%s belongs to a different cluster than this node's --data: to join that cluster "
            "instead, stop this node and empty its --data",
            address,
        )
