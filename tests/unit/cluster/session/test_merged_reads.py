"""Which reads are merged into one request, and each one's share of the answer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from tiercluster.cluster.protocol.messages import LEFT_OUT, MISS, Get, Kind, Reply, Status, Values
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.merged_reads import (
    DEADLINES_S,
    MAX_MERGED,
    MergedRead,
    group_reads,
    may_merge,
)
from tiercluster.operations.operations import GetOp, Patience
from tiercluster.tiermap import Member, TierMap

ROUTER = Router(TierMap("c", 5, 5, tuple(Member(f"n{i}", f"a:{i}") for i in (1, 2, 3))))


def call(number: int, until: float = 10.0) -> Any:
    operation = GetOp([b"\0key%d" % number])
    operation.until = until
    return SimpleNamespace(operation=operation)


def test_a_group_has_one_owner_and_a_limit() -> None:
    calls = [call(number) for number in range(4 * MAX_MERGED)]
    found = group_reads(calls, ROUTER)
    assert sum(map(len, found)) == len(calls)
    for group in found:
        assert len(group) <= MAX_MERGED
        assert len({ROUTER.owner_of(read.operation.keys[0]) for read in group}) == 1


def test_a_read_with_another_deadline_is_asked_for_by_itself() -> None:
    calls = [call(1), call(1, 10.0 + 2 * DEADLINES_S), call(1)]
    assert sorted(map(len, group_reads(calls, ROUTER))) == [1, 1, 1]


def test_the_read_of_a_cached_function_is_not_merged_with_a_hurried_one() -> None:
    calls = [call(1), call(1), call(1)]
    calls[1].operation.patience = Patience.HURRIED
    assert sorted(map(len, group_reads(calls, ROUTER))) == [1, 2]


def test_only_reads_that_ask_for_the_same_are_merged() -> None:
    calls = [call(1) for _ in range(5)]
    calls[1].operation.meta = calls[2].operation.meta = True
    calls[3].operation.inline_bytes = 100
    groups = group_reads(calls, ROUTER)
    assert groups == [[calls[0], calls[4]], calls[1:3], [calls[3]]]


def test_each_read_gets_its_own_version_and_ttl() -> None:
    reads = [GetOp([key], meta=True) for key in (b"\0a", b"\0b", b"\0c")]
    assert all(map(may_merge, reads))
    merged = MergedRead(reads)
    merged.answered_by = "n1"
    asked, _ = merged.build_request((0, 2))
    assert asked == Get((b"\0a", b"\0c"), meta=True, at_once=True)

    values = Values((1, 1), b"\1\x81", (7, 8), (None, 60.0), b"\0\1")
    merged.read_reply((0, 2), Reply(Kind.GET, 1, 5, 0, Status.OK, values, b"ac"))
    assert [read.found(0) for read in reads] == [
        (b"a", 1, 7, None, 0, False, "n1", 0),
        None,
        (b"c", 1, 8, 60.0, 1, True, "n1", 0),
    ]


def test_each_read_gets_its_own_value_and_one_left_out_gets_none() -> None:
    reads = [call(number).operation for number in range(3)]
    merged = MergedRead(reads)
    merged.answered_by = "n1"
    asked, _ = merged.build_request((0, 1, 2))
    assert asked == Get(tuple(read.keys[0] for read in reads), at_once=True)
    values = Values((2, MISS, LEFT_OUT), b"\1\0\0")
    assert merged.read_reply((0, 1, 2), Reply(Kind.GET, 1, 5, 0, Status.OK, values, b"ab")) == ()
    assert merged.answered == [True, True, False]
    assert [read.datas[0] for read in reads] == [b"ab", None, None]
    assert (reads[0].flags[0], reads[0].answered_by) == (1, "n1")
    assert merged.calls == 2


def test_reads_of_one_key_share_one_value_in_the_reply() -> None:
    reads = [call(number).operation for number in (1, 2, 1, 1)]
    merged = MergedRead(reads)
    asked, _ = merged.build_request((0, 1))
    assert asked == Get((b"\0key1", b"\0key2"), at_once=True)

    values = Values((2, LEFT_OUT), b"\1\0")
    merged.read_reply((0, 1), Reply(Kind.GET, 1, 5, 0, Status.OK, values, b"ab"))
    assert [read.datas[0] for read in reads] == [b"ab", None, b"ab", b"ab"]
    assert merged.answered == [True, False, True, True]


def test_reads_of_one_key_each_get_the_answer_to_their_own_claim() -> None:
    reads = [call(1).operation for _ in range(4)]
    reads[2].claim = 7
    reads[3].claim = 8
    merged = MergedRead(reads)
    asked, _ = merged.build_request((0, 1, 2))
    assert asked == Get((b"\0key1",) * 3, at_once=True, claims=(0, 7, 8))

    values = Values((MISS,) * 3, bytes(3), claimed=(0, 55, 0))
    merged.read_reply((0, 1, 2), Reply(Kind.GET, 1, 5, 0, Status.OK, values))
    assert [read.claimed for read in reads] == [0, 0, 55, 0]
