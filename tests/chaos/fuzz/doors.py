"""Well-formed requests with values at their edges, and mutations of them, at a real node's ports.

Mutated bytes seldom pass a decoder. These do: they have the current map's version and no deadline,
they use few keys, and what one door stores is read through the others.
"""

from __future__ import annotations

import contextlib
import math
import random
import socket
from collections import Counter
from typing import Any

import cbor2
import zmq

from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.cluster.net.curve_keys import load_client_keys
from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.framing import joined
from tiercluster.cluster.protocol.messages import (
    KINDS,
    EncodedKey,
    Evicts,
    Fields,
    FindParts,
    Hello,
    Int32,
    Kind,
    Mode,
    MovePart,
    Prefix,
    Reply,
    Request,
    Selector,
    Store,
    Ttl,
    Use,
    Via,
    Welcome,
)
from tiercluster.common.codec import Unsigned
from tiercluster.operations.parts import ID_BYTES, PIECE_BYTES, Part, value_id
from tiercluster.values.limits import MAX_COST_S

from . import seeds
from .fields import Field, fields_of
from .mutate import mutated

NAMES = (b"a", b"b", b"{a}c", b"\xff", b"\0lock:a", b"k" * 1024)
KEYS = (*(b"\0" + name for name in NAMES), b"\6\0lock:a", b"\6\0tags:a", b"\xc8" + b"n" * 1224)
COUNTS = (0, 0, 1, 1, 2, 255, 256, 1023, 1024, 2**31 - 1, 2**40, 2**63 - 1)
INTEGERS = (*COUNTS, -1, -2, -(2**63))
TIMES = (0, 0.001, 1.5, 100, -1.0, 5e-324, 1e15, 1e308, math.inf, -math.inf, 2**64 - 1)
VALUES = (
    b"",
    b"7",
    b"-9223372036854775808",
    b"9" * 5000,
    b"1e400",
    b'"\\ud800"',
    b'"',
    b"\xff" * 20_000,
    cbor2.dumps(math.nan),
    cbor2.dumps(2**8191),
    cbor2.dumps(cbor2.CBORTag(2, [[]])),
    b"\x7b",
)
EDGES: dict[Any, tuple[Any, ...]] = {
    int: INTEGERS,
    Unsigned: COUNTS,
    Int32: (0, 0, 1, -1, 255, 1024, 2**31 - 1, -(2**31)),
    float: TIMES,
    Ttl: TIMES,
    bool: (True, False),
    str: ("", "n1", "n2", "n9", "cold", "hot", "a#1", "#", "\0", "é" * 3000),
    bytes: (b"", b"\0", b"\1", b"\xff", b"12345678", bytes(20), *seeds.commands()[-1:]),
    Prefix: (b"\0", b"\0a", b"\0{a}", b"\6\0lock:", b"\0" + b"k" * 1024),
    Selector: (b"\0", b"\0a", b"\0{a}", b"\6\0lock:", b"\0" + b"k" * 1024),
    EncodedKey: KEYS,
}


class Doors:
    """The doors of n1. ``keys``: an application's directory, if the cluster has keys. ``tally``
    counts the answers by door, and by kind those that were OK."""

    def __init__(self, cluster: ClusterUnderTest, seed: int, keys: str | None = None) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._dealer = self._context.socket(zmq.DEALER)
        self._dealer.rcvtimeo = round(WAIT_TIMEOUT_S * 1000)
        if keys is not None:
            own = load_client_keys(keys)
            self._dealer.curve_publickey, self._dealer.curve_secretkey = own.public, own.secret
            self._dealer.curve_serverkey = own.server
        self._dealer.connect(f"tcp://{cluster.address('n1')}")
        self._rid = self._version = 0
        self._last = Counter[Kind]()  # the id of the last request of each kind
        self.tally = Counter[str]()

    def close(self) -> None:
        self._context.destroy(0)

    def turn(self) -> None:
        """A few dozen requests at each door."""
        ports, welcome = self._cluster.ports["n1"], self._greet()
        for _ in range(60):
            self._dealer.send_multipart(self._request())
        if welcome.direct_port:
            self._talk("direct", welcome.direct_port, [joined(self._request()) for _ in range(40)])
        self._talk("http", ports.http, [self._rng.choice(seeds.http_requests())])
        self._talk("client before its handshake", ports.client, [joined(self._request())])

    def _greet(self) -> Welcome:
        """Also reads the answers that have come."""
        self._rid += 1
        hello = Request(Kind.HELLO, self._rid, 0, 0, b"fuzzer-1", False, Hello())
        self._dealer.send_multipart(encode_request(hello))
        while (reply := self._receive()).rid != self._rid:
            pass
        self._version = reply.map_version
        assert isinstance(reply.fields, Welcome)
        return reply.fields

    def _receive(self) -> Reply:
        reply = decode_reply(self._dealer.recv_multipart())
        self.tally[reply.kind.name] += not reply.status
        return reply

    def _talk(self, door: str, port: int, messages: list[bytes]) -> None:
        """Send them with the last one mutated, and read until the node hangs up."""
        messages[-1] = mutated(self._rng, messages)
        with (
            socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as connection,
            contextlib.suppress(ConnectionError),
        ):
            connection.sendall(b"".join(messages))
            with contextlib.suppress(OSError):  # it may have hung up already
                connection.shutdown(socket.SHUT_WR)
            while connection.recv(2**20):
                self.tally[door] += 1

    # --- what is sent ---------------------------------------------------------------------------

    def _request(self) -> list[bytes]:
        rng, self._rid = self._rng, self._rid + 1
        kind = rng.choice([*KINDS, *[Kind.STORE] * 6])
        fields, body = self._fields(kind), b""
        if kind is Kind.STORE:
            fields, body = self._store()
        elif kind in (Kind.FIND_PARTS, Kind.MOVE_PART) and rng.random() < 0.8:
            fields, body = self._about_a_part(kind)
        prior, self._last[kind] = rng.choice((0, 0, self._last[kind])), self._rid
        deadline, began = rng.choice((0, 0, 2**63 - 1)), rng.choice(COUNTS)
        client, retry = rng.choice((b"12345678", bytes(8))), rng.random() < 0.1
        return encode_request(
            Request(
                kind,
                self._rid,
                self._version,
                deadline,
                client,
                retry,
                fields,
                body,
                prior=prior,
                began_ms=began,
            )
        )

    def _fields(self, kind: Kind) -> Fields:
        cls = KINDS[kind].request
        return cls(*map(self._field, fields_of(cls)))

    def _field(self, field: Field) -> Any:
        values = EDGES.get(field.item) or (seeds.SAMPLES[field.item],)
        edges = (*values, *[None] * 3 * field.is_optional)
        if field.item is float and field.range:  # the encoder refuses any value outside of it
            edges = (field.range.least, field.range.most)
        if field.is_list:
            return tuple(self._rng.choices(edges, k=self._rng.choice((0, 1, 1, 2, 9))))
        return self._rng.choice(edges)

    def _store(self) -> tuple[Store, bytes]:
        rng, keys = self._rng, self._field(Field(EncodedKey, is_list=True))
        mode, values = rng.choice([*Mode, Mode.SET]), rng.choices(VALUES, k=len(keys))
        flags = bytes(rng.choices((*range(7), 255), k=len(keys)))
        versions = tuple(rng.choices(INTEGERS, k=len(keys) * (mode is Mode.CAS)))
        sizes, ttls = tuple(map(len, values)), (self._field(Field(Ttl, is_optional=True)),)
        return Store(int(mode), keys, sizes, flags, ttls, versions), b"".join(values)

    def _about_a_part(self, kind: Kind) -> tuple[Fields, bytes]:
        """Random fields never describe a part, so the node would refuse them all."""
        rng, key = self._rng, b"\0" + self._rng.choice(NAMES)
        size = rng.choice((1, 1, 20_000, PIECE_BYTES + 1, 2**59))
        part = Part(value_id(key, bytes(ID_BYTES)), rng.choice((0, 2**32 - 1)), 0, size, key).pack()
        if kind is Kind.FIND_PARTS:
            return FindParts((part,) * rng.choice((1, 9)), rng.randrange(len(Use))), b""
        via, is_write, end = rng.randrange(len(Via)), rng.random() < 0.6, min(size, PIECE_BYTES)
        evicts, cost = rng.randrange(len(Evicts)), rng.choice((0.0, 5e-324, float(MAX_COST_S)))
        body = bytes(end if is_write and via == Via.RELAY else 0)
        return MovePart(part, 0, end, via, is_write, evicts, cost), body
