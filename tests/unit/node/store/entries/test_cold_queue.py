"""Work for the cold process is bounded, and overload is not failure."""

from __future__ import annotations

import gc
import math
import random
from dataclasses import replace

import pytest

from tests.unit.node.shard_world import ShardUnderTest, counter, key, noise, only
from tests.unit.node.shard_world import settings as node_settings
from tiercluster.cluster.protocol.messages import Delete, Get, Incr, Status, Store, Stored
from tiercluster.node import memory_budget
from tiercluster.node.common.cold_messages import (
    MAX_DISK_SILENCE_S,
    ColdActivity,
    ColdClose,
    ColdDied,
    ColdRead,
    ColdWrite,
)
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.common.messages import TierTripped
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.disk_activity import MAX_OPERATION_S, MAX_SILENCE_S, DiskActivity
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.block_reads import ENTRIES_PER_TURN
from tiercluster.node.store.entries.cold_queue import MAX_BATCH_ENTRIES, MAX_READS_IN_FLIGHT
from tiercluster.operations.operations import UNSTORED, Mode
from tiercluster.tiermap import Tier
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.envelopes import encode_claim


def on_disk(count: int) -> ShardUnderTest:
    """Keys 0 to count - 1, each in a block of its own, and no other tier that takes anything."""
    world = only(Tier.COLD)
    for number in range(count):
        assert world.store(number, b"v")
    return world


def failed_reads(world: ShardUnderTest) -> int:
    breaker = world.shard.tier_health.tiers[COLD].breaker
    # A closed breaker shows no counts.
    return breaker._count_in_window(is_write=False).failures  # noqa: SLF001


def trips(world: ShardUnderTest) -> list[tuple[Tier, FailureKind]]:
    return [(trip.tier, trip.kind) for trip in world.reported(TierTripped)]


@pytest.mark.parametrize("bytes_per_s", [125e6, 150 * 4096])
def test_a_late_read_waits_for_a_disk_that_is_working(bytes_per_s: float) -> None:
    world = on_disk(1)
    world.hold_cold = True
    rid = world.send(Get((key(0),)), deadline=world.now + 1)
    world.work(MAX_OPERATION_S + 5, bytes_per_s)
    assert rid not in world.answers
    world.release_cold()
    assert (world.answers[rid][2], failed_reads(world), trips(world)) == (b"v", 0, [])


def test_a_read_that_is_stuck_on_an_idle_disk_misses_although_the_disk_is_alive() -> None:
    world = on_disk(1)
    world.hold_cold = True
    rid = world.send(Get((key(0),)), deadline=world.now + 1)
    world.work(MAX_SILENCE_S + 0.5, bytes_per_s=0.0)
    assert world.answers[rid][1].sizes == (-1,)
    world.work(MAX_OPERATION_S / 2, bytes_per_s=0.0)
    assert (failed_reads(world), trips(world)) == (0, [])


@pytest.mark.parametrize(
    ("has_last_copies", "limit_s"), [(False, MAX_DISK_SILENCE_S), (True, MAX_SILENCE_S)]
)
def test_reads_of_a_silent_disk_miss_long_before_it_is_taken_out(
    has_last_copies: bool, limit_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskActivity, "has_last_copies", has_last_copies)
    world = on_disk(2)
    world.hold_cold = True
    first = world.send(Get((key(0),)), deadline=world.now + 1)
    patient = world.send(Get((key(1),)), deadline=world.now + 30)
    world.tick(limit_s - 0.1)
    assert first not in world.answers
    assert world.shard.is_worth_waiting_for(world.now)
    world.tick(0.2)
    assert not world.shard.is_worth_waiting_for(world.now)
    later = world.send(Get((key(0),)), deadline=world.now + 1)
    world.tick()
    assert [world.answers[rid][1].sizes for rid in (first, later)] == [(-1,), (-1,)]
    assert (failed_reads(world), trips(world)) == (0, [])
    world.hold_cold = False
    world.run()
    assert (world.answers[patient][2], world.get(0)) == (b"v", b"v")


@pytest.mark.parametrize("recovers", [True, False])
def test_a_patient_read_waits_although_the_disk_has_long_been_silent(
    recovers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskActivity, "has_last_copies", True)
    world = on_disk(2)
    world.hold_cold = True
    world.send(Get((key(0),)), deadline=world.now + 1)
    world.tick(9.0)

    patient = world.send(Get((key(1),)), deadline=world.now + 15)
    world.tick(5.0)
    assert patient not in world.answers

    if recovers:
        world.release_cold(2)
    world.tick(1.0)
    assert world.answers[patient][1].sizes == ((1,) if recovers else (-1,))


def test_a_fill_is_declined_and_not_retried_while_a_silent_disk_has_its_entry() -> None:
    world = on_disk(1)
    world.hold_cold = True
    world.send(Get((key(0),)), deadline=world.now + 1)
    world.tick(MAX_SILENCE_S + 0.2)
    claim = encode_claim(1)
    add = Store(int(Mode.ADD), (key(0),), (len(claim),), bytes([ENVELOPE]), (None,))
    plain = world.send(add, claim, deadline=world.now + 1)
    fill = world.send(replace(add, is_fill=True), claim, deadline=world.now + 1)
    world.tick()
    assert world.answers[plain][0] is Status.RETRY
    assert world.answers[fill][:2] == (Status.OK, Stored((UNSTORED,)))
    world.hold_cold = False
    world.run()
    assert world.get(0) == b"v"


@pytest.mark.parametrize("has_last_copies", [False, True])
@pytest.mark.parametrize("hangs", ["the disk", "a command", "a flush"])
def test_a_hung_disk_is_taken_out_later_if_it_has_last_copies(
    hangs: str, has_last_copies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait(seconds: float) -> None:
        if hangs == "the disk":
            world.tick(0.25, round(seconds * 4))
        elif hangs == "a command":
            world.work(seconds)
        else:
            world.work(0.25, longest_s=limit_s - 1 if seconds > 1 else limit_s)

    monkeypatch.setattr(DiskActivity, "has_last_copies", has_last_copies)
    limit_s = (MAX_SILENCE_S if hangs == "the disk" else MAX_OPERATION_S) * (
        4 if has_last_copies else 1
    )
    world = on_disk(1)
    world.hold_cold = hangs != "a flush"
    world.send(Get((key(0),)))
    wait(limit_s - 0.5)
    assert trips(world) == []
    wait(1)
    assert trips(world) == [(Tier.COLD, FailureKind.TIMEOUT)]
    assert world.get(0) is None


def test_the_reads_of_one_request_go_to_the_disk_in_one_message() -> None:
    world = on_disk(20)
    world.hold_cold = True
    rid = world.send(Get(tuple(map(key, range(20)))))
    (read,) = world.cold_waiting
    assert isinstance(read, ColdRead)
    assert len(read.numbers) == 20
    world.release_cold()
    assert world.answers[rid][2] == b"v" * 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("portion_s", "deadline_s", "portions"),
    [(0.1, 60.0, 20), (0.2, 1.0, 3), (0.3, 60.0, 20)],
    ids=["all of them", "for half of its time", "from a late disk"],
)
def test_a_request_for_thousands_of_entries_on_disk_gets_them_all(
    portion_s: float, deadline_s: float, portions: int
) -> None:
    world, count = only(Tier.COLD), 20 * ENTRIES_PER_TURN
    keys = tuple(map(key, range(count)))
    world.ask(Store(0, keys, (1,) * count, bytes(count), (None,)), b"v" * count)
    world.hold_cold = True
    began, rid = world.now, world.send(Get(keys), deadline=world.now + deadline_s)
    while rid not in world.answers:
        assert len(world.cold_waiting) < MAX_READS_IN_FLIGHT  # others get their turn
        world.shard.cold_answer(ColdActivity(portion_s), world.now)
        world.tick(portion_s)
        world.release_cold(MAX_READS_IN_FLIGHT)
    assert world.answers[rid][2] == b"v" * portions * ENTRIES_PER_TURN
    assert world.now - began == pytest.approx(max(portions, 1) * portion_s)
    # A leak would show only after thousands of such requests.
    assert world.shard._reads._waiting == world.shard._reads._held_bytes == 0  # noqa: SLF001


def test_no_more_than_a_window_is_in_flight_and_the_rest_waits() -> None:
    world = on_disk(MAX_READS_IN_FLIGHT + 10)
    world.hold_cold = True
    rids = [world.send(Get((key(number),))) for number in range(MAX_READS_IN_FLIGHT + 10)]
    assert len(world.cold_waiting) == MAX_READS_IN_FLIGHT
    world.hold_cold = False
    world.run()
    assert all(world.answers[rid][2] == b"v" for rid in rids)


def test_a_change_reads_its_entry_ahead_of_the_queued_reads() -> None:
    world = on_disk(MAX_READS_IN_FLIGHT + 2 * MAX_BATCH_ENTRIES + 1)
    world.hold_cold = True
    reads = [
        world.send(Get((key(number),)))
        for number in range(MAX_READS_IN_FLIGHT + 2 * MAX_BATCH_ENTRIES)
    ]
    change = world.send(Delete((key(MAX_READS_IN_FLIGHT + 2 * MAX_BATCH_ENTRIES),)))
    world.release_cold(MAX_READS_IN_FLIGHT)
    world.release_cold()
    assert (change in world.answers, reads[-1] in world.answers) == (True, False)


def test_a_change_whose_entry_is_read_after_its_deadline_is_not_applied() -> None:
    world = only(Tier.COLD)
    world.store("n", b"5")
    world.hold_cold = True
    rid = world.send(Incr(key("n"), 1, 100, None), deadline=world.now + 1)
    world.work(1.5)
    world.hold_cold = False
    world.run()
    assert (world.answers[rid][0], world.get("n")) == (Status.RETRY, b"5")


def test_a_value_that_only_a_failing_disk_took_is_not_stored_and_the_old_one_is_gone() -> None:
    world = only(Tier.COLD)
    world.store("k", b"old")
    world.cold.failing = FailureKind.IO_ERROR
    refused = world.send(Store(0, (key("k"),), (1,), b"\0", (None,)), b"v")
    world.tick(0.03, 30)
    assert world.answers[refused][1] == Stored((0,))
    world.cold.failing = None
    world.recover(Tier.COLD, keep=True)
    assert world.get("k") is None


def test_a_full_inbox_of_the_cold_process_does_not_count_against_the_tier() -> None:
    world = on_disk(30)
    world.hold_cold = True
    rids = [world.send(Get((key(number),))) for number in range(30)]
    while world.cold_waiting:
        world.shard.cold_queue.not_sent(world.cold_waiting.popleft(), world.now)
        world.run()
    assert all(world.answers[rid][0] is Status.RETRY for rid in rids)
    assert failed_reads(world) == 0
    world.hold_cold = False
    assert world.get(0) == b"v"


def test_the_death_of_the_cold_process_ends_all_waiting_reads() -> None:
    world = on_disk(1)
    world.hold_cold = True
    rid = world.send(Get((key(0),)))
    world.shard.cold_answer(ColdDied("killed by signal 9"), world.now)
    world.run()
    assert world.answers[rid][1].sizes == (-1,)
    tripped = world.reported(TierTripped)[-1]
    assert isinstance(tripped, TierTripped)
    assert tripped.kind is FailureKind.DEAD


@pytest.mark.parametrize(("bytes_per_s", "is_saturated"), [(0.0, False), (125e6, True)])
def test_only_a_disk_under_load_is_saturated(bytes_per_s: float, is_saturated: bool) -> None:
    world = on_disk(1)
    world.hold_cold = True
    world.send(Get((key(0),)))
    world.work(8, bytes_per_s)
    read = world.cold_waiting.popleft()
    world.shard.cold_answer(replace(world.cold.do(read), took_s=0.4), world.now)
    stats = world.shard.stats(world.now)
    counters = dict(stats.counters)
    assert counters["disk_saturated"] == int(is_saturated)
    assert counters["disk_bytes_per_second"] == pytest.approx(bytes_per_s, rel=0.1)
    world.tick(1.0)
    assert not dict(world.shard.stats(world.now).counters)["disk_saturated"]


def test_a_silent_disk_is_reported_as_stuck_until_it_answers() -> None:
    world = on_disk(1)
    world.hold_cold = True
    world.send(Get((key(0),)))
    assert not dict(world.shard.stats(world.now).counters)["disk_stuck"]
    assert dict(world.shard.stats(world.now + MAX_DISK_SILENCE_S).counters)["disk_stuck"]
    world.work(MAX_DISK_SILENCE_S, 125e6)
    assert not dict(world.shard.stats(world.now).counters)["disk_stuck"]


@pytest.mark.parametrize(("bytes_per_s", "is_stuck"), [(0.0, True), (125e6, False)])
def test_a_late_commit_is_reported_as_stuck_only_if_the_disk_does_nothing_else(
    bytes_per_s: float, is_stuck: bool
) -> None:
    """A frozen file system still answers reads, so its disk is not silent."""
    world = on_disk(1)
    world.hold_cold = True
    world.shard.cold_queue.submit(ColdClose, lambda answer, now: None, world.now, math.inf)
    world.work(MAX_DISK_SILENCE_S + 1, bytes_per_s)
    assert dict(world.shard.stats(world.now).counters)["disk_stuck"] == int(is_stuck)


def test_writers_that_are_faster_than_the_disk_wait_for_it_and_lose_nothing() -> None:
    world = ShardUnderTest(node_settings(cold=16 * MiB), is_alone=True)
    world.hold_cold = True
    waiting: list[int] = []
    number = 0
    while not waiting:
        rid = world.send(
            Store(0, (key(number),), (30_000,), b"\0", (None,)), noise(number)[:30_000]
        )
        waiting += [rid] if rid not in world.answers else []
        number += 1
    assert any(isinstance(command, ColdWrite) for command in world.cold_waiting)
    world.hold_cold = False
    world.run()
    assert all(rid in world.answers for rid in waiting)
    assert all(world.get(earlier) == noise(earlier)[:30_000] for earlier in range(number))
    assert counter(world, "dropped_disk_too_slow") == counter(world, "dropped") == 0


def test_no_writer_waits_for_a_silent_disk_while_memory_can_take_its_value() -> None:
    world = ShardUnderTest(is_alone=True)
    world.hold_cold = True
    for n in range(75):
        rid = world.send(Store(0, (key(n),), (30_000,), b"\0", (None,)), noise(n)[:30_000])
    assert rid not in world.answers
    world.tick(MAX_DISK_SILENCE_S + 0.1)
    assert world.send(Store(0, (key(99),), (1,), b"\0", (None,)), b"v") in world.answers


def test_a_writer_waits_no_longer_than_its_deadline_allows() -> None:
    world = ShardUnderTest(is_alone=True)
    world.hold_cold = True
    rids = [
        world.send(Store(0, (key(n),), (30_000,), b"\0", (None,)), noise(n)[:30_000])
        for n in range(75)
    ]
    assert any(rid not in world.answers for rid in rids)
    world.tick(0.1, 12)
    assert all(rid in world.answers for rid in rids)


def burst(world: ShardUnderTest, writers: int, first_key: int = 1000) -> list[int]:
    """So many requests at once, each three times as large as warm."""
    rids = []
    for first in range(first_key, first_key + 100 * writers, 100):
        keys = tuple(key(first + n) for n in range(100))
        values = [noise(first + n) for n in range(100)]
        asked = Store(0, keys, tuple(map(len, values)), bytes(100), (None,))
        rids.append(world.send(asked, b"".join(values), deadline=world.now + 0.2))
    return rids


@pytest.mark.slow
@pytest.mark.parametrize("memory", [(Tier.HOT, Tier.WARM), (Tier.HOT,), (Tier.WARM,)])
def test_many_large_writes_at_once_lose_nothing(memory: tuple[Tier, ...]) -> None:
    world = only(*memory, Tier.COLD, config=node_settings(cold=64 * MiB))
    world.hold_cold = True
    rids = burst(world, 8)
    assert rids[-1] not in world.answers
    world.hold_cold = False
    world.run()
    assert all(rid in world.answers for rid in rids)
    assert world.shard.store.warm.size_bytes <= MiB
    assert all(world.get(number) == noise(number) for number in range(1000, 1800))


@pytest.mark.slow
@pytest.mark.parametrize("below", [(Tier.WARM, Tier.COLD), (Tier.COLD,)])
def test_writers_that_outrun_the_disk_are_refused_before_anything_is_dropped(
    below: tuple[Tier, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_DISK_QUEUE_BYTES", 32 * MiB)
    world = only(Tier.HOT, *below, config=node_settings(cold=64 * MiB))
    world.hold_cold, packed = True, world.shard.store.packed
    rids = []
    for number in range(10):
        rids += burst(world, 1, 100 * number)
        world.shard.cold_answer(ColdActivity(0.11), world.now)  # the disk is slow, but working
        world.tick(0.11)
    assert packed.warm.size_bytes + packed.queued_for_disk.size_bytes < 21 * MiB
    statuses = [world.answers[rid][0] for rid in rids]
    taken = statuses.count(Status.OK)
    assert statuses[taken:] == [Status.RETRY] * (10 - taken) != []
    world.hold_cold = False
    world.run()
    assert all(world.get(number) == noise(number) for number in range(100 * taken))
    assert world.store("later", b"v")


def test_a_large_value_on_its_way_to_the_disk_holds_up_no_other_write() -> None:
    world = ShardUnderTest(node_settings(cold=256 * MiB))
    world.hold_cold = True
    large = random.Random(1).randbytes(5 * MiB)
    assert (
        world.send(Store(0, (key(0),), (len(large),), b"\0", (None,)), large) not in world.answers
    )
    assert world.store("small", b"v")


@pytest.mark.slow
def test_bulk_reads_stay_queued_for_as_long_as_the_disk_answers() -> None:
    world, count = only(Tier.COLD), 25 * ENTRIES_PER_TURN
    keys = tuple(map(key, range(count)))
    world.ask(Store(0, keys, (1,) * count, bytes(count), (None,)), b"v" * count)
    world.hold_cold = True
    *patient, hurried = (
        Get(keys[at : at + ENTRIES_PER_TURN]) for at in range(0, count, ENTRIES_PER_TURN)
    )
    rids = [world.send(asked, deadline=world.now + 30) for asked in patient]
    last = world.send(hurried, deadline=world.now + 1)
    for _ in range(13):
        assert last not in world.answers
        world.work(0.25)
        world.release_cold(MAX_READS_IN_FLIGHT)
    assert [len(world.answers[rid][2]) for rid in (*rids, last)] == [ENTRIES_PER_TURN] * 25


def test_blocks_that_wait_for_the_disk_exceed_warm_only_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory_budget, "MAX_DISK_QUEUE_BYTES", MiB // 2)
    world = ShardUnderTest()
    world.hold_cold = True
    burst(world, 1)
    assert MiB < world.shard.store.warm.size_bytes <= 1.5 * MiB
    assert counter(world, "dropped_disk_too_slow")
    assert counter(world, "slots_to_backfill")


@pytest.mark.slow
def test_a_read_leaves_no_reference_cycle_behind() -> None:
    """The collector's full pass is put off: a cycle that has lived for a while stays for good."""
    world = on_disk(100)
    while gc.collect():  # the finalizers of earlier tests' garbage may release more
        pass
    gc.disable()
    try:
        world.hold_cold = True
        rids = [world.send(Get((key(number),))) for number in range(100)]
        world.hold_cold = False
        world.run()
        assert all(world.answers[rid][2] == b"v" for rid in rids)
        world.hold_cold = True
        world.send(Get((key(0),)))
        world.tick(MAX_DISK_SILENCE_S + 0.1, 2)  # given up
        assert gc.collect() == 0
    finally:
        gc.enable()
