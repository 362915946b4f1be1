"""Valid inputs of every kind, from which the bad ones are made."""

from __future__ import annotations

import functools
import random
import tempfile
from decimal import Decimal
from pathlib import Path
from typing import Any

import cbor2
import numpy
import pyarrow
import zstandard

from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.cluster.protocol.codec import encode_reply, encode_request
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    KINDS,
    Departure,
    EncodedKey,
    FindParts,
    Int32,
    Kind,
    LedgerLag,
    MapUpdate,
    MovePart,
    Prefix,
    Reclaim,
    Refusal,
    Replicate,
    Reply,
    Request,
    Selector,
    SlotHistory,
    Slowness,
    Status,
    Store,
    Ttl,
)
from tiercluster.cluster.protocol.node_status import TierNote
from tiercluster.common import codec
from tiercluster.common.codec import Unsigned
from tiercluster.node.cold.cold_store import ColdStore
from tiercluster.node.cold.marker import MARKER_NAME
from tiercluster.node.common.blocks import Packer, Record
from tiercluster.node.common.messages import ConsensusReport, ShardStats, TierStats
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.operations.compression import FRAME_BYTES
from tiercluster.operations.compressor import compress
from tiercluster.operations.parts import PIECE_BYTES, Manifest
from tiercluster.operations.steps import run
from tiercluster.tiermap import (
    TIERS,
    AbandonStep,
    AwaitDisks,
    Barrier,
    ChangeVoters,
    Command,
    DiskExcluded,
    DiskIncluded,
    DiskReadOnly,
    Drain,
    Drained,
    DrainStalled,
    InvalidateLedger,
    LastCopies,
    LimitNamespace,
    Loss,
    MapState,
    NodeJoined,
    NodeSaved,
    NodeStopped,
    NodeStopping,
    OfferVote,
    RecoverVoters,
    RemoveNode,
    ReportReachable,
    ReportUnreachable,
    ResolveSplitBrain,
    Restore,
    ResumeCluster,
    SetGuestSlots,
    StopCluster,
    Tier,
    TierFailed,
    TierRecovered,
    TierRecovering,
    TierRef,
    UseLedgers,
    ValuesLost,
    VoterReady,
    Whereabouts,
    apply,
    diff,
    encode_command,
    encode_delta,
    encode_event,
    encode_map,
    encode_state,
)
from tiercluster.tiermap.raft import snapshot
from tiercluster.tiermap.raft.journal import _record
from tiercluster.tiermap.raft.messages import PeerHello, encode_hello, encode_raft
from tiercluster.tiermap.raft.pysyncobj_setup import dumps
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

from .fields import fields_of

SAMPLES: dict[Any, Any] = {
    LedgerLag: LedgerLag(1, 3, has_row=b"\x01"),
    SlotHistory: SlotHistory(
        slot=1,
        since=2,
        intervals=((3, (4,), ((b"\0p", 5),)),),
        departures=(Departure("n1", 3, 6),),
        was_owner_incomplete=True,
        is_partial=False,
    ),
    Slowness: Slowness(writing=0.5, reading=1.5),
    int: 1,
    Unsigned: 2,
    float: 1.5,
    bool: True,
    str: "text",
    bytes: b"\x01",
    EncodedKey: b"\x00key",
    Ttl: 1.5,
    Prefix: b"\x00k",
    Selector: b"\x00k",
    Int32: 3,
}
_MANIFEST = Manifest(0, 3, PIECE_BYTES, bytes(16))
_PART = _MANIFEST.part(b"\x00key", 0).pack()


def _filled(cls: type[Any]) -> Any:
    """A message whose every field holds something of its kind."""
    return cls(*[(SAMPLES[f.item],) * 2 if f.is_list else SAMPLES[f.item] for f in fields_of(cls)])


def requests() -> list[list[bytes]]:
    client = bytes(CLIENT_ID_BYTES)
    made = [
        Request(kind, 1, 2, 3, client, False, _filled(spec.request)) for kind, spec in KINDS.items()
    ]
    for kind, fields, body in (
        (Kind.MOVE_PART, MovePart(_PART, 0, 3, 1, True, 2, 1.5), b"abc"),
        (Kind.MOVE_PART, MovePart(_PART, 0, 3, 0), b""),
        (Kind.FIND_PARTS, FindParts((_PART,), 2, (1,)), b""),
        (Kind.RECLAIM, Reclaim(0), b""),
    ):
        made.append(Request(kind, 1, 2, 3, client, False, fields, body))
    return [encode_request(r) for r in made] + [_store(), _replicate()]


def _store() -> list[bytes]:
    head = cbor2.loads(encode_request(_request_of_store())[0])
    return [cbor2.dumps(head), b"abcdefg"]


def _replicate() -> list[bytes]:
    asked = Replicate(
        "n1",
        "a#1",
        "b#1",
        1,
        1,
        b"\x00\x01",
        (b"\x00a", b"\x00b"),
        (5, 0),
        (3, 0),
        b"\x00\x01",
        (1.5, None),
        bytes(40),
        0,
        b"\x00",
        (3,),
        (1, 2),
    )
    client = bytes(CLIENT_ID_BYTES)
    return encode_request(Request(Kind.REPLICATE, 1, 2, 3, client, False, asked, b"abc"))


def _request_of_store() -> Request:
    stored = Store(0, (b"\x00a", b"\x00b"), (3, 4), b"\x01\x01", (None,))
    return Request(Kind.STORE, 1, 2, 3, bytes(CLIENT_ID_BYTES), False, stored, b"abcdefg")


def replies() -> list[list[bytes]]:
    made = [Reply(kind, 1, 2, 3, Status.OK, _filled(kind.reply)) for kind in Kind]
    kind = Kind.GET
    made.append(Reply(kind, 1, 2, 3, Status.REFUSED, _filled(Refusal)))
    made.append(Reply(kind, 1, 2, 3, Status.STALE_MAP, _filled(MapUpdate)))
    return [encode_reply(r) for r in made]


def plains() -> tuple[bytes, ...]:
    values = ({"leader": "n1", "quorum": True, "tiers": [{"bytes": 1.5}]}, [1, -1, None], "x", {})
    return tuple(map(cbor2.dumps, values))


@functools.cache
def _commands() -> tuple[Command, ...]:
    who: dict[str, Any] = {"by": "n1", "time": 1.5}
    cold = TierRef("n1", Tier.COLD)
    joins = [
        NodeJoined(
            id=f"j{n}",
            node=f"n{n}",
            cluster="c",
            address=f"h:{n}",
            raft=f"h:{n + 9}",
            weight=1.0,
            expected="",
            incarnation=f"i{n}",
            saved_incarnation="n1#0",
            max_unavailable=0.4,
            **who,
        )
        for n in (1, 2, 3)
    ]
    facts: dict[str, Any] = {"evidence": (("errors", 5), ("rate", 0.5), ("text", "EIO"))}
    return (
        *joins,
        TierFailed(id="f", ref=cold, generation=1, reason="io", **facts, **who),
        TierRecovering(id="g", ref=cold, generation=1, **facts, **who),
        TierRecovered(id="h", ref=cold, generation=1, keep=False, **facts, **who),
        ReportUnreachable(id="u", node="n3", incarnation="i3", by_incarnation="i1", **facts, **who),
        ReportReachable(id="r", node="n3", incarnation="i3", **who),
        Drain(id="d", node="n2", tiers=TIERS, force=True, **who),
        DrainStalled(id="ds", node="n2", incarnation="i2", known_version=99, **who),
        Drained(id="e", node="n2", tiers=TIERS, incarnation="i2", **facts, **who),
        Restore(id="s", node="n2", tiers=TIERS, **who),
        NodeStopped(id="t", node="n3", incarnation="i3", **who),
        RemoveNode(id="m", node="n3", force=True, **who),
        ChangeVoters(id="v", node="n3", raft="n3:7801", **who),
        OfferVote(id="v1", node="n3", incarnation="n3#1", raft="n3:7801", **who),
        AbandonStep(id="v2", since=4, **who),
        RecoverVoters(id="x", node="n3", raft="n3:7801", known_version=4, survivors=("n3",), **who),
        ResolveSplitBrain(id="o", since=4, known_version=5, **who),
        VoterReady(id="w", node="n3", incarnation="n3#1", since=4, **who),
        NodeStopping(id="s1", node="n3", incarnation="n3#1", **who),
        StopCluster(id="s2", **who),
        AwaitDisks(id="s3", known_version=4, **who),
        NodeSaved(id="s4", node="n3", incarnation="n3#1", entries=7, lost=1, **who),
        ResumeCluster(id="s5", since=4, late=("n3",), **who),
        UseLedgers(id="l1", **who),
        ValuesLost(id="l3", cause=Loss.DAMAGED, count=3, **who),
        LastCopies(id="l4", node="n1", whereabouts=Whereabouts.AWAY, known_version=3, **who),
        LimitNamespace(id="q1", namespace=b"team", limit_bytes=2**30, **who),
        InvalidateLedger(id="l2", node="n1", known_version=4, **who),
        DiskExcluded(id="p1", node="n3", incarnation="n3#1", **who),
        DiskIncluded(id="p2", node="n3", known_version=4, **who),
        SetGuestSlots(id="g1", node="n3", incarnation="i3", slots=(0, 1023), **who),
        DiskReadOnly(id="p3", node="n3", incarnation="i3", is_read_only=True, **who),
        Barrier(id="b", **who),
    )


def commands() -> tuple[bytes, ...]:
    return tuple(map(encode_command, _commands()))


@functools.cache
def _history() -> tuple[MapState, ...]:
    states = [MapState()]
    for command in _commands():
        states.append(apply(states[-1], command))
    return tuple(states)


def state() -> MapState:
    """After three members have joined and a tier has failed."""
    return _history()[4]


def states() -> tuple[bytes, ...]:
    return tuple(map(encode_state, _history()[::4]))


def maps() -> tuple[bytes, ...]:
    return tuple(encode_map(s.map) for s in _history()[::4])


def deltas() -> tuple[bytes, ...]:
    later = (s.map for s in _history()[5:])
    return tuple(encode_delta(diff(state().map, new)) for new in later)


def events() -> tuple[bytes, ...]:
    return tuple(map(encode_event, _history()[-1].events))


def raft_messages() -> tuple[bytes, ...]:
    bodies: list[dict[str, Any]] = [
        {"type": "pre_vote", "round": 1, "last_log_index": 2, "last_log_term": 3},
        {"type": "pre_vote_answer", "round": 1, "term": 2, "granted": True},
        {"type": "request_vote", "term": 1, "last_log_index": 2, "last_log_term": 3},
        {"type": "response_vote", "term": 4},
        {
            "type": "append_entries",
            "term": 1,
            "commit_index": 2,
            "prevLogIdx": 3,
            "prevLogTerm": None,
            "entries": [[b"\x00x", 4, 1], [b"\x01", 5, 1]],
        },
        {
            "type": "append_entries",
            "term": 1,
            "commit_index": 2,
            "serialized": [b"chunk", True, False],
        },
        {"type": "next_node_idx", "next_node_idx": 1, "reset": True, "success": False, "term": 1},
        {"type": "apply_command", "command": b"\x00x", "request_id": 5},
        {"type": "apply_command_response", "request_id": 5, "log_idx": 6, "log_term": 1},
    ]
    hello = encode_hello(PeerHello("c", "n1", 5, 6, 1, 2, 3, "digest"))
    return (hello, *(encode_raft(5, 6, body) for body in bodies))


def raft_snapshots() -> tuple[bytes, ...]:
    made = snapshot.Snapshot(encode_state(state()), (b"\x00x", 7, 2), (b"\x00y", 6, 2))
    whole = snapshot.encode(made)
    return whole, whole[8:]  # with and without its seal


def raft_entries() -> tuple[bytes, ...]:
    values = ((0, (b"frame",)), (1, ("text", 1.5, None, True)), 7, (0, (b"x" * 300,)))
    return tuple(map(dumps, values))


def raft_journals() -> tuple[bytes, ...]:
    records = [_record((b"\x00command", index, 1), 60 * index) for index in range(1, 6)]
    return b"".join(records), records[0], b""


def raft_files() -> tuple[bytes, ...]:
    return tuple(map(codec.dumps, ([3, "n1", 9], [3, None, 9], ["c", "n1", True])))


@functools.cache
def key_files() -> tuple[bytes, ...]:
    with tempfile.TemporaryDirectory() as directory:
        make_keys(directory, "k")
        return tuple(file.read_bytes() for file in sorted(Path(directory).iterdir()))


def configs() -> tuple[bytes, ...]:
    return (
        b'id = "n1"\nlisten = "127.0.0.1:7701"\npeers = ["n2=10.0.0.2:7801"]\nhot = "1GiB"\n',
        b"[cold]\nsize = 1048576\ndeadline_s = 0.5\n[detector]\nlease_s = 0.4\n",
        b"hot_size=1GiB",
        b"peers=n2=h:1,n3=h:2",
        b"allow_faults=true",
        b"weight=1.5",
        b"h:1,h:2/ns?timeout=0.2&on_error=miss&default_ttl=none",
    )


def values() -> tuple[bytes, ...]:
    cbor_, json_ = ValueCodec("cbor"), ValueCodec("json")
    made = [cbor_.encode(v) for v in (1, b"x", {"a": [1, None, 2.5]}, {1, 2}, Decimal("1.5"))]
    made += [cbor_.encode(2**100), json_.encode({"a": [1, "x", None]})]
    table = pyarrow.table({"a": [[1], None], "b": pyarrow.array(["x", "y"]).dictionary_encode()})
    made += [cbor_.encode(v) for v in ([numpy.ones(2, "i1,f4"), numpy.int8(1)], table)]
    stored = [bytes((flags,)) + data for data, flags in made]
    return (*stored, bytes((Encoding.PICKLE,)) + b"\x80\x04N.")


@functools.cache
def parts() -> tuple[bytes, ...]:
    compressed = _MANIFEST._replace(size_bytes=100, original_bytes=PIECE_BYTES)
    return _MANIFEST.pack(), compressed.pack(), _PART


def compressed_values() -> tuple[bytes, ...]:
    """One frame, one that is stored as it is, several, and one of byte planes."""
    text = b"".join(b"%d;" % number for number in range(200))
    values = (text, random.Random(1).randbytes(30), bytes(2 * FRAME_BYTES) + text)
    values += (numpy.arange(2100).tobytes(),)
    procedures = [compress([value], Encoding.RAW) for value in values]
    return tuple(b"".join(run(steps, lambda step: step.function())) for steps in procedures)


def cold_markers() -> tuple[bytes, ...]:
    """The files that a store leaves after a clean close."""
    with tempfile.TemporaryDirectory() as directory:
        store = ColdStore(directory, Faults(lambda _: None))
        store.open(wipe=True)
        store.write([(number, b"value" * number) for number in range(20)], 2**20)
        store.close(("i1", 1), b"index")
        return ((Path(directory) / MARKER_NAME).read_bytes(),)


def blocks() -> tuple[bytes, ...]:
    """Warm and cold blocks without their checksums, and zstd frames that no tier would write."""
    values = (bytes(100), b"ab" * 50_000, b"x", random.Random(1).randbytes(300))
    records = [Record(b"\0k%d" % n, n, n, value) for n, value in enumerate(values)]
    made = [Packer().pack(some)[8:] for some in (records, records[:1], records[2:])]
    text = b"".join(b"%d;" % number for number in range(200))
    other = zstandard.ZstdCompressor(level=3, write_checksum=True, write_content_size=False)
    return (*made, b"\1" + other.compress(text))


def view() -> NodeView:
    """Of a node that serves."""
    leader = ConsensusReport("n1", True, True, "")
    tiers, breakers = (
        (TierStats(1, 2, 3, 4, 5, note=TierNote.SHRUNK),) * 3,
        ("closed", "open", "closed"),
    )
    stats = ShardStats(tiers, (("reads", 7),), breakers)
    return NodeView("n1", True, True, "lease held", state().map, leader, stats, (("ticks", 1),))


def http_requests() -> tuple[bytes, ...]:
    return (
        b"GET /metrics HTTP/1.1\r\nHost: n1:7901\r\nAccept: text/plain;version=0.0.4\r\n\r\n",
        b"GET /readyz?verbose=1 HTTP/1.0\r\n\r\n",
        b"GET http://n1:7901/healthz HTTP/1.1\r\nHost: a\r\nConnection: keep-alive\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nExpect: 100-continue\r\nX: a,\r\n b\r\n\r\nGET / HTTP/1.0\r\n",
        b"HEAD /healthz HTTP/1.1\r\n\r\n",
        b"GET /healthz\r\n",
        b"GET /cluster.json?since=17 HTTP/1.1\r\n\r\n",
        b"GET /page.css HTTP/1.0\r\n\r\n",
    )
