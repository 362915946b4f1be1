"""Frames of the tier map: round trips, limits, and bytes from strangers."""

from __future__ import annotations

import json
import struct
from dataclasses import replace

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.tiermap import (
    MAX_EVENTS,
    MAX_MEMBERS,
    MAX_OUTCOMES,
    MAX_STATE_BYTES,
    TIERS,
    Barrier,
    Drain,
    Event,
    MapState,
    Member,
    NodeJoined,
    Outcome,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRecord,
    TierRef,
    brief,
    decode_command,
    decode_map,
    decode_state,
    diff,
    encode_command,
    encode_delta,
    encode_event,
    encode_map,
    encode_state,
    event_to_json,
    evidence,
)
from tiercluster.tiermap.command_encoding import MAX_COMMAND_BYTES
from tiercluster.tiermap.types import MAX_COUNT

FAILED = TierFailed(
    id="c1",
    by="n2",
    time=1.5,
    ref=TierRef("n2", Tier.COLD),
    generation=3,
    reason="EIO",
    evidence=(("failures", 5), ("rate", 0.5), ("path", "/data")),
)


def test_the_frame_of_a_known_command_never_changes() -> None:
    assert cbor2.loads(encode_command(FAILED)) == [
        4,
        "tier_failed",
        "c1",
        "n2",
        1.5,
        ["n2", "cold"],
        3,
        "EIO",
        [["failures", 5], ["rate", 0.5], ["path", "/data"]],
        False,
    ]


def test_the_kinds_of_commands_stay_as_the_logs_on_disk_have_them() -> None:
    """They are made from the names of the classes, so renaming a class would change one."""
    kinds = (
        "node_joined node_stopped report_unreachable report_reachable remove_node change_voters "
        "voter_ready recover_voters resolve_split_brain tier_failed tier_recovering "
        "tier_recovered drain drained restore node_backfilled rebalanced handed_over "
        "replica_out_of_sync replica_in_sync barrier"
    )
    for kind in kinds.split():
        with pytest.raises(ValueError, match=r"has \d+ fields"):
            decode_command(frame(4, kind))


def test_equal_commands_have_equal_frames_whatever_number_type_they_were_made_with() -> None:
    assert encode_command(replace(FAILED, time=2)) == encode_command(replace(FAILED, time=2.0))


texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
facts = st.tuples(
    texts,
    st.one_of(
        texts,
        st.integers(-MAX_COUNT, MAX_COUNT),
        st.floats(-1e18, 1e18),
        st.booleans(),
    ),
)


@pytest.mark.slow
@settings(max_examples=200)
@given(texts, texts, st.floats(0, 1e10), st.integers(0, MAX_COUNT), st.lists(facts, max_size=5))
def test_a_command_within_the_limits_comes_back_as_it_was(
    by: str, reason: str, time: float, generation: int, found: list[tuple[str, object]]
) -> None:
    command = TierFailed(
        id="c",
        by=by,
        time=time,
        ref=TierRef("n1", Tier.WARM),
        generation=generation,
        reason=reason,
        evidence=tuple(found),  # type: ignore[arg-type]
    )
    assert decode_command(encode_command(command)) == command


def frame(*fields: object) -> bytes:
    return cbor2.dumps(list(fields))


STRANGE = {
    "nothing": b"",
    "no CBOR": b"\xff\xff",
    "no array": frame()[:0] + cbor2.dumps({"a": 1}),
    "an empty array": frame(),
    "no kind": frame(4),
    "a kind that is a number": frame(4, 7),
    "an unknown kind": frame(4, "explode", "c1", "n2", 1.5),
    "a version that is true": frame(True, "barrier", "b", "n1", 0.0),
    "a version that is a fraction": frame(4.0, "barrier", "b", "n1", 0.0),
    "a field too few": frame(4, "barrier", "b", "n1"),
    "a field too many": frame(4, "barrier", "b", "n1", 0.0, 0),
    "no id": frame(4, "barrier", "", "n1", 0.0),
    "a long id": frame(4, "barrier", "b" * 129, "n1", 0.0),
    "a time that is none": frame(4, "barrier", "b", "n1", float("nan")),
    "a time without end": frame(4, "barrier", "b", "n1", float("inf")),
    "a time that is true": frame(4, "drain", "b", "n1", "now", "n1", [], False),
    "a node with a slash": frame(4, "drain", "b", "n1", 0.0, "a/b", [], False),
    "a node without end": frame(4, "drain", "b", "n1", 0.0, "n" * 65, [], False),
    "a node with a line end": frame(4, "drain", "b", "n1", 0.0, "n1\n", [], False),
    "a tier that is none": frame(4, "drain", "b", "n1", 0.0, "n1", ["tepid"], False),
    "a tier that is a list": frame(4, "drain", "b", "n1", 0.0, "n1", [["hot"]], False),
    "four tiers": frame(4, "drain", "b", "n1", 0.0, "n1", ["hot"] * 4, False),
    "a flag that is a number": frame(4, "drain", "b", "n1", 0.0, "n1", [], 0),
    "bytes for text": frame(4, "drain", "b", "n1", 0.0, b"n1", [], False),
    "a tag": cbor2.dumps([3, "barrier", "b", "n1", cbor2.CBORTag(1, 0)]),
    "a big number": frame(4, "barrier", "b", "n1", 2**70),
    "an array of unknown length": b"\x9f\x01\xff",
    "a text of unknown length": b"\x81\x7f\x61a\xff",
    "an array longer than its frame": b"\x9b\x00\x00\x00\xff\xff\xff\xff\xff",
    "a text longer than its frame": b"\x81\x7b\x00\x00\x00\xff\xff\xff\xff\xff",
    "a text that is no UTF-8": b"\x85\x04\x67barrier\x61b\x61\xff\x00",
    "deep nesting": b"\x81" * 50_000 + b"\x00",
    "bytes behind the frame": encode_command(FAILED) + b"\x00",
    "null": b"\xf6",
    "an old state without a map": frame(3, "state", 7, [7], []),
    "an old map without members": frame(3, "map", "c", 1, 1, None),
    "an old member without tiers": frame(3, "map", "c", 1, 1, [[*[""] * 10, [[], 7]]]),
    "an old failure without a reason": frame(3, "tier_failed", "b", "n1", 0.0, [], 1, 7, []),
}


@pytest.mark.parametrize("name", STRANGE)
def test_a_malformed_frame_is_a_value_error(name: str) -> None:
    for decode in (decode_command, decode_map, decode_state):
        with pytest.raises(ValueError):
            decode(STRANGE[name])


@pytest.mark.parametrize(
    ("strange", "words"),
    [
        (b"\x81" * 50_000 + b"\x00", "depth"),
        (b"\x9b\x00\x00\x00\xff\xff\xff\xff\xff", "cut short"),
        (b"\x81\x7b\x00\x00\x00\xff\xff\xff\xff\xff", "cut short"),
        (b"\x9f\x01\xff", "unknown length"),
        (b"\xc1\x00", "type 6"),
        (b"\xa1\x00\x00", "type 5"),
        (frame(4, "barrier", "b"), "Barrier has 3 fields"),
    ],
)
def test_the_error_of_a_malformed_frame_names_its_fault(strange: bytes, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        decode_command(strange)


def test_another_version_is_named() -> None:
    told = "tier map format 5, not 4: upgrade this reader"
    with pytest.raises(ValueError, match=told):
        decode_command(frame(5, "barrier", "b", "n1", 0.0, "more"))


def test_a_frame_of_another_kind_is_named() -> None:
    with pytest.raises(ValueError, match="'map' where 'state' was expected"):
        decode_state(encode_map(TierMap()))


@pytest.mark.parametrize(
    ("decode", "limit"),
    [(decode_command, MAX_COMMAND_BYTES), (decode_map, MAX_STATE_BYTES)],
)
def test_a_frame_past_its_limit_is_not_even_looked_at(decode: object, limit: int) -> None:
    with pytest.raises(ValueError, match=f"the limit is {limit}"):
        decode(b"\x00" * (limit + 1))  # type: ignore[operator]


@pytest.mark.slow
def test_more_items_than_any_map_has_are_refused() -> None:
    many = b"\x9a" + struct.pack(">I", 2_000_000) + b"\x00" * 2_000_000
    with pytest.raises(ValueError, match="items"):
        decode_map(many)


def join(**fields: object) -> NodeJoined:
    base = NodeJoined(id="j", by="n1", node="n1", cluster="c", address="a:1", incarnation="i")
    return replace(base, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "command",
    [
        join(node=""),
        join(node="n/1"),
        join(weight=0.0),
        join(weight=-1.0),
        join(weight=float("inf")),
        join(max_unavailable=-0.01),
        join(max_unavailable=1.01),
        join(max_unavailable=float("nan")),
        join(incarnation=""),
        join(address="a" * 256),
        Barrier(id="", by="n1"),
        Barrier(id="b", by="\ud800"),
        replace(FAILED, reason="x" * 513),
        replace(FAILED, generation=-1),
        replace(FAILED, generation=2**64),
        replace(FAILED, evidence=(("rate", float("nan")),)),
        replace(FAILED, evidence=(("count", 2**70),)),
        replace(FAILED, evidence=(("text", "x" * 1025),)),
        replace(FAILED, evidence=tuple((str(i), i) for i in range(17))),
        Drain(id="d", by="op", node="n1", tiers=(Tier.HOT,) * 4),
    ],
    ids=repr,
)
def test_a_command_that_could_not_be_decoded_is_not_encoded(command: NodeJoined) -> None:
    with pytest.raises(ValueError):
        encode_command(command)


@pytest.mark.parametrize("share", [-0.01, 1.01, float("nan"), "0.5"])
def test_a_map_or_a_command_with_an_invalid_share_is_refused(share: object) -> None:
    map_fields = cbor2.loads(encode_map(TierMap()))
    join_fields = cbor2.loads(encode_command(join()))
    head, (limit, *tail) = map_fields[:7], map_fields[7:]
    at = join_fields.index(1 / 3)
    join_head, (join_limit, *join_tail) = join_fields[:at], join_fields[at:]
    assert limit == join_limit == 1 / 3
    with pytest.raises(ValueError, match=r"share|number"):
        decode_map(frame(*head, share, *tail))
    with pytest.raises(ValueError, match=r"share|number"):
        decode_command(frame(*join_head, share, *join_tail))


@pytest.mark.parametrize(
    "members",
    [
        (Member("n2", "a:1"), Member("n1", "a:1")),
        (Member("n1", "a:1"), Member("n1", "a:1")),
        (Member("n1", "a:1", tiers=(TierRecord(Tier.HOT),)),),
        (Member("n1", "a:1", tiers=tuple(TierRecord(t) for t in reversed(TIERS))),),
    ],
)
def test_a_map_out_of_order_is_refused(members: tuple[Member, ...]) -> None:
    with pytest.raises(ValueError, match="member"):
        decode_map(encode_map(TierMap(members=members)))


@pytest.mark.slow
def test_the_largest_state_fits_its_limit() -> None:
    text, facts = "x" * 512, (("k", "v" * 1023),)
    tiers = tuple(TierRecord(t, reason=text, by="b" * 128, evidence=facts) for t in TIERS)
    members = tuple(
        Member(f"{i:064}", "a" * 255, "r" * 255, incarnation="i" * 128, reason=text, tiers=tiers)
        for i in range(MAX_MEMBERS)
    )
    event = Event(2**40, 1e9, "n" * 69, "RECOVERING", "DRAINING", "b" * 128, text, facts)
    outcome = Outcome("c" * 128, OutcomeCode.REFUSED, text, 2**40)
    state = MapState(
        TierMap("c" * 64, 2**40, 2**40, members, "d" * 32),
        (event,) * MAX_EVENTS,
        (outcome,) * MAX_OUTCOMES,
    )
    assert len(encode_state(state)) < MAX_STATE_BYTES * 3 / 4  # the rest is for reports


def test_an_event_as_json_has_the_fields_of_the_contract() -> None:
    event = Event(4, 1.5, "n2/cold", "UP", "DOWN", "n2", "EIO", (("failures", 5),))
    assert event_to_json(event) == {
        "version": 4,
        "time": 1.5,
        "ref": "n2/cold",
        "from": "UP",
        "to": "DOWN",
        "by": "n2",
        "reason": "EIO",
        "evidence": {"failures": 5},
    }
    assert json.loads(json.dumps(event_to_json(event))) == event_to_json(event)


def test_texts_are_cut_to_fit() -> None:
    assert brief("short") == "short"
    assert brief("ä" * 300, 11) == "ä" * 4 + "…"
    assert len(brief("\U0001f600" * 300).encode()) <= 512
    assert brief("\ud800") == "?"


def test_evidence_is_made_to_fit() -> None:
    facts = evidence(rate=float("nan"), count=2**70, path="x" * 1000, failures=5)
    assert [key for key, _ in facts] == ["rate", "count", "path", "failures"]
    assert facts[0][1] == "nan"
    many = evidence(**{f"k{i}": "v" * 300 for i in range(30)})
    for kept in (facts, many):
        command = replace(FAILED, evidence=kept)
        assert decode_command(encode_command(command)) == command
    assert encode_event(Event(1, 0.0, "n1", "UP", "DOWN", "n1", "r", many))


def test_a_delta_that_no_member_could_decode_is_not_encoded() -> None:
    delta = diff(TierMap(version=1), TierMap(version=MAX_COUNT + 1))
    with pytest.raises(ValueError, match="a whole number"):
        encode_delta(delta)


def test_a_format_that_no_release_wrote_is_refused() -> None:
    with pytest.raises(ValueError, match="tier map format 2, not 4"):
        decode_command(frame(2, "barrier", "b", "n1", 0.0))
