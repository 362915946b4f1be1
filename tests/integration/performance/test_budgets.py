"""The largest legal form of each request: its work a turn, and its memory."""

from __future__ import annotations

import random
import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from pathlib import Path

import pytest
import zmq

from tests import ROOT
from tests.harness import measured_node, zmtp
from tests.harness.budgets import ATTEMPTS
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.figures import report
from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.cluster.protocol import messages as wire
from tiercluster.cluster.protocol.codec import decode_reply, encode_request
from tiercluster.cluster.protocol.framing import FrameReader, joined
from tiercluster.cluster.protocol.messages import (
    KINDS,
    MAX_KEYS,
    MAX_REQUEST_KEYS,
    Fields,
    Kind,
    Reply,
    Request,
    Status,
)
from tiercluster.node.memory_budget import MAX_UNREAD_REQUEST_BYTES
from tiercluster.operations.parts import ID_BYTES, PART_PIECES, Part, pieces
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES

MIB = 2**20
TURN = 3.5  # times the reference work, so 50 ms on a core of an AMD EPYC; the aim is 1.4
COPY = 7  # on top of that, for a message of 64 MiB that has to be put together
PEAK_BYTES = 320 * MIB
SIZES = {"hot": "128MiB", "warm": "16MiB", "cold": "512MiB"}
SMALL_KEYS = 400_000

LONG = [b"%0*d" % (MAX_KEY_BYTES, number) for number in range(20_000)]
VALUE = bytes(MAX_VALUE_BYTES)
BIG = [b"big%d" % number for number in range(8)]

# Requests: their fields, and their bodies.
Forms = list[tuple[Fields, bytes]]
KEYS = tuple(b"\0" + key for key in LONG[:MAX_REQUEST_KEYS])
OFFERED, WORTHS = KEYS[: wire.MAX_OFFERED_ROWS], (0x80E0,) * wire.MAX_OFFERED_ROWS
PEERS_KEYS = tuple(b"\0" + key[-400:] for key in LONG[:MAX_KEYS])  # as long as a header allows
BIG_KEYS = tuple(b"\0" + key for key in BIG)
TEXT = "x" * (wire.MAX_HEADER_BYTES - 200)
SLOTS = tuple(range(1024))
PARTS = [Part(key[-ID_BYTES:], 0, 0, 1, key) for key in KEYS[: wire.MAX_FOUND_PARTS]]


def plain(*forms: Fields) -> Forms:
    return [(fields, b"") for fields in forms]


def store(keys: tuple[bytes, ...], size: int) -> tuple[Fields, bytes]:
    count = len(keys)
    return wire.Store(0, keys, (size,) * count, b"\1" * count, (None,)), bytes(size * count)


def replicate() -> Forms:
    count, ones = len(PEERS_KEYS), (1,) * len(PEERS_KEYS)
    changes = bytes(count), PEERS_KEYS, ones, (6000,) * count, bytes(count), (None,) * count
    return [(wire.Replicate("n2", "", "", 1, 1, *changes, b"", 0), bytes(6000 * count))]


def move_parts() -> Forms:
    """The largest part is written and read through the shard."""
    part = Part(random.randbytes(ID_BYTES), 0, 0, PART_PIECES * MIB, KEYS[0])
    relay, evicts, piece = wire.Via.RELAY, wire.Evicts.ALWAYS, bytes(MIB)
    return [
        (wire.MovePart(part.pack(), at, at + MIB, relay, bool(body), evicts), body)
        for body in (piece, b"")
        for at in pieces(0, part.size_bytes)
    ]


REQUESTS: dict[Kind, Callable[[], Forms]] = {
    Kind.GET: lambda: plain(
        wire.Get(KEYS, True), wire.Get(KEYS, False, True), wire.Get(BIG_KEYS * 125)
    ),
    Kind.REPLICA_GET: lambda: plain(wire.ReplicaGet(KEYS)),
    Kind.REPLICA_KEYS: lambda: plain(wire.ReplicaKeys(b"", tuple(range(1024)), 0, 0)),
    Kind.PEEK: lambda: plain(wire.Peek(KEYS)),
    Kind.INSPECT: lambda: plain(wire.Inspect(KEYS), wire.Inspect(BIG_KEYS * 125)),
    Kind.RETIRE: lambda: plain(wire.Retire(KEYS, (1,) * len(KEYS), (9999.0,) * len(KEYS))),
    Kind.MOVE_PART: move_parts,
    Kind.FIND_PARTS: lambda: plain(
        wire.FindParts(tuple(map(Part.pack, PARTS)), wire.Use.HIT, (1,) * len(PARTS))
    ),
    Kind.DROP_VALUES: lambda: plain(wire.DropValues(tuple(part.id for part in PARTS))),
    Kind.NOTE_READS: lambda: plain(wire.NoteReads("n2", OFFERED, WORTHS)),
    Kind.ROWS_EVICTED: lambda: plain(wire.RowsEvicted(OFFERED, 2**40, False)),
    Kind.OFFER_ROWS: lambda: plain(wire.OfferRows(OFFERED, WORTHS, True)),
    Kind.HAS_FETCHED: lambda: plain(wire.HasFetched(SLOTS)),
    Kind.WANT_ROWS: lambda: plain(wire.WantRows("n2", OFFERED)),
    Kind.TOUCH: lambda: plain(wire.Touch(KEYS, 9999.0), wire.Touch(BIG_KEYS * 125, 9999.0)),
    Kind.INCR: lambda: plain(wire.Incr(BIG_KEYS[0], 1, 0, None)),
    Kind.SCAN: lambda: plain(wire.Scan(b"\0", 0, 2**62), wire.Scan(b"\0", 1, 2**62)),
    Kind.STORE: lambda: [
        store(KEYS, MAX_VALUE_BYTES // len(KEYS)),
        store(BIG_KEYS[:1], MAX_VALUE_BYTES),
    ],
    Kind.DELETE: lambda: plain(wire.Delete(KEYS)),
    Kind.DELETE_PREFIX: lambda: plain(wire.DeletePrefix(b"\0k1", 0)),
    Kind.SUBSCRIBE: lambda: plain(wire.Subscribe(1, True)),
    Kind.HELLO: lambda: plain(wire.Hello()),
    Kind.STATUS: lambda: plain(wire.StatusQuery()),
    Kind.RECLAIM: lambda: plain(wire.Reclaim(0)),
    Kind.USAGE: lambda: plain(wire.UsageQuery(True)),
    Kind.TOP_KEYS: lambda: plain(wire.TopKeysQuery(True)),
    Kind.EVENTS: lambda: plain(wire.EventsQuery(0)),
    Kind.PROPOSE: lambda: plain(wire.Propose(TEXT.encode())),
    Kind.PROBE: lambda: plain(wire.Probe(TEXT)),
    Kind.FAULT: lambda: plain(wire.Fault("hot", TEXT, 0.0, 0.0)),
    Kind.PEER_PING: lambda: plain(wire.Ping("n2", TEXT, 0, 0, "", False)),
    Kind.PEER_SLOWNESS: lambda: plain(wire.SlownessQuery()),
    Kind.PEER_CLUSTER: lambda: plain(wire.ClusterInfo("n2", "", 1, TEXT, 1)),
    Kind.REPLICATE: replicate,
    Kind.BACKFILL: lambda: plain(wire.StartBackfill("n2", "", "", SLOTS * 9)),
    Kind.REPLICA_VERSIONS: lambda: plain(wire.ReplicaVersions(SLOTS * 9, 0, 0)),
}


def test_every_kind_has_a_largest_form() -> None:
    assert REQUESTS.keys() == KINDS.keys()
    for form in REQUESTS.values():
        assert form()


class TurnTooLong(AssertionError):
    """A turn of the node exceeded its budget of CPU time."""


class FullNode(ExitStack):
    def __init__(self, directories: pytest.TempPathFactory) -> None:
        super().__init__()
        self._directories = directories

    def start(self) -> None:
        """Start a new node, in place of any earlier one."""
        self.close()
        directory = self._directories.mktemp("budgets")
        env = {measured_node.VARIABLE: str(directory / "turns"), "PYTHONPATH": str(ROOT)}
        program = (sys.executable, "-m", measured_node.__name__)
        self.cluster = self.enter_context(
            ClusterUnderTest(directory, nodes=1, sizes=SIZES, env=env, program=program)
        )
        self._longest = measured_node.mapped(directory / "turns")
        self._process = Path(f"/proc/{self.cluster.processes['n1'].pid}")
        self._rid = self._version = 0
        with self.connected("zmq") as ask:
            hello = ask(Kind.HELLO, wire.Hello(), b"")
        assert isinstance(hello.fields, wire.Welcome)
        self._version, self._direct_port = hello.map_version, hello.fields.direct_port

    def fill(self) -> None:
        """Small values in all tiers, and what the largest forms ask for, as far as it is gone."""
        rng = random.Random(1)
        with self.cluster.client() as client:
            for at in range(0, SMALL_KEYS, 2000):
                if not client.exists(f"k{at + 1999}"):
                    client.set_many({f"k{n}": rng.randbytes(300) for n in range(at, at + 2000)})
            client.set_many(dict.fromkeys(LONG, b"v"))
            client.set_many(dict.fromkeys(BIG, VALUE))

    @contextmanager
    def connected(self, port: str) -> Iterator[Callable[[Kind, Fields, bytes], Reply]]:
        """A function that sends a request and returns its answer."""
        with (self._zmq if port == "zmq" else self._direct)() as (send, receive):

            def ask(kind: Kind, fields: Fields, body: bytes) -> Reply:
                self._rid += 1
                request = Request(
                    kind, self._rid, self._version, 0, b"12345678", False, fields, body
                )
                send(encode_request(request))
                while True:
                    reply = decode_reply(receive())
                    if reply.status is Status.WAITING:  # only a sign of life; the answer follows
                        continue
                    if reply.rid == self._rid:
                        return reply
                    assert reply.status is Status.OK, reply.fields  # else it was not decoded

            yield ask

    @contextmanager
    def _zmq(self) -> Iterator[tuple[Callable[..., object], Callable[[], list[bytes]]]]:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.linger, dealer.rcvtimeo = 0, round(WAIT_TIMEOUT_S * 1000)
            dealer.connect(f"tcp://{self.cluster.address('n1')}")
            yield dealer.send_multipart, dealer.recv_multipart

    @contextmanager
    def _direct(self) -> Iterator[tuple[Callable[..., object], Callable[[], list[bytes]]]]:
        reader, messages = FrameReader(), list[list[bytes]]()

        def receive() -> list[bytes]:
            while not messages:
                data = connection.recv(MIB)
                assert data, "hung up"
                messages.extend(reader.feed(data))
            return messages.pop(0)

        with socket.create_connection(
            ("127.0.0.1", self._direct_port), WAIT_TIMEOUT_S
        ) as connection:
            yield lambda frames: connection.sendall(joined(frames)), receive

    @contextmanager
    def within_budget(self, name: str, port: str, ports_budget: float = TURN) -> Iterator[None]:
        self.fill()
        (self._process / "clear_refs").write_text("5")  # the peak starts anew
        before = self._peak_bytes()
        self._longest[measured_node.REFERENCE] = 0.0
        wait_until(lambda: self._longest[measured_node.REFERENCE] > 0, "the reference is measured")
        for at in (measured_node.WHOLE, measured_node.PORTS, measured_node.CORE):
            self._longest[at] = 0.0
        yield
        with self.connected("zmq") as ask:  # the last turn is over
            ask(Kind.HELLO, wire.Hello(), b"")
        whole, ports, core, reference = self._longest
        grown = self._peak_bytes() - before
        report(
            f"budget_{port}_{name}",
            turn_ms=round(1000 * whole),
            ports_ms=round(1000 * ports),
            core_ms=round(1000 * core),
            reference_ms=round(1000 * reference, 1),
            peak_mib=grown // MIB,
        )
        assert grown < PEAK_BYTES
        if ports / reference >= ports_budget or core / reference >= TURN:
            raise TurnTooLong(
                f"the ports took {ports / reference:.1f} of {ports_budget}, "
                f"and the core {core / reference:.1f} of {TURN}"
            )

    def _peak_bytes(self) -> int:
        (kib,) = re.findall(r"VmHWM:\s+(\d+)", (self._process / "status").read_text())
        return 1024 * int(kib)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FullNode]:
    with FullNode(tmp_path_factory) as made:
        made.start()
        yield made


def best_of_attempts(test: Callable[..., None]) -> Callable[..., None]:
    """Repeat a test whose turn was too long. It gets a new node."""

    @wraps(test)
    def repeated(node: FullNode, **parameters: object) -> None:
        for _ in range(ATTEMPTS - 1):
            with suppress(TurnTooLong):
                return test(node, **parameters)
            node.start()
        return test(node, **parameters)

    return repeated


@pytest.mark.alone
@pytest.mark.linux
@pytest.mark.parametrize("port", ["zmq", "direct"])
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
@best_of_attempts
def test_the_largest_request_stays_within_its_budget(node: FullNode, kind: Kind, port: str) -> None:
    forms = REQUESTS[kind]()
    ports_budget = TURN + COPY * any(body for _, body in forms)
    with node.within_budget(kind.name, port, ports_budget), node.connected(port) as ask:
        for fields, body in forms:
            is_own = type(fields) is KINDS[kind].request
            others = (other for other, spec in KINDS.items() if spec.request is type(fields))
            reply = ask(kind if is_own else next(others), fields, body)
            assert reply.status is Status.OK or KINDS[kind].role is not wire.Role.CLIENT


@pytest.mark.alone
@pytest.mark.linux
@best_of_attempts
def test_a_message_of_a_million_frames_is_thrown_away_over_many_turns(node: FullNode) -> None:
    def is_refused() -> bool:
        status = admin.status_of(node.cluster.address("n1"))
        return status is not None and "bad_requests" in status.counters

    with (
        node.within_budget("frames", "zmq"),
        zmtp.connect(node.cluster.ports["n1"].client) as connection,
        node.cluster.admin() as admin,
    ):
        connection.sendall(zmtp.frame(b"", more=True) * 1_000_000 + zmtp.frame(b""))
        wait_until(is_refused, "it is refused")


@pytest.mark.alone
@pytest.mark.linux
@best_of_attempts
def test_one_huge_hash_tag_is_scanned_and_deleted_within_the_budget(node: FullNode) -> None:
    keys = [f"{{tag}}{n}" for n in range(200_000)]
    with (
        node.within_budget("tag", "direct"),
        node.cluster.client() as client,
    ):
        for at in range(0, len(keys), 5000):
            client.set_many(dict.fromkeys(keys[at : at + 5000], b""))
        assert len(list(client.scan("{tag}"))) == len(keys)
        assert client.delete_prefix("{tag}") == len(keys)


@pytest.mark.alone
@pytest.mark.linux
def test_an_endless_message_closes_its_connection(node: FullNode) -> None:
    frame = zmtp.frame(VALUE, more=True)
    with zmtp.connect(node.cluster.ports["n1"].client) as connection:
        connection.settimeout(WAIT_TIMEOUT_S)
        with pytest.raises(ConnectionError):
            any(map(connection.sendall, [frame] * (2 * MAX_UNREAD_REQUEST_BYTES // len(frame))))
