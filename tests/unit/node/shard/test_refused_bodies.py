"""The bodies of refused writes are kept for their own client, and within limits."""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import Kind, Mode, Request, Store
from tiercluster.node.memory_budget import MAX_REFUSED_BODY_BYTES
from tiercluster.node.shard.refused_bodies import KEPT_S, RefusedBodies

CLIENT = b"client.."
BODY = bytes(8 * 2**20)


def store(rid: int, body: bytes = BODY) -> Request:
    fields = Store(Mode.SET, (b"\0k",), (len(body),), b"\0", (None,), ())
    return Request(Kind.STORE, rid, 1, 0, CLIENT, False, fields, body)


def test_a_body_is_given_once_and_only_to_its_client() -> None:
    bodies = RefusedBodies()
    bodies.keep(store(1), 0.0)
    bodies.keep(store(2, b"small"), 0.0)
    taken = [
        bodies.pop(*request)
        for request in [(b"another.", 1), (CLIENT, 1), (CLIENT, 1), (CLIENT, 2)]
    ]
    assert taken == [b"", BODY, b"", b""]


def test_the_oldest_go_above_the_limit_and_all_after_a_while() -> None:
    bodies = RefusedBodies()
    for rid in range(20):
        bodies.keep(store(rid), 0.0)
    assert (bodies.size_bytes, bodies.pop(CLIENT, 0)) == (MAX_REFUSED_BODY_BYTES, b"")
    bodies.expire(KEPT_S)
    assert bodies.size_bytes == 0
