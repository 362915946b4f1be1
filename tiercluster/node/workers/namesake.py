"""Detects another running process with this node's id: the two would keep replacing each other in
the map."""

from __future__ import annotations

import os
import time

from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.session.connection import CurveKeys, Link
from tiercluster.cluster.session.sockets import new_context
from tiercluster.cluster.session.waiting import wait_for
from tiercluster.cluster.wire import CLIENT_ID_BYTES, Hello, Kind, Request, Welcome
from tiercluster.cluster.wire.codec import encode_request
from tiercluster.tiermap import NodeState, decode_map

ASK_S = 1.5  # a dead host does not even refuse the connection
LOOK_S = 0.05


def namesake_at(node: str, address: str, seed: str, keys: CurveKeys | None) -> str:
    """The address of another live process of ``node``, found through the member at ``seed``; empty
    if there is none. None can be at ``address``, as this process has that port."""
    try:
        told = _welcome(seed, keys)
        member = decode_map(told.map).member(node) if told is not None else None
        if member is None or member.state is not NodeState.UP or member.address == address:
            return ""
        found = _welcome(member.address, keys)
    except (TierclusterError, ValueError):  # a failed check does not block the start
        return ""
    return member.address if found is not None and found.node == node else ""


def _welcome(address: str, keys: CurveKeys | None) -> Welcome | None:
    """The Welcome of the node at this address; None on a timeout."""
    hello = Request(Kind.HELLO, 1, 0, 0, os.urandom(CLIENT_ID_BYTES), False, Hello())
    context, until, is_asked = new_context(), time.monotonic() + ASK_S, False
    link = Link(context, address, keys)
    try:
        while (now := time.monotonic()) < until and not link.failed_at:
            link.read_monitor(now)
            is_asked = is_asked or link.send(encode_request(hello))
            reply = link.receive(now)
            if reply is not None and isinstance(reply.fields, Welcome):
                return reply.fields
            wait_for([link], LOOK_S)
        return None
    finally:
        link.close()
        context.term()
