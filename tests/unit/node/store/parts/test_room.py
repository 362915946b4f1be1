"""A full disk: what makes way for a large value, and what a large value makes way for."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from math import inf, nan

import pytest

from tests.harness.memory_parts import PIECE, SOON_S, Make, Nodes, is_write, value
from tiercluster.cluster.protocol.messages import DropValues
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import NO_REQUEST_ID, ColdFailed, ColdSpace
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import RunProbe
from tiercluster.node.common.tasks import Steps
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.recovery import SHRINK_QUIET_S
from tiercluster.node.failover.recovery_table import SHRINK_LIMIT
from tiercluster.node.settings import MiB, TierSettings
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.node.store.parts.collector import Collector
from tiercluster.node.store.parts.room import MAX_COLLECTION_WAIT_S, MAX_LOADING_WAIT_S
from tiercluster.tiermap import Tier
from tiercluster.values.envelopes import Metadata
from tiercluster.values.limits import MAX_COST_S

SIZE = 10 * PIECE  # ten of them fill a MiB


def alone(make: Make, mib: int = 1) -> Nodes:
    memory = TierSettings(MiB, 15)
    return make(nodes=1, replicas=1, cold_bytes=mib * MiB, hot=memory, warm=memory)


def fill(
    nodes: Nodes, name: str, count: int, size: int = SIZE, cost: float | None = None
) -> list[str]:
    keys = [f"{name}{number}" for number in range(count)]
    for number, key in enumerate(keys):
        assert nodes.set(key, value(number, size), cost=cost)
        nodes.now += 0.01
    return keys


def kept(nodes: Nodes, keys: list[str]) -> int:
    return sum(map(nodes.has, keys))


def delete(nodes: Nodes, *keys: str) -> None:
    for key in keys:
        nodes.run(nodes.api.delete(key, None))


def used_bytes(one: Nodes) -> int:
    cold = one.cluster["n1"].cold
    return cold.size_bytes + cold.file_bytes


# --- dead values go first -------------------------------------------------------------------------

ENDS: dict[str, Callable[[Nodes], object]] = {
    "a delete": lambda one: delete(one, "dead"),
    "a small value": lambda one: one.set("dead", 1),
    "its tag": lambda one: one.run(one.api.tags.invalidate("t")),
    "a delete after a read": lambda one: (one.get("dead"), delete(one, "dead")),
}


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
def test_a_value_that_has_just_ended_goes_before_any_live_one(make: Make, end: str) -> None:
    one = alone(make)
    live = fill(one, "live", 9)
    one.set("dead", value(0, SIZE), None, "t", cost=600)
    one.wait(SOON_S)
    ENDS[end](one)
    assert kept(one, live + fill(one, "new", 1)) == 10


@pytest.mark.slow
def test_a_deleted_value_is_found_at_once_among_more_than_a_round_takes(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.store.parts.collector.VALUES_PER_ROUND", 8)
    one = alone(make, 8)
    live = fill(one, "live", 80)  # all that fit beside the ledger
    one.wait(SOON_S)
    for at in (70, 10, 40, 55):
        delete(one, live.pop(at))
        live += fill(one, f"new{at}", 1)
    assert kept(one, live) == 80


@pytest.mark.slow
@pytest.mark.parametrize(("count", "replicas", "others"), [(1, 1, 8), (3, 2, 8)])
def test_overwrites_of_one_key_evict_no_other_if_two_of_its_values_fit(
    make: Make, count: int, replicas: int, others: int
) -> None:
    nodes = make(replicas, count, MiB)
    live = fill(nodes, "live", others)
    for seed in range(20):
        assert nodes.set("k", value(seed, SIZE), cost=600)
        assert nodes.get("k") == value(seed, SIZE)
    assert kept(nodes, live) == others


@pytest.mark.slow
def test_an_evicted_value_leaves_all_nodes_at_once(make: Make) -> None:
    three = make(cold_bytes=MiB)
    keys = fill(three, "k", 20)
    three.wait(0.2)
    assert 10 < kept(three, keys) < 16
    assert three.files() == 2 * 3 * kept(three, keys)


# --- the log and the files ------------------------------------------------------------------------


@pytest.mark.slow
def test_files_take_the_dead_bytes_of_the_log_and_no_live_entry(make: Make) -> None:
    one = alone(make, 8)
    small = fill(one, "small", 300, 3 * PIECE)
    assert used_bytes(one) > 6 * MiB
    delete(one, *(key for key in small if key not in small[::5]))
    large = fill(one, "large", 10, 50 * PIECE)
    assert (kept(one, small), kept(one, large)) == (60, 10)
    assert used_bytes(one) <= 8 * MiB


@pytest.mark.slow
@pytest.mark.parametrize("wait_s", [0, SOON_S])
def test_the_log_takes_the_room_of_dead_files_and_of_no_live_one(make: Make, wait_s: float) -> None:
    one = alone(make, 8)
    live, dead = fill(one, "live", 4, 50 * PIECE), fill(one, "dead", 12, 50 * PIECE, cost=600)
    small = fill(one, "first", 60, 3 * PIECE)
    delete(one, *dead)
    one.wait(wait_s)
    small += fill(one, "small", 140, 3 * PIECE)
    assert (kept(one, small), kept(one, live)) == (200, 4)


@pytest.mark.slow
def test_a_disk_that_is_too_large_waits_only_once_for_a_collector_without_answers(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def never_answered(*asked: object, **how: object) -> Steps[None]:
        yield [lambda done, now: True]

    def write_rows(name: str) -> None:
        for number in range(30):
            data = value(number, PIECE // 2)
            assert nodes.run(nodes.api.set(f"{name}{number}", data, None, (), 3600, True))

    nodes = alone(make)
    fill(nodes, "large", 10)
    nodes.wait(SOON_S)
    monkeypatch.setattr(Collector, "inspect", never_answered)
    write_rows("first")
    nodes.wait(2 * MAX_COLLECTION_WAIT_S)
    evicted = nodes.count("large_values_evicted")
    write_rows("second")
    nodes.wait(MAX_COLLECTION_WAIT_S - 0.1)
    assert nodes.count("large_values_evicted") > evicted > 0
    assert used_bytes(nodes) + nodes.count("persistent_database_bytes") <= MiB


@pytest.mark.slow
def test_overwrites_of_small_values_do_not_push_out_files(make: Make) -> None:
    one = alone(make, 8)
    large = fill(one, "large", 10, 50 * PIECE)
    for _ in range(6):
        small = fill(one, "small", 100, 3 * PIECE)
    assert (kept(one, small), kept(one, large)) == (100, 10)
    assert used_bytes(one) <= 8 * MiB


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(3, 50), (50, 3)], ids=["the log first", "the files first"])
def test_each_gets_half_of_a_disk_that_the_other_has_filled(
    make: Make, sizes: tuple[int, int]
) -> None:
    one = alone(make, 8)
    for size in sizes:
        fill(one, f"of{size}-", 1200 // size, size * PIECE)
        assert 7 * MiB < used_bytes(one) <= 8 * MiB
    cold = one.cluster["n1"].cold
    assert min(cold.size_bytes, cold.file_bytes) > 3.3 * MiB


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 50], ids=["entries", "files"])
def test_a_value_may_take_four_fifths_of_a_disk_that_is_full_of(make: Make, size: int) -> None:
    one, data = alone(make, 4), value(0, 4 * MiB * 4 // 5)
    fill(one, "old", 700 // size, size * PIECE)
    for _ in range(2):
        assert one.set("huge", data)
    fill(one, "small", 100, 3 * PIECE)
    one.wait(SOON_S)
    assert one.get("huge") == data
    assert used_bytes(one) <= 4 * MiB


# --- costs ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_value_with_a_cost_outlasts_those_without_on_all_nodes(make: Make) -> None:
    three = make(cold_bytes=MiB)
    costly, cheap = fill(three, "costly", 4, cost=60), fill(three, "cheap", 40)
    assert (kept(three, costly), kept(three, cheap[:10])) == (4, 0)


def test_a_cost_reaches_the_node_in_each_of_its_forms(make: Make) -> None:
    one = alone(make)
    forms = [(None, 0), (0, 0), (1.5, 1.5), (timedelta(minutes=1), 60), (inf, MAX_COST_S)]
    for number, (cost, seconds) in enumerate(forms):
        one.set("k", value(0, SIZE), None, *["t"][: number % 2], cost=cost)
        assert one.table().values[one.sent_parts()[-1].id].cost == pytest.approx(seconds / SIZE)
        assert (one.set("small", 1, cost=cost), one.get("small")) == (True, 1)


def test_a_wrong_cost_is_refused_unsent(make: Make) -> None:
    one = alone(make)
    for error, costs in ((ValueError, [-1, nan, timedelta(-1)]), (TypeError, [b"1", True])):
        for cost in costs:
            with pytest.raises(error, match="cost must be"):
                one.set("k", 1, None, "t", cost=cost)
    assert not one.steps


@pytest.mark.slow
def test_a_huge_cheap_result_does_not_empty_a_disk_of_costly_ones(make: Make) -> None:
    one, optional = alone(make), Metadata(cost_s=0.1, is_optional=True)
    costly = fill(one, "costly", 10, cost=60)
    for _ in range(3):
        assert not one.run(one.api.put("huge", value(0, 7 * SIZE), None, optional))
    assert one.count("large_values_not_admitted") == 3
    assert kept(one, costly) >= 9


@pytest.mark.slow
def test_blocks_that_were_given_up_leave_the_disk_even_if_only_files_follow(make: Make) -> None:
    one = alone(make)
    node = one.cluster["n1"]
    while node.cold.size_bytes < SIZE:
        fill(one, f"small{one.now}", 10, PIECE)
    node.core.engine.store.abandon(COLD)
    fill(one, "large", 1)
    one.wait(0.5)
    assert node.cold.size_bytes == 0


# --- a file system that is full -------------------------------------------------------------------


@pytest.mark.slow
def test_a_disk_that_is_smaller_than_its_limit_shrinks_once_and_grows_again(make: Make) -> None:
    one = alone(make, 4)
    one.cluster["n1"].cold.room_bytes = 20.5 * SIZE
    assert kept(one, fill(one, "k", 30)) >= 14
    assert one.count("reallocations") == 1
    one.cluster["n1"].cold.room_bytes = inf
    one.wait(SHRINK_QUIET_S + 1)
    fill(one, "later", 20)
    assert used_bytes(one) > 3 * MiB


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_a_disk_that_is_full_for_three_seconds_costs_few_values_and_none_with_replicas(
    make: Make, count: int
) -> None:
    nodes = make(min(count, 2), count, 4 * MiB)
    keys, node = fill(nodes, "k", 20), nodes.cluster["n1"]
    before, node.cold.failing = node.cold.file_bytes, FailureKind.NO_SPACE
    for seed in range(10):
        assert nodes.set(f"new{seed}", value(seed, SIZE)) is (count > 1)
        node.step(RunProbe(Tier.COLD))
        nodes.wait(0.3)
    if count == 1:
        assert node.cold.file_bytes >= 0.8 * before
    else:  # probes shrink it SHRINK_LIMIT times, unless the failure of a part trips it sooner
        assert kept(nodes, keys) == 20
        assert 0 < nodes.count("reallocations") <= SHRINK_LIMIT
        assert node.core.engine.tier_health.tiers[COLD].is_taken_out


def test_a_full_file_system_costs_files(make: Make) -> None:
    one = make(nodes=1, replicas=1)
    fill(one, "k", 5)
    one.wait(0.5)  # until nothing is left to write
    node = one.cluster["n1"]
    node.step(ColdSpace(used_bytes(one)))
    one.wait(0.5)
    assert one.count("large_values_evicted") == 1
    node.step(ColdFailed(NO_REQUEST_ID, Failure(FailureKind.NO_SPACE, "full"), 0.0))
    one.wait(0.5)
    assert one.count("large_values_evicted") == 1


@pytest.mark.slow
@pytest.mark.parametrize("persist", [True, False])
def test_files_make_way_for_small_values_on_a_small_file_system(make: Make, persist: bool) -> None:
    memory = TierSettings(MiB, 15)
    one = make(nodes=1, replicas=1, hot=memory, warm=memory)
    one.cluster["n1"].step(ColdSpace(2 * MiB))
    fill(one, "k", 4, size=45 * PIECE)
    one.wait(SOON_S)
    for number in range(80 if persist else 500):
        assert one.run(one.api.set(f"s{number}", value(number, 7000), None, (), None, persist))
        one.wait(0.1 * (number % 2))
    one.wait(0.5)
    assert used_bytes(one) + one.count("persistent_database_bytes") <= 2 * MiB


@pytest.mark.slow
def test_large_values_and_rows_make_way_for_each_other_by_their_worth(make: Make) -> None:
    def write(prefix: str, count: int, size: int, cost: float) -> dict[str, bytes]:
        values = {f"{prefix}{number}": value(number, size) for number in range(count)}
        for key, data in values.items():
            assert one.run(one.api.set(key, data, None, (), cost, True))
            one.wait(0.3)
        return values

    one = alone(make)
    precious = write("file", 2, SIZE, 3600) | write("row", 12, PIECE // 2, 3600)
    write("cheap row", 90, PIECE // 2, 0)
    write("cheap file", 10, SIZE, 0)
    assert one.count("evicted") > 60
    write("later row", 100, PIECE // 2, 1)
    assert one.count("large_values_evicted") >= 6
    assert {key: one.get(key) for key in precious} == precious
    assert used_bytes(one) <= MiB


@pytest.mark.slow
@pytest.mark.parametrize(("loading_s", "evicted"), [(1, 0), (2 * MAX_LOADING_WAIT_S, 1)])
def test_an_eviction_waits_some_time_for_the_manifests_to_be_read_back(
    make: Make, monkeypatch: pytest.MonkeyPatch, loading_s: float, evicted: int
) -> None:
    one = alone(make)
    fill(one, "live", 9)
    one.set("dead", value(0, SIZE), cost=600)
    one.wait(SOON_S)
    delete(one, "dead")
    monkeypatch.setattr(LedgerWriter, "_load", lambda *_: None)
    unloaded, until = (
        one.cluster["n1"].core.engine.store.ledger_index.unloaded_slots,
        one.now + loading_s,
    )
    unloaded.add(slot_of(b"\0dead"))
    one.before = lambda operation: one.now > until and unloaded.clear()
    fill(one, "new", 1)
    assert one.count("large_values_evicted") == evicted


# --- the evictions of other nodes -----------------------------------------------------------------


def report_eviction(nodes: Nodes, to: str, value_id: bytes, limit_bytes: int) -> None:
    nodes.cluster[to].ask(DropValues((value_id,), is_final=False, limit_bytes=limit_bytes))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("limit_bytes", [MiB, 64 * MiB], ids=["similar", "larger"])
def test_a_full_disk_that_repeats_an_eviction_removes_only_its_own_copy(
    make: Make, limit_bytes: int
) -> None:
    nodes = make(replicas=3, cold_bytes=MiB)
    key, *_ = fill(nodes, "k", 8, cost=3600)
    part = nodes.sent_parts()[0]

    report_eviction(nodes, "n3", part.id, limit_bytes)
    assert nodes.having(part) == ["n1", "n2"]
    nodes.wait(5.0)
    assert nodes.get(key) == value(0, SIZE)


def test_a_disk_with_free_space_does_not_repeat_the_eviction_of_a_similar_one(make: Make) -> None:
    nodes = make(replicas=3)
    (key,) = fill(nodes, "k", 1, cost=3600)
    for part in nodes.sent_parts():
        nodes.lose(part, "n1", "n3")

    report_eviction(nodes, "n2", part.id, 64 * MiB)
    nodes.wait(5.0)
    assert nodes.get(key) == value(0, SIZE)


def test_a_write_fails_if_its_first_parts_are_evicted_everywhere(make: Make) -> None:
    nodes = make(replicas=3, cold_bytes=MiB)
    fill(nodes, "k", 8, cost=3600)

    def evict_everywhere() -> None:
        for node in "n1", "n2", "n3":
            report_eviction(nodes, node, nodes.sent_parts()[-1].id, MiB)

    nodes.once_before(
        lambda step: is_write(step) and nodes.sent_parts()[-1].number == 2, evict_everywhere
    )
    assert not nodes.set("late", value(0, SIZE), cost=3600)


def test_an_evicted_value_is_not_reported_lost_by_a_node_that_gets_a_part_back(make: Make) -> None:
    nodes = make(replicas=3, cold_bytes=MiB)
    key, *_ = fill(nodes, "k", 8, cost=3600)
    part = nodes.sent_parts()[0]
    report_eviction(nodes, "n1", part.id, 0)  # n1 and n3 are larger, so they keep the value
    report_eviction(nodes, "n3", part.id, 0)
    report_eviction(nodes, "n2", part.id, MiB)
    nodes.wait(3.0)
    assert "n2" in nodes.having(part)

    lost_part = nodes.sent_parts()[1]
    nodes.lose(lost_part)
    nodes.lose(part, "n1", "n3")
    nodes.lose(nodes.sent_parts()[2], "n1", "n3")
    nodes.wait(5.0)
    assert nodes.count("large_values_lost") > 0
    assert not any(node.core.engine.store.missing.lost for node in nodes.running)
    assert nodes.get(key) is None
