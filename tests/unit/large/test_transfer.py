"""Large values on three nodes in memory, step by step, on a clock that the tests move."""

from __future__ import annotations

import os
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, failed, joined
from tests.harness.memory_node import calls
from tests.harness.small_chunks import small_chunks
from tiercluster.calls import api, files, scans
from tiercluster.cluster.protocol.messages import Delete, Kind, Mode, Request, Status, StatusQuery
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.routing import SLOTS, Router
from tiercluster.cluster.session.operations import GetOp, MapOp, Operation, StoreOp
from tiercluster.cluster.session.steps import Pause, Procedure, Step, run, with_deadline
from tiercluster.errors import DeadlineExceeded, SerializationError, Unavailable, ValueTooLarge
from tiercluster.large import transfer
from tiercluster.large.chunks import Manifest
from tiercluster.large.transfer import ChunkGetOp, ChunkStoreOp
from tiercluster.node.entries import chunks, collector, store, tiering
from tiercluster.node.entries.packed import PackedEntries
from tiercluster.node.replication import backfill, stream
from tiercluster.node.settings import NodeSettings, TierSettings
from tiercluster.values.serialization import ENVELOPE, MANIFEST, NO_METADATA, RAW, in_envelope

CHUNK = 10_000
SOON_S = 1.6  # a round of the collectors, and the tick after it
MIB = 2**20


def value(seed: int, size: int = 20 * CHUNK) -> bytes:
    return Random(seed).randbytes(size)


class Three:
    """``before`` is called with each operation, and may raise its error."""

    def __init__(self, replicas: int = 2, nodes: int = 3, cold_bytes: int = 64 * MIB) -> None:
        self.now = 100.0
        joins = [replace(joined(f"n{n + 1}"), replicas=replicas) for n in range(nodes)]
        self.cluster = MemoryCluster(joins, lambda: self.now, cold=TierSettings(cold_bytes, 15))
        self.api = calls()
        self.steps: list[Step] = []
        self.before: Callable[[Operation], object] = lambda operation: None
        self.wait(0.3)

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.1)):
            self.now += 0.1
            self.cluster.turn()

    def run(self, procedure: Procedure[Any]) -> Any:
        return run(procedure, self._carry_out)

    def _carry_out(self, step: Step) -> None:
        self.steps.append(step)
        if isinstance(step, Pause):
            self.now += step.seconds
            return
        assert isinstance(step, Operation)
        self.before(step)
        if self.now >= step.until:
            raise DeadlineExceeded("too late")
        step.router = Router(self.cluster.map)
        if not isinstance(step, MapOp):
            self.send(step, range(len(step.keys)))

    def send(self, operation: Operation, indices: range) -> None:
        for index in indices:
            owner = operation.node or Router(self.cluster.map).owner_of(operation.keys[index])
            operation.answered_by = owner or ""
            reply = self.cluster[operation.answered_by].ask(*operation.build_request((index,)))
            assert reply.status is Status.OK, reply
            assert not operation.read_reply((index,), reply)

    def once_before(self, kind: type, do: Callable[[], object], skip: int = 0) -> None:
        def before(operation: Operation) -> None:
            nonlocal skip
            if type(operation) is kind and (skip := skip - 1) == -1:
                do()

        self.before = before

    def set(self, key: str, data: Any, ttl: float | None = None, *tags: str) -> bool:
        return bool(self.run(self.api.set(key, data, ttl, tags)))

    def get(self, key: str) -> Any:
        return self.run(self.api.get(key, None))

    def statuses(self) -> list[NodeStatus]:
        running = [node for node in self.cluster.nodes.values() if node.is_running]
        return [decode_status(node.ask(StatusQuery()).fields) for node in running]

    def held(self, tier: str = "cold") -> int:
        return sum(status.tier(tier).entries for status in self.statuses())

    def count(self, counter: str) -> int:
        return sum(status.count(counter) for status in self.statuses())

    def chunk_keys(self) -> list[bytes]:
        return [key for step in self.steps if type(step) is ChunkStoreOp for key in step.keys]

    def remove(self, encoded_key: bytes) -> None:
        self.cluster[Router(self.cluster.map).owner_of(encoded_key) or ""].ask(
            Delete((encoded_key,))
        )


Make = Callable[..., Three]


@pytest.fixture
def make() -> Iterator[Make]:
    made: list[Three] = []
    clocks = [(module, "monotonic", lambda: made[-1].now) for module in (api, transfer)]
    shorter = (transfer, "LEASE_S", 2.0), (transfer, "RENEW_S", 1.0)
    ids = transfer, "os", SimpleNamespace(urandom=Random(0).randbytes)
    with small_chunks(CHUNK, *clocks, *shorter, ids, (collector, "READER_S", 2.0)):
        yield lambda *args, **more: made.append(Three(*args, **more)) or made[-1]


@pytest.fixture
def three(make: Make) -> Three:
    return make()


# --- where chunks are, and when they leave --------------------------------------------------------


def test_chunks_are_on_the_disks_of_all_nodes_and_never_in_memory(three: Three) -> None:
    three.set("k", value(1))
    for _ in range(4):
        assert three.get("k") == value(1)
    assert all(status.tier("cold").entries for status in three.statuses())
    assert (three.held("hot"), three.held("warm"), three.held()) == (2, 0, 2 * 21)


ENDS: dict[str, Callable[[Three], object]] = {
    "a small value": lambda three: three.set("k", 1),
    "a delete": lambda three: three.run(three.api.delete("k", None)),
    "a prefix delete": lambda three: three.run(scans.delete_prefix(three.api, "k")),
    "a shorter life": lambda three: three.run(three.api.touch("k", 0.1)),
    "its tag": lambda three: three.run(three.api.tags.invalidate("t")),
    "the loss of a chunk": lambda three: three.remove(three.chunk_keys()[0]),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("end", ENDS)
def test_all_copies_of_the_chunks_leave_however_their_value_ends(three: Three, end: str) -> None:
    three.set("k", value(1), None, "t")
    three.set("other", value(2), None, "u")
    ENDS[end](three)
    three.wait(3.5)
    assert three.held() == three.count("chunks_held") == 2 * 21
    assert three.get("other") == value(2)


def test_a_touch_prolongs_the_whole_value(three: Three) -> None:
    three.set("k", value(1), 0.5)
    three.run(three.api.touch("k", 60))
    three.wait(SOON_S)
    assert three.get("k") == value(1)


def test_a_value_leaves_all_nodes_when_its_only_copies_on_one_are_lost(make: Make) -> None:
    three = make(replicas=1)
    key = three.cluster.key_of("n1")
    three.set(key, value(1, 60 * CHUNK))
    three.cluster.restart("n2")
    three.wait(8)
    assert three.held() == 0
    assert (three.get(key), three.run(three.api.exists(key))) == (None, False)


def test_the_chunks_of_a_writer_that_crashed_leave_after_its_lease(three: Three) -> None:
    def crash() -> None:
        raise GeneratorExit

    three.once_before(ChunkStoreOp, crash, skip=2)
    with pytest.raises(GeneratorExit):
        three.set("k", value(1))
    three.wait(3)
    assert three.held() > 0
    three.wait(2 + SOON_S)
    assert three.held() == 0


def test_a_slow_writer_keeps_its_chunks_and_one_that_stalls_is_told(three: Three) -> None:
    three.before = lambda operation: type(operation) is ChunkStoreOp and three.wait(0.7)
    assert three.set("k", value(1)) is True
    assert three.get("k") == value(1)
    three.once_before(transfer.InspectOp, lambda: three.wait(5.1))
    assert three.set("k", value(2)) is False
    assert three.get("k") is None


@pytest.mark.parametrize(("pause_s", "is_kept"), [(7, True), (10, False)])
def test_a_file_may_pause_for_longer_than_a_lease_but_not_for_ever(
    make: Make, monkeypatch: pytest.MonkeyPatch, pause_s: float, is_kept: bool
) -> None:
    monkeypatch.setattr(files, "MAX_PAUSE_S", 5.0)
    one = make(nodes=1, replicas=1)
    file = one.run(files.open_file(one.api, "k", "wb", None, (), 0))
    for seconds in (7, pause_s):  # after the lease was taken, and after it was renewed
        one.run(file.write(value(1)))
        one.now += seconds
    one.wait(SOON_S)
    assert bool(one.held()) is is_kept
    with nullcontext() if is_kept else pytest.raises(Unavailable, match="paused for too long"):
        one.run(file.commit())
    assert one.get("k") == (2 * value(1) if is_kept else None)


def test_a_small_value_is_opened_with_one_request(three: Three) -> None:
    three.set("k", b"small")
    three.steps.clear()
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    assert (three.run(file.read(-1)), len(three.steps)) == (b"small", 1)


def test_a_manifest_is_not_stored_after_the_lease_may_have_ended(three: Three) -> None:
    three.once_before(StoreOp, lambda: three.wait(5.1), skip=1)
    with pytest.raises(DeadlineExceeded):
        three.set("k", value(1))


def test_chunks_stay_while_the_tier_with_their_manifest_is_out(make: Make) -> None:
    three = make(replicas=1)
    three.set(three.cluster.key_of("n1"), value(1))
    three.cluster.commit(failed("n1/hot"))
    three.wait(SOON_S)
    assert three.held() == 21


def test_more_values_and_chunks_than_one_round_takes_leave_in_several(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in ((collector, "ROUND_VALUES"), (collector, "MAX_ASKED")):
        monkeypatch.setattr(module, name, 1)
    monkeypatch.setattr(chunks, "STEP_CHUNKS", 5)
    three.set("stays", value(1))
    three.set("k", value(2))
    three.set("k", 1)
    three.wait(6)
    assert three.held() == 2 * 21


# --- faults ---------------------------------------------------------------------------------------


def test_a_value_is_written_and_read_beside_a_disk_that_is_out(three: Three) -> None:
    three.set("before", value(1))
    three.cluster.commit(failed("n1/cold"))
    assert three.set("after", value(2)) is True
    three.wait(SOON_S)
    assert (three.get("before"), three.get("after")) == (value(1), value(2))
    assert three.held("hot") <= 4


def test_a_node_without_a_disk_is_not_sent_all_chunks_again_and_again(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "NO_ROOM_S", 0.1)
    three.set("k", value(1))
    three.cluster.commit(failed("n1/cold"))
    three.wait(1.2)
    before = three.count("backfilled_entries")
    three.wait(1.2)
    assert three.count("backfilled_entries") == before


def test_a_node_without_a_disk_is_backfilled_again_once_the_large_values_have_gone(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "NO_ROOM_S", 0.1)
    monkeypatch.setattr(tiering, "CHUNKS_AGAIN_S", 2.0)
    three.cluster.commit(failed("n1/cold"))
    three.set("k", value(1))
    three.set("k", 1)
    three.wait(4)
    assert three.count("slots_to_backfill") == three.count("backfill_waits_for_room") == 0


def test_a_node_without_a_disk_is_backfilled_with_the_small_values_once(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "NO_ROOM_S", 0.1)
    monkeypatch.setattr(backfill, "PORTION", 8)
    small = {f"small{number}": number for number in range(150)}
    three.run(three.api.set_many(small, None))
    three.set("k", value(1, 60 * CHUNK))
    three.cluster.commit(failed("n1/cold"))
    three.cluster.restart("n1")
    three.cluster.commit(replace(failed("n1/cold", 2), id="again"))
    three.wait(3)
    before = three.count("backfilled_entries")
    assert three.statuses()[0].tier("cold").entries == 0
    assert three.held("hot") >= 2 * (len(small) + 1)
    assert three.count("backfill_waits_for_room") == 1
    three.wait(1.2)
    assert (three.count("backfilled_entries"), three.get("k")) == (before, value(1, 60 * CHUNK))


def test_the_chunks_of_a_lost_disk_are_struck_off_in_several_turns() -> None:
    table = chunks.ChunkTable(PackedEntries(NodeSettings()))
    for number in range(chunks.STEP_CHUNKS + 1):
        table.add(transfer.chunk_key(transfer.lease_key(bytes(16)), number), b"\0k")
    for left in (1, 0):
        table.evict(bytes(SLOTS), ())
        assert len(table) == left


def test_a_value_that_no_disk_takes_ends_the_old_one(make: Make) -> None:
    three = make(replicas=1)
    three.set(key := three.cluster.key_of("n2"), "old")
    three.cluster.commit(failed("n1/cold"))
    assert (three.set(key, value(1, 60 * CHUNK)), three.get(key)) == (False, None)
    with pytest.raises(Unavailable, match="no disk"):
        three.run(three.api.stored_once(Mode.ADD, key, value(1, 60 * CHUNK), None))


def test_a_write_that_lost_a_chunk_on_the_way_is_not_acknowledged(three: Three) -> None:
    three.once_before(ChunkStoreOp, lambda: three.remove(three.chunk_keys()[0]), skip=1)
    assert three.set("k", value(1)) is False
    assert three.api.swallowed.counts() == {"Unavailable": 1}


def test_a_missing_chunk_is_a_miss_for_every_read_and_an_add_takes_its_place(three: Three) -> None:
    three.set("k", value(1))
    three.once_before(ChunkGetOp, lambda: three.remove(three.chunk_keys()[-1]))
    assert three.get("k") is None
    assert three.run(three.api.ttl("k")) is None
    with pytest.raises(KeyError):
        three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    assert three.run(three.api.stored_once(Mode.ADD, "k", value(2), None)) is True
    assert three.get("k") == value(2)


def test_the_size_of_a_large_value_is_that_of_its_chunks(three: Three) -> None:
    three.set("k", value(1))
    stored = three.run(three.api.describe("k"))
    assert (stored.size_bytes, stored.is_large) == (len(value(1)), True)


def test_a_small_add_takes_the_place_of_a_value_that_lacks_a_chunk(three: Three) -> None:
    three.set("k", value(1))
    assert three.run(three.api.add("k", 1, None)) is False
    three.remove(three.chunk_keys()[-1])
    assert three.run(three.api.add("k", 1, None)) is True


def test_a_large_add_takes_the_place_of_an_invalidated_value(three: Three) -> None:
    three.run(three.api.set("k", 1, None, ["t"]))
    three.run(three.api.tags.invalidate("t"))
    assert three.run(three.api.add("k", value(1), None)) is True


def test_a_reader_finishes_the_value_that_it_began_or_gets_the_newer_one(three: Three) -> None:
    def overwrite(seed: int, wait_s: float) -> None:
        three.before = lambda operation: None
        three.set("k", value(seed))
        three.wait(wait_s)

    three.api = calls(timeout=10)
    three.set("k", value(1))
    three.once_before(ChunkGetOp, lambda: overwrite(2, SOON_S))
    assert three.get("k") == value(1)
    three.once_before(ChunkGetOp, lambda: overwrite(3, 2 + SOON_S))
    item = three.run(three.api.gets("k"))
    assert item.value == value(3)
    assert three.run(three.api.stored_once(Mode.CAS, "k", 1, None, item.version))


def test_a_file_that_is_read_slowly_keeps_its_value_after_an_overwrite(three: Three) -> None:
    three.set("k", value(1))
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    three.set("k", 1)
    for at in range(4):
        assert three.run(file.read(1)) == value(1)[at : at + 1]
        three.wait(1.1)
    assert three.run(file.read(-1)) == value(1)[4:]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("error", [Unavailable, CancelledError])
def test_a_file_whose_read_has_failed_skips_nothing_and_goes_on_after_a_seek(
    three: Three, error: type[BaseException]
) -> None:
    def fail(operation: Operation) -> None:
        if type(operation) is ChunkGetOp and file.position:
            three.now += 1
            raise error("for a moment")

    three.set("k", value(1))
    file = three.run(files.open_file(three.api, "k", "rb", None, (), 0))
    three.before = fail
    with pytest.raises(error):
        three.run(file.read(-1))
    three.before = lambda operation: None
    file.seek(0, os.SEEK_CUR)  # as `tell` does
    with pytest.raises(Unavailable, match="seek"):
        three.run(file.read(-1))
    file.seek(0, os.SEEK_SET)
    assert three.run(file.read(-1)) == value(1)


def test_a_reader_that_is_always_outrun_says_so(three: Three) -> None:
    def overwrite(operation: Operation) -> None:
        if type(operation) is ChunkGetOp:
            three.remove(operation.keys[0])
            three.set("k", value(1, 9 * CHUNK))

    three.set("k", value(1, 9 * CHUNK))
    three.before = overwrite
    with pytest.raises(Unavailable, match="overwritten faster"):
        three.get("k")


def test_the_timeout_limits_the_time_without_progress(three: Three) -> None:
    def one_a_second(operation: Operation) -> None:
        if isinstance(operation, ChunkStoreOp | ChunkGetOp):
            three.send(operation, range(1))
            three.wait(1.1)

    def silent(operation: Operation) -> None:
        if type(operation) is ChunkStoreOp:
            three.wait(0.1)
            raise Unavailable("shedding load")

    three.before, data = one_a_second, value(1, 9 * CHUNK)
    assert three.set("k", data, None, "a tag, for which the call has one deadline")
    assert three.run(with_deadline(three.now + 1, three.api.get("k", None))) == data
    three.before, began = silent, three.now
    with pytest.raises(Unavailable):
        three.set("k", data)
    assert 0.8 < three.now - began < 1.2


# --- full disks -----------------------------------------------------------------------------------


def test_a_value_that_the_disks_could_never_hold_is_refused_unsent(make: Make) -> None:
    three = make(cold_bytes=MIB)
    three.set("k", "old")
    with pytest.raises(ValueTooLarge, match="larger --cold"):
        three.set("k", bytes(MIB * 5 // 4))
    assert (three.chunk_keys(), three.get("k")) == ([], "old")
    assert three.set("k", value(1, MIB))


def test_a_full_disk_evicts_whole_values_even_if_their_chunks_lie_mixed(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=4 * MIB)
    opened = [one.run(files.open_file(one.api, f"k{n}", "wb", None, (), 0)) for n in range(10)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer, "MAX_WINDOW", 1)
        for at in range(36):
            for file in opened:
                one.run(file.write(value(at, CHUNK)))
    for file in opened:
        one.run(file.commit())
    assert one.set("new", value(1, 100 * CHUNK))
    kept = [n for n in range(10) if one.run(one.api.exists(f"k{n}"))]
    assert len(kept) >= 5
    assert one.count("large_values_evicted") == 10 - len(kept) > 0


def test_a_value_is_not_evicted_under_its_writer_for_those_that_were_read(make: Make) -> None:
    one = make(nodes=1, replicas=1, cold_bytes=2 * MIB)
    for seed in range(5):
        one.set(f"k{seed}", value(seed, 36 * CHUNK))
        one.get(f"k{seed}")
    one.wait(SOON_S)
    assert one.set("new", value(9, 150 * CHUNK))


def test_a_file_that_is_left_open_does_not_push_out_every_other_value(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "MAX_WINDOW", 1)
    one = make(nodes=1, replicas=1, cold_bytes=4 * MIB)
    filler = [(number, value(number, CHUNK)) for number in range(330)]

    def fill(some: list[tuple[int, bytes]]) -> None:  # with entries that are no large values
        keys = [b"\0filler%d" % number for number, _ in some]
        one.send(ChunkStoreOp(keys, [data for _, data in some]), range(len(some)))

    fill(filler)
    one.run(one.run(files.open_file(one.api, "open", "wb", None, (), 0)).write(bytes(CHUNK)))
    fill([(number + 1000, data) for number, data in filler[:220]])
    for seed in range(6):
        assert one.set(f"k{seed}", value(seed, 9 * CHUNK))
    one.wait(SOON_S)
    assert one.count("large_values_evicted") <= 1


@pytest.mark.slow
def test_a_value_that_is_read_outlasts_those_that_are_not(make: Make) -> None:
    three = make(cold_bytes=MIB)
    three.set("read", value(0))
    for seed in range(1, 15):
        assert three.get("read") == value(0)
        three.set(f"k{seed}", value(seed))
    assert (three.get("k1"), three.get("k14")) == (None, value(14))


# --- small values beside large ones ---------------------------------------------------------------


def store_at_n1(three: Three, start: int, *, is_chunk: bool) -> Status | None:
    """None: the answer has to wait."""
    keys = (three.api.space.encode_key(three.cluster.key_of("n1", start)),)
    small = StoreOp(Mode.SET, keys, (b"small",), bytes((RAW,)), None)
    write = ChunkStoreOp(keys, (value(start, CHUNK),)) if is_chunk else small
    node, rid = three.cluster["n1"], next(three.cluster.rids)
    version, deadline_ms = three.cluster.map.version, int(three.now * 1000) + 1000
    fields, body = write.build_request((0,))
    node.receive(
        b"one", Request(Kind.STORE, rid, version, deadline_ms, bytes(8), False, fields, body)
    )
    three.cluster.turn()
    return next((reply.status for _, reply in node.outgoing if reply.rid == rid), None)


@pytest.mark.parametrize("slow", [["n1"], ["n2", "n3"]], ids=["the owner's", "the replicas'"])
def test_small_writes_do_not_wait_for_disks_that_are_behind_with_chunks(
    three: Three, monkeypatch: pytest.MonkeyPatch, slow: list[str]
) -> None:
    monkeypatch.setattr(tiering, "FULL_LEAVING_BYTES", CHUNK)
    monkeypatch.setattr(tiering, "MAX_LENT_BYTES", 16 * CHUNK)
    for node in slow:
        monkeypatch.setattr(three.cluster[node], "tell_cold", lambda command: True)
    answers = [store_at_n1(three, 20 * number, is_chunk=True) for number in range(25)]
    assert None in answers
    assert answers[-1] is Status.RETRY
    assert store_at_n1(three, 1000, is_chunk=False) is Status.OK


def test_chunks_leave_room_for_small_writes_on_the_way_to_a_replica(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "MAX_BYTES", 4 * CHUNK)
    monkeypatch.setattr(three.cluster["n1"], "send_peer", lambda *message: True)
    answers = [store_at_n1(three, 20 * number, is_chunk=True) for number in range(20)]
    assert answers[-1] is Status.SHED
    assert store_at_n1(three, 1000, is_chunk=False) is None


# --- hostile bytes --------------------------------------------------------------------------------


def put_raw(three: Three, key: str, data: bytes) -> None:
    three.run(three.api.put_entry(three.api.space.encode_key(key), None, ENVELOPE, data))


def test_a_manifest_under_another_key_reads_nothing(three: Three) -> None:
    three.set("s", value(1))
    read = GetOp((three.api.space.encode_key("s"),))
    three.send(read, range(1))
    put_raw(three, "k", read.datas[0] or b"")
    assert three.get("k") is None


def test_a_manifest_that_lies_costs_little_and_spoils_no_other_value(three: Three) -> None:
    three.set("good", value(1))
    put_raw(
        three, "huge", in_envelope(Manifest(RAW, 2**61, 1, bytes(16)).pack(), MANIFEST, NO_METADATA)
    )
    put_raw(three, "cut", in_envelope(b"x", MANIFEST, NO_METADATA))
    found: dict[str, Any] = {}
    with pytest.raises(SerializationError):
        three.run(three.api.get_many(["cut", "huge", "good"], found))
    assert found == {"good": value(1)}


def test_a_chunk_that_names_no_valid_key_is_removed(three: Three) -> None:
    heads = [b"", b"\xff\xff", b"\0\1\xff", b"\0\xca\xc8" + bytes(201)]
    keys = [transfer.chunk_key(transfer.lease_key(bytes([n]) * 16), 0) for n in range(4)]
    three.send(ChunkStoreOp(keys, heads), range(4))
    three.wait(SOON_S)
    assert three.held() == 0


def test_tiny_chunks_cannot_take_many_times_their_size_in_memory(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "MIN_TABLE_BYTES", 0)
    one = make(nodes=1, replicas=1, cold_bytes=MIB)
    leases = [transfer.lease_key(number.to_bytes(16)) for number in range(100)]
    one.send(ChunkStoreOp([lease + b":0" for lease in leases], [b""] * 100), range(100))
    assert 0 < one.count("chunks_held") == one.held() < 20
    one.wait(0.2)
    assert one.count("large_values_evicted") > 80
