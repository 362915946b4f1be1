"""Asks the other members for their STATUS, as long as somebody looks at this node's page."""

from __future__ import annotations

import os
import time

import zmq

from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.node_status import NodeStatus, decode_status
from tiercluster.cluster.session.connection import Link
from tiercluster.cluster.session.sockets import Context, new_context
from tiercluster.cluster.session.waiting import wait_for
from tiercluster.cluster.wire import CLIENT_ID_BYTES, Kind, Request, StatusQuery
from tiercluster.cluster.wire.codec import encode_request
from tiercluster.node.security.keys import NodeKeys
from tiercluster.tiermap import NodeState, TierMap

from .map_follower import curve_keys

ANSWER_S = 0.25  # for all members together
CONNECTED_S = 1.0  # the same for new connections
KEPT_S = 3.0  # a late member's last answer is shown for this long
MAX_ASKED = 100  # members
AGAIN_S = 0.02  # between two tries to send


class MemberReports:
    """For use by one thread at a time. Holds no sockets before `ask` or after `close`."""

    def __init__(self, node: str, keys: NodeKeys | None) -> None:
        self._node = node
        self._keys = curve_keys(keys) if keys else None
        self._client = os.urandom(CLIENT_ID_BYTES)
        self._rid = 0
        self._context: Context | None = None
        self._links: dict[str, Link] = {}  # by address
        self._heard: dict[str, tuple[float, NodeStatus]] = {}  # by address

    @property
    def has_keys(self) -> bool:
        return self._keys is not None

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        self._keys = curve_keys(keys)
        self.close()

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._links, self._heard = {}, {}
        if self._context is not None:
            self._context.term()
            self._context = None

    def ask(self, tier_map: TierMap) -> dict[str, NodeStatus]:
        """The STATUS of each other member that is UP and answers in time, by node."""
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        addresses = {m.address for m in others[:MAX_ASKED]}
        patience_s = ANSWER_S if addresses <= self._links.keys() else CONNECTED_S
        try:
            self._connect(addresses)
        except (zmq.ZMQError, TierclusterError):  # no descriptor is left
            self.close()
        self._gather(time.monotonic() + patience_s)
        least = time.monotonic() - KEPT_S
        kept = {where: said for where, (at, said) in self._heard.items() if at > least}
        return {m.id: kept[m.address] for m in others if m.address in kept}

    def _connect(self, addresses: set[str]) -> None:
        for gone in self._links.keys() - addresses:
            self._links.pop(gone).close()
            self._heard.pop(gone, None)
        for new in addresses - self._links.keys():
            self._context = self._context or new_context()
            self._links[new] = Link(self._context, new, self._keys)

    def _gather(self, until: float) -> None:
        """Ask all members, and collect answers until all have arrived or time is up."""
        self._rid += 1
        request = Request(Kind.STATUS, self._rid, 0, 0, self._client, False, StatusQuery())
        frames = encode_request(request)
        unasked, waiting = set(self._links), dict(self._links)
        while waiting and (now := time.monotonic()) < until:
            for address, link in list(waiting.items()):
                link.read_monitor(now)
                if address in unasked and link.send(frames):
                    unasked.discard(address)
                if self._hear(link, now):
                    del waiting[address]
            if waiting:
                # No event signals that a new connection has become writable.
                wait_for(waiting.values(), min(until - now, AGAIN_S) if unasked else until - now)

    def _hear(self, link: Link, now: float) -> bool:
        """Keep the newest answer; True if it answers the latest request."""
        try:
            while (reply := link.receive(now)) is not None:
                self._heard[link.address] = now, decode_status(reply.fields)
                if reply.rid == self._rid:
                    return True
        except (ValueError, TierclusterError):  # a malformed reply
            pass
        return False
