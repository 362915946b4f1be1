"""A miss of a cached function is two requests: a read that claims, and a write with its record."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, failed, joined
from tests.harness.memory_node import Going, Memory
from tiercluster.cluster.protocol.messages import (
    MISS,
    Get,
    Kind,
    Mode,
    Status,
    Store,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.cluster.session.merged_reads import MergedRead
from tiercluster.cluster.session.operations import kind_of
from tiercluster.errors import DeadlineExceeded
from tiercluster.memoize.calls import claims
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.operations.key_slots import tag_in_slot
from tiercluster.operations.operations import Attachment, GetOp, Operation, Path
from tiercluster.procedures import scans
from tiercluster.values.encodings import RAW, RAW_FLAGS

KEY, RECORD = b"\0{k}", b"\0{k}record"


def noise(count: int) -> bytes:
    return Random(0).randbytes(count)


def cached(memory: Memory, key: Any = None, stale_s: float = 0.0) -> CachedCalls:
    caching = Caching(60, key, True, None, stale_s, (), None)
    return CachedCalls(memory.api, noise, caching)


def requests_of(memory: Memory, calls: CachedCalls, count: int) -> list[Kind]:
    memory.steps.clear()
    assert memory.run(calls.call((count,), {})) == noise(count)
    return [kind_of(step) for step in memory.steps if isinstance(step, Operation)]


@pytest.mark.parametrize("key", [None, "noise:{count}", "noise:{{all}}:{count}"])
@pytest.mark.parametrize("stale_s", [0, 10])
def test_a_miss_takes_two_requests_and_is_listed(memory: Memory, key: Any, stale_s: int) -> None:
    calls = cached(memory, key, stale_s)
    requests_of(memory, calls, 1)  # the first also describes the code
    assert requests_of(memory, calls, 2) == [Kind.GET, Kind.STORE]
    assert requests_of(memory, calls, 2) == [Kind.GET]
    assert sorted(result.size_bytes for result in memory.run(calls.results())) == [1, 2]


def test_an_invalidation_after_the_read_keeps_out_the_result_and_its_record(memory: Memory) -> None:
    calls = cached(memory)
    caller = Going(memory, calls.call((1,), {}))
    caller.step()
    assert memory.run(calls.invalidate((1,), {}))
    while not caller.is_done:
        caller.step()
    assert memory.run(calls.explain((1,), {})).reason == "invalidated"


def test_an_interrupted_read_hardly_waits_to_remove_its_claim(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claims, "monotonic", lambda: memory.now)
    call = cached(memory, "noise:{count}").call((1,), {})
    assert next(call).claim
    assert call.throw(KeyboardInterrupt()).until == memory.now + claims.INTERRUPTED_S
    with pytest.raises(KeyboardInterrupt):
        call.throw(DeadlineExceeded("silent"))


def test_a_read_that_claims_waits_for_no_replica() -> None:
    cluster = MemoryCluster([replace(joined(f"n{n}"), replicas=2) for n in (1, 2, 3)], lambda: 1.0)
    cluster.turn()
    owner = cluster[cluster.owner("{k}")]
    for node in cluster.nodes.values():
        node.is_running = node is owner
    assert owner.ask(Get((KEY,), claims=(7,))).fields.claimed[0]


def test_merged_reads_claim_only_the_absent_keys_that_ask_for_it(memory: Memory) -> None:
    memory.run(memory.api.set("there", 1, None))
    reads = [GetOp((key,)) for key in (b"\0there", b"\0plain", KEY)]
    reads[0].claim = reads[2].claim = 7
    merged = MergedRead(reads)
    merged.path = Path("far", 0.1)
    memory.carry_out(merged)
    assert reads[2].path == merged.path
    assert [read.datas[0] for read in reads] == [b"1", None, None]
    assert [read.claimed for read in reads] == [0, 0, memory.entries[KEY].version]
    assert b"\0plain" not in memory.entries


def test_a_read_does_not_claim_a_key_whose_tier_is_out(memory: Memory) -> None:
    memory.run(memory.api.set("{k}", 1, None))
    memory.cluster.commit(failed("n1/hot"))
    answer = memory.cluster["n1"].ask(Get((KEY,), claims=(7,))).fields
    assert (answer.sizes, answer.claimed) == ((MISS,), (0,))


def with_record(version: int, record: bytes = RECORD) -> Store:
    return Store(
        Mode.CAS, (KEY,), (0,), RAW_FLAGS, (None,), (version,), True, (record,), (b"r",), (None,)
    )


@pytest.mark.slow
def test_a_claim_and_a_record_outlast_their_owner() -> None:
    cluster = MemoryCluster([replace(joined(f"n{n}"), replicas=3) for n in (1, 2, 3, 4, 5)])
    (version,) = cluster[cluster.owner("{k}")].ask(Get((KEY,), claims=(7,))).fields.claimed
    cluster.down(cluster.owner("{k}"))
    assert cluster[cluster.owner("{k}")].ask(with_record(version)).fields.versions[0] > version
    cluster.down(cluster.owner("{k}"))
    assert cluster[cluster.owner("{k}")].ask(Get((RECORD,))).body == b"r"


def test_a_record_in_another_slot_is_refused(memory: Memory) -> None:
    assert memory.cluster["n1"].ask(with_record(1, b"\0other")).status is Status.BAD_REQUEST


def test_a_tag_can_be_put_in_any_slot() -> None:
    keys = [f"\0{{{tag_in_slot(str(slot), slot)}}}".encode() for slot in range(SLOTS)]
    assert [*map(slot_of, keys)] == [*range(SLOTS)]


def test_the_long_records_of_a_batch_take_several_requests(memory: Memory) -> None:
    record = Attachment(RECORD, bytes(claims.MAX_ATTACHED_BYTES // 2), None)
    entry = claims.Entry(claims.Claim(memory.api, "{k}"), b"", RAW, record)
    assert [*map(len, claims.group_into_requests([entry] * 3))] == [2, 1]


def test_a_claim_that_moves_during_an_invalidation_is_deleted(memory: Memory) -> None:
    claim = claims.Claim(memory.api, "{k}old")
    memory.run(claims.take(memory.api, [claim]))
    invalidation = scans.delete_group(memory.api, "{k}")

    def move_before_the_delete() -> Any:
        for step in invalidation:
            if kind_of(step) is Kind.DELETE_PREFIX and claim.key == "{k}old":
                assert (yield from claim.move_to("{k}new", is_exclusive=False))
            yield step

    memory.run(move_before_the_delete())
    assert claim.key == "{k}new"
    assert claim.encoded_key not in memory.entries
