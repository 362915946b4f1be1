"""The wire codec: messages round-trip, and hostile bytes raise only WireError."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import product
from typing import Annotated, Any, get_origin

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.chaos.fuzz.fields import Field, fields_of
from tests.chaos.fuzz.seeds import SAMPLES
from tests.harness.budgets import assert_within
from tiercluster.cluster.protocol import messages as wire
from tiercluster.cluster.protocol.codec import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from tiercluster.cluster.protocol.messages import (
    IDEMPOTENCY_KEY_BYTES,
    KINDS,
    REPLY,
    EncodedKey,
    Get,
    Int32,
    Kind,
    MapUpdate,
    Mode,
    OpKind,
    Peek,
    Prefix,
    Refusal,
    Replicate,
    Reply,
    Request,
    Status,
    Store,
    Ttl,
    Values,
    WireError,
)
from tiercluster.common.codec import PROTOCOL, Unsigned, annotations_of
from tiercluster.operations.selectors import Selection
from tiercluster.values.keys import namespaced_key

MAX_ENCODED_KEY_BYTES = 1 + wire.MAX_NAMESPACE_BYTES + wire.MAX_KEY_BYTES
COUNTS = st.integers(0, 2**63 - 1)
KEYS = st.builds(namespaced_key, st.binary(max_size=9), st.binary(min_size=1, max_size=30))
PREFIXES = st.builds(namespaced_key, st.binary(max_size=9), st.binary(max_size=9))
ONE: dict[Any, st.SearchStrategy[Any]] = {
    int: st.integers(-(2**63), 2**63 - 1),
    Unsigned: COUNTS,
    float: st.floats(allow_nan=False, allow_infinity=False) | st.integers(-1000, 1000),
    Ttl: st.floats(-wire.MAX_TTL_S, wire.MAX_TTL_S) | st.integers(-1000, 1000),
    Prefix: PREFIXES,
    wire.Selector: st.builds(Selection, PREFIXES, st.sampled_from(["*", "a*b"])).map(
        Selection.encode
    ),
    bool: st.booleans(),
    str: st.text(max_size=20),
    bytes: st.binary(max_size=40),
    EncodedKey: KEYS | st.binary(max_size=9).map(lambda end: b"\0\xff" + end),
    Int32: st.integers(-(2**31), 2**31 - 1),
    wire.LedgerLag: st.deferred(lambda: messages(wire.LedgerLag)),
    wire.SlotHistory: st.just(SAMPLES[wire.SlotHistory]),
    wire.Slowness: st.deferred(lambda: messages(wire.Slowness)),
}


def field_values(field: Field) -> st.SearchStrategy[Any]:
    one = ONE[field.item]
    if field.range:
        one = (st.floats if field.item is float else st.integers)(
            field.range.least, field.range.most
        )
    if field.is_optional:
        one = st.none() | one
    return st.lists(one, max_size=5).map(tuple) if field.is_list else one


TTLS = field_values(Field(Ttl, is_optional=True))


def messages(cls: type[Any]) -> st.SearchStrategy[Any]:
    return st.tuples(*map(field_values, fields_of(cls))).map(lambda values: cls(*values))


@st.composite
def stores(draw: st.DrawFn) -> tuple[Store, bytes]:
    values = draw(st.lists(st.binary(max_size=20), max_size=5))
    mode = draw(st.sampled_from(list(Mode)))
    n = len(values)
    store = Store(
        int(mode),
        tuple(draw(st.lists(KEYS, min_size=n, max_size=n))),
        tuple(map(len, values)),
        draw(st.binary(min_size=n, max_size=n)),
        tuple(draw(st.lists(TTLS, min_size=1, max_size=1))),
        tuple(range(n)) if mode is Mode.CAS else (),
    )
    if mode is Mode.CAS and draw(st.booleans()):
        ttls = store.ttls * n
        store = replace(
            store, attached_keys=store.keys, attached_values=(*values,), attached_ttls=ttls
        )
    return store, b"".join(values)


@st.composite
def replicates(draw: st.DrawFn) -> tuple[Replicate, bytes]:
    values = draw(st.lists(st.binary(max_size=20), max_size=5))
    n = len(values)
    plain = draw(messages(Replicate))
    replicate = replace(
        plain,
        kinds=bytes(draw(st.lists(st.sampled_from(list(OpKind)), min_size=n, max_size=n))),
        keys=tuple(draw(st.lists(KEYS, min_size=n, max_size=n))),
        versions=tuple(draw(st.lists(COUNTS, min_size=n, max_size=n))),
        sizes=tuple(map(len, values)),
        flags=draw(st.binary(min_size=n, max_size=n)),
        ttls=tuple(draw(st.lists(TTLS, min_size=n, max_size=n))),
        idempotency_keys=draw(st.sampled_from([b"", bytes(n * IDEMPOTENCY_KEY_BYTES)])),
        kept_ttls=tuple(draw(TTLS) for _ in plain.kept),
        kept_spans=(5, 0, 2**63 - 1, len(plain.kept)) if plain.kept else (),
    )
    return replicate, b"".join(values)


@st.composite
def gets(draw: st.DrawFn) -> tuple[wire.Get, bytes]:
    plain = draw(messages(wire.Get))
    claims = st.tuples(*[ONE[int]] * len(plain.keys))
    return replace(plain, claims=draw(st.just(()) | claims)), draw(st.binary(max_size=9))


@st.composite
def retirements(draw: st.DrawFn) -> tuple[wire.Retire, bytes]:
    keys = draw(messages(wire.Inspect)).keys
    return wire.Retire(keys, (7,) * len(keys), draw(st.tuples(*[TTLS] * len(keys)))), b""


@st.composite
def with_worths(draw: st.DrawFn, kind: Kind) -> tuple[wire.Fields, bytes]:
    plain = draw(messages(KINDS[kind].request))
    worths = st.tuples(*[st.integers(0, 0xFFFF)] * len(plain.keys))
    return replace(plain, worths=draw(worths)), b""


@st.composite
def requests(draw: st.DrawFn) -> Request:
    kind = draw(st.sampled_from(list(KINDS)))
    whole = {Kind.STORE: stores(), Kind.REPLICATE: replicates()}
    whole[Kind.GET] = gets()
    whole[Kind.RETIRE] = retirements()
    whole |= {offer: with_worths(offer) for offer in (Kind.NOTE_READS, Kind.OFFER_ROWS)}
    others = st.tuples(messages(KINDS[kind].request), st.binary(max_size=9))
    fields, body = draw(whole.get(kind, others))
    prior = draw(st.just(0) | COUNTS)
    return Request(
        kind,
        draw(COUNTS),
        draw(COUNTS),
        draw(COUNTS),
        draw(st.binary(min_size=8, max_size=8)),
        bool(prior) or draw(st.booleans()),
        fields,
        body,
        to=draw(st.just(wire.ANY_MEMBER) | st.tuples(st.text(), st.text())),
        prior=prior,
        began_ms=prior and draw(COUNTS),
    )


@st.composite
def replies(draw: st.DrawFn) -> Reply:
    kind = draw(st.sampled_from(list(Kind)))
    status = draw(st.sampled_from(list(Status)))
    cls = {Status.OK: kind.reply, Status.STALE_MAP: MapUpdate}.get(status, Refusal)
    return Reply(
        kind,
        draw(COUNTS),
        draw(COUNTS),
        draw(COUNTS),
        status,
        draw(messages(cls)),
        draw(st.binary(max_size=9)),
    )


@pytest.mark.slow
@given(requests())
@settings(max_examples=80)
def test_a_request_comes_back_as_it_was(request: Request) -> None:
    assert decode_request(encode_request(request)) == request


@pytest.mark.slow
@given(replies())
@settings(max_examples=80)
def test_a_reply_comes_back_as_it_was(reply: Reply) -> None:
    assert decode_reply(encode_reply(reply)) == reply


def test_every_list_in_a_message_has_a_limit() -> None:
    for cls in {*(spec.request for spec in KINDS.values()), *(kind.reply for kind in Kind)}:
        for field, annotation in zip(fields_of(cls), annotations_of(cls).values(), strict=True):
            assert not field.is_list or get_origin(annotation) is Annotated, cls


@pytest.mark.alone
@pytest.mark.parametrize(
    "hostile",
    [
        b"\x81" * 100_000,  # nested
        b"\xc1" * 100_000,  # tags upon tags
        b"\xbf" * 1000,  # maps of unknown length
        b"\x9f" * 1000,
        b"\x9b\x7f" + b"\xff" * 7,  # an array of 2**63 items
        b"\x9a\xff\xff\xff\xff\x00",
        b"\x5b\x7f" + b"\xff" * 7,  # a string of 2**63 bytes
        b"\xbb\x7f" + b"\xff" * 7,
        b"\xc2\x5a\x7f\xff\xff\xff",
        cbor2.dumps(cbor2.CBORTag(35, "(?:a|b)" * 100_000)),  # a regular expression
        cbor2.dumps([PROTOCOL, cbor2.CBORTag(2, b"\xff" * 1_000_000)]),
        cbor2.dumps([PROTOCOL, cbor2.CBORTag(4, [10**9, 1])]),
        b"\xd8\x1c\x81\xd8\x1d\x00",  # a list that holds itself
        b"\xd9\xd9\xf7\x80",
        b"\xa1\x80\x00",
        b"\x7f\x61\xff\xff",
        b"",
    ],
)
def test_hostile_headers_cost_nothing_and_are_a_wire_error(hostile: bytes) -> None:
    def work() -> None:
        for decode in (decode_request, decode_reply):
            with pytest.raises(WireError):
                decode([hostile, b""])

    assert_within(25, work)


def request_of(fields: list[Any], kind: int = Kind.GET, body: bytes = b"") -> list[bytes]:
    return [cbor2.dumps([PROTOCOL, kind, 1, 2, 3, b"c" * 8, False, fields]), body]


def test_a_request_to_a_peer_names_it_unless_it_asks_who_is_there() -> None:
    def recipient_of(kind: Kind, fields: wire.Fields) -> wire.Recipient:
        request = Request.to_peer(("n2", "p#1"), kind, 1, 2, fields, b"")
        return decode_request(encode_request(request)).to

    assert recipient_of(Kind.PEER_SLOWNESS, wire.SlownessQuery()) == ("n2", "p#1")
    assert recipient_of(Kind.PEER_CLUSTER, wire.ClusterInfo("h:1", "", 0, "", 1)) == wire.ANY_MEMBER


def test_the_helper_makes_good_requests() -> None:
    assert decode_request(request_of([[b"\0k"], False])).fields == Get((b"\0k",), False)


@pytest.mark.parametrize(
    "fields",
    [
        [[b"k"], False],  # below the shortest encoded key
        [[b"k" * (MAX_ENCODED_KEY_BYTES + 1)], False],
        [[b"\0k", b"k" * (MAX_ENCODED_KEY_BYTES + 1)], False],
        [[b"\0k", "kk"], False],
        [["kk"], False],
        [[b"\0k"] * (wire.MAX_KEYS + 1), False],
        [b"k", False],
        [b"", False],
        [b"\0k\xff", False],
        [b"\0k\xff" + b"k" * (MAX_ENCODED_KEY_BYTES + 1), False],
        [b"\0k\xff" * wire.MAX_KEYS + b"\0k", False],
        [[b"\0k"], 0],
        [],
        [[b"\0k"], False, 1],
        None,
        {},
    ],
)
def test_fields_of_another_shape_are_refused(fields: Any) -> None:
    with pytest.raises(WireError):
        decode_request(request_of(fields))


@pytest.mark.parametrize(
    "head",
    [
        [PROTOCOL + 1, 1, 1, 2, 3, b"c" * 8, False, [[b"\0k"], False]],
        [PROTOCOL, 99, 1, 2, 3, b"c" * 8, False, [[b"\0k"], False]],
        [PROTOCOL, True, 1, 2, 3, b"c" * 8, False, [[b"\0k"], False]],
        [PROTOCOL, 1, -1, 2, 3, b"c" * 8, False, [[b"\0k"], False]],
        [PROTOCOL, 1, 2**63, 2, 3, b"c" * 8, False, [[b"\0k"], False]],
        [PROTOCOL, 1, 1, 2, 3, b"short", False, [[b"\0k"], False]],
        [PROTOCOL, 1, 1, 2, 3, b"c" * 8, 0, [[b"\0k"], False]],
        [PROTOCOL, 1, 1, 2, 3, b"c" * 8, False],
        [PROTOCOL, 1, 1, 2, 3, b"c" * 8, False, [[b"\0k"], False], "n1"],
        [PROTOCOL, int(Kind.MAP_PUSH), 1, 2, 3, b"c" * 8, False, [0, b""]],
    ],
)
def test_headers_of_another_shape_are_refused(head: list[Any]) -> None:
    with pytest.raises(WireError):
        decode_request([cbor2.dumps(head), b""])


@pytest.mark.parametrize(
    "store",
    [
        [0, [b"\0k"], [3], [0], [None], []],  # the body has 2 bytes
        [0, [b"\0k"], [-1], [0], [None], []],
        [0, [b"\0k"], [2], [256], [None], []],
        [0, [b"\0k"], [2], [0], [], []],
        [0, [b"\0k"], [2, 0], [0], [None], []],
        [0, [b"\0k"], [2], [0], [None], [1]],
        [3, [b"\0k"], [2], [0], [None], []],
        [4, [b"\0k"], [2], [0], [None], []],
        [0, [b"\0k"], [2], [0], [math.nan], []],
        [0, [b"\0k", b"\0l"], [2, 0], [0, 0], [math.nan, 1.0], []],
    ],
)
def test_a_store_that_does_not_fit_its_body_is_refused(store: list[Any]) -> None:
    with pytest.raises(WireError):
        decode_request(request_of(store, Kind.STORE, b"vv"))


def test_a_store_without_keys_still_needs_a_time_to_live() -> None:
    """The node looks at the first one before it looks at any key."""
    with pytest.raises(WireError, match="differ"):
        decode_request(request_of([0, [], b"", b"", [], b""], Kind.STORE)[:1])
    assert decode_request(request_of([0, [], b"", b"", [None], b""], Kind.STORE)[:1])


@pytest.mark.parametrize("number", [-1, 2**63])
def test_an_unsigned_field_refuses_negative_and_too_large_numbers(number: int) -> None:
    assert decode_request(request_of([b"", 0, 0], Kind.REPLICA_VERSIONS)[:1])
    with pytest.raises(WireError):
        decode_request(request_of([b"", 0, number], Kind.REPLICA_VERSIONS)[:1])


def test_frames_above_the_limits_are_refused_before_they_are_read() -> None:
    with pytest.raises(WireError, match="limit"):
        decode_request([b"\x00" * (wire.MAX_HEADER_BYTES + 1), b""])
    with pytest.raises(WireError, match="limit"):
        decode_reply([b"\x00", bytes(wire.MAX_BODY_BYTES + 1)])


@pytest.mark.parametrize("count", [0, 3])
def test_a_message_is_one_frame_or_two(count: int) -> None:
    with pytest.raises(WireError, match="frames"):
        decode_request([b""] * count)


@pytest.mark.parametrize("sizes", [b"123", b"12345", b"1234" * (wire.MAX_KEYS + 1), [1], "1234"])
def test_packed_numbers_of_another_shape_are_refused(sizes: Any) -> None:
    said = [PROTOCOL, Kind.GET + REPLY, 1, 2, 3, 0, [sizes, b"", b"", [], b""]]
    with pytest.raises(WireError, match="packed"):
        decode_reply([cbor2.dumps(said), b""])


def test_keys_travel_in_one_piece_unless_one_holds_the_byte_between_them() -> None:
    def sent(*keys: bytes) -> Any:
        request = Request(Kind.PEEK, 1, 1, 0, b"12345678", False, Peek(keys))
        return cbor2.loads(encode_request(request)[0])[-1][0]

    assert sent(b"\0a", b"\0b") == b"\0a\xff\0b"
    assert sent(b"\0a", b"\0\xff") == [b"\0a", b"\0\xff"]


@pytest.mark.parametrize("packed", [b"\xff".join, list])
def test_keys_are_refused_together_if_one_is_refused_alone(packed: Any) -> None:
    def is_taken(*keys: bytes) -> bool:
        header = [PROTOCOL, int(Kind.PEEK), 1, 1, 0, b"12345678", False, [packed(keys)]]
        try:
            return decode_request([cbor2.dumps(header)]).fields == Peek(keys)
        except WireError:
            return False

    good, bad = [b"\0a", b"\0abcde", b"\1ab"], [b"", b"\0", b"\2ab", b"\0" * 2**16]
    assert [is_taken(key) for key in good + bad] == [True] * len(good) + [False] * len(bad)
    for keys in product(good + bad, repeat=3):
        assert is_taken(*keys) == set(keys).issubset(good)


def test_an_invalid_status_or_kind_is_refused() -> None:
    good = [PROTOCOL, Kind.GET + REPLY, 1, 2, 3, 0, [b"", b"", b"", [], b""]]
    assert decode_reply([cbor2.dumps(good), b""]).fields == Values((), b"")
    for at, value in ((1, 1), (1, 255), (5, 99), (5, True)):
        with pytest.raises(WireError):
            decode_reply([cbor2.dumps([*good[:at], value, *good[at + 1 :]]), b""])


@given(st.binary(max_size=9), st.binary(max_size=9), st.binary(max_size=9), st.binary(max_size=9))
def test_wire_keys_of_different_keys_differ(a: bytes, b: bytes, c: bytes, d: bytes) -> None:
    assert (namespaced_key(a, b) == namespaced_key(c, d)) == ((a, b) == (c, d))


def test_another_version_is_an_error_that_says_which_side_to_upgrade() -> None:
    frames = [cbor2.dumps([PROTOCOL + 1, "whatever"])]
    with pytest.raises(WireError, match=f"this node {PROTOCOL}: upgrade this node"):
        decode_request(frames)
    with pytest.raises(WireError, match=f"this client {PROTOCOL}: upgrade this client"):
        decode_reply(frames)
    with pytest.raises(WireError, match="upgrade the node"):
        decode_reply([cbor2.dumps([PROTOCOL - 1, "whatever"])])


@pytest.mark.parametrize(
    "key", [b"\xfeprobe", b"\x05abc", b"\x03abc", b"\xc9" + b"k" * 300, b"\0" + b"k" * 1025]
)
def test_a_key_is_a_namespace_and_a_name_each_within_its_limit(key: bytes) -> None:
    for keys in (key, [key], [key, key], [b"\0k", key], b"\0k\xff" + key):
        with pytest.raises(WireError):
            decode_request(request_of([keys]))
    with pytest.raises(WireError):
        decode_request(request_of([key, 1, None, None], Kind.INCR))


@pytest.mark.parametrize("prefix", [b"", b"\x05abc", b"\xfe", b"\0" + b"k" * 1025])
def test_a_prefix_names_a_whole_namespace(prefix: bytes) -> None:
    """A shorter one would cover the tags and locks of other namespaces, too."""
    assert decode_request(request_of([b"\x03abc", 0], Kind.DELETE_PREFIX))
    for kind, fields in ((Kind.DELETE_PREFIX, [prefix, 0]), (Kind.SCAN, [prefix, 0, 1])):
        with pytest.raises(WireError):
            decode_request(request_of(fields, kind))


@pytest.mark.parametrize("ttl", [math.inf, 1e308, 2**64 - 1, -math.inf, -1e308])
def test_an_endless_time_to_live_is_cut_to_the_longest(ttl: float) -> None:
    cut = math.copysign(wire.MAX_TTL_S, ttl)
    touch = decode_request(request_of([b"\0k", ttl], Kind.TOUCH)).fields
    store = decode_request(request_of([0, b"\0k", bytes(4), b"\1", [ttl]], Kind.STORE)).fields
    assert (touch.ttl, *store.ttls) == (cut, cut)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (Kind.INCR, [b"\0k", 2**63, None, None]),
        (Kind.INCR, [b"\0k", 0, -(2**63) - 1, None]),
        (Kind.FAULT, ["hot", "slow", math.inf, 1.0]),
    ],
)
def test_numbers_are_finite_and_fit_into_64_bits(kind: Kind, fields: list[Any]) -> None:
    with pytest.raises(WireError):
        decode_request(request_of(fields, kind))


@pytest.mark.slow
def test_a_header_of_millions_of_items_is_refused_before_they_are_built() -> None:
    with pytest.raises(WireError, match="items"):
        decode_request(request_of([[[]] * 1_000_000]))
    count = wire.MAX_KEYS
    keys, zeros = tuple(b"\0\xff%300d" % number for number in range(count)), (0,) * count
    changes = bytes(count), keys, zeros, zeros, bytes(count), (1.5,) * count
    fields = wire.Replicate("n2", "", "", 1, 1, *changes, b"", 0)
    request = Request(Kind.REPLICATE, 1, 1, 0, b"12345678", False, fields)
    assert decode_request(encode_request(request)) == request


@pytest.mark.parametrize(
    ("ttls", "spans"),
    [((), (5, 0, 9, 1)), ((None,), ()), ((None,), (5, 0, 9, 2)), ((None,), (5, 0, 9, 1, 6))],
)
def test_kept_versions_must_match_their_times_and_spans(
    ttls: tuple[None, ...], spans: tuple[int, ...]
) -> None:
    empty = wire.Replicate("n2", "", "", 1, 1, b"", (), (), (), b"", (), b"", 0)
    fields = replace(empty, kept=(7,), kept_ttls=ttls, kept_spans=spans)
    request = Request(Kind.REPLICATE, 1, 1, 0, b"12345678", False, fields)
    with pytest.raises(WireError, match="the fields kept and kept_"):
        decode_request(encode_request(request))


@pytest.mark.parametrize(
    ("kind", "with_keys"),
    [
        (Kind.GET, Get),
        (Kind.PEEK, wire.Peek),
        (Kind.DELETE, wire.Delete),
        (Kind.REPLICA_GET, wire.ReplicaGet),
        (Kind.TOUCH, lambda keys: wire.Touch(keys, None)),
        (Kind.STORE, lambda keys: Store(0, keys, (0,) * len(keys), bytes(len(keys)), (None,))),
    ],
)
def test_a_request_with_too_many_keys_is_refused(kind: Kind, with_keys: Any) -> None:
    def sent(count: int) -> Request:
        fields = with_keys((b"\0k",) * count)
        return decode_request(encode_request(Request(kind, 1, 1, 0, b"12345678", False, fields)))

    assert sent(wire.MAX_REQUEST_KEYS).kind is kind
    with pytest.raises(WireError, match="at most"):
        sent(wire.MAX_REQUEST_KEYS + 1)


def test_a_store_has_no_more_bytes_than_the_largest_value() -> None:
    store = Store(0, (b"\0a", b"\0b"), (wire.MAX_VALUE_BYTES, 1), bytes(2), (None,))
    body = bytes(wire.MAX_VALUE_BYTES + 1)
    with pytest.raises(WireError, match="at most"):
        decode_request(encode_request(Request(Kind.STORE, 1, 1, 0, bytes(8), False, store, body)))


@pytest.mark.parametrize(("recovery_version", "version"), [(-1, 1), (1, -1)])
def test_a_history_has_no_negative_versions(recovery_version: int, version: int) -> None:
    told = wire.ClusterInfo("a:1", "", recovery_version, "", version)
    frames = encode_request(Request(Kind.PEER_CLUSTER, 1, 0, 0, bytes(8), False, told))
    with pytest.raises(WireError):
        decode_request(frames)
