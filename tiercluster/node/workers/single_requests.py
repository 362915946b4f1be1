"""Asks another node one question, over a connection that is opened for that alone."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    ANY_MEMBER,
    CLIENT_ID_BYTES,
    Fields,
    Hello,
    Kind,
    Recipient,
    Request,
    Result,
    Welcome,
)
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.tiermap import (
    TierMap,
    decode_map,
)

REQUEST_TIMEOUT_S = 1.5  # for another node's answer; a dead host does not even refuse to connect
POLL_S = 0.05


class Greeting(NamedTuple):
    """What a running node says about itself."""

    node: str
    tier_map: TierMap


def greet(address: str, keys: CurveKeys | None) -> Greeting | None:
    """Ask the node at this address for its id and its tier map.

    Return None if it gives no valid answer, because a failed check must not block the start.
    """
    with suppress(TierclusterError, ValueError):
        answer = ask_node(address, Kind.HELLO, Hello(), keys)
        if isinstance(answer, Welcome):
            return Greeting(answer.node, decode_map(answer.map))
    return None


def ask_node(
    address: str, kind: Kind, fields: Fields, keys: CurveKeys | None, to: Recipient = ANY_MEMBER
) -> Result | None:
    """Send one request to the node at this address, and return its answer; None if none comes."""
    request_id = 1  # It is the only request on this connection.
    client_id = os.urandom(CLIENT_ID_BYTES)
    request = Request.plain(kind, request_id, client_id, fields, to=to)

    context = new_context()
    deadline = monotonic() + REQUEST_TIMEOUT_S
    link = Link(context, address, keys)
    is_sent = False
    try:
        while True:
            now = monotonic()
            if now >= deadline or link.failed_at:
                return None

            link.read_monitor(now)  # Update whether the link is connected, or has failed.
            if not is_sent:  # Sending fails until the connection is established.
                is_sent = link.send(encode_request(request))

            reply = link.receive(now)
            if reply is not None and reply.rid == request_id:
                return reply.fields
            wait_for([link], POLL_S)
    finally:
        link.close()
        context.term()
