"""Parts get to the members that should have them, and leave the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.memory_cluster import joined
from tests.harness.memory_parts import PARTS, PIECE, SOON_S, Make, Nodes, is_write, value
from tiercluster.cluster.large.placement import PartPlacement
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.settings import MiB
from tiercluster.node.store.background import MAX_REST_S, MIN_SHARE, QUIET_S
from tiercluster.node.store.parts import part_table, replicator
from tiercluster.node.store.parts.files import ABANDONED_S
from tiercluster.node.store.parts.service import ChannelOffer
from tiercluster.tiermap import (
    Drain,
    DrainStalled,
    NodeState,
    NodeStopping,
    ReportUnreachable,
    Tier,
)

from .disk_commands import commit, fail, recover

WIDE = value(1, 48 * PIECE)  # each node has some of its parts


def drain(nodes: Nodes, node: str, force: bool = False) -> None:
    commit(nodes, Drain, node, node=node, tiers=(Tier.COLD,), force=force)


def stop(nodes: Nodes, node: str) -> None:
    commit(nodes, NodeStopping, node, node=node, incarnation=nodes.cluster.member(node).incarnation)


def kill(nodes: Nodes, node: str) -> None:
    nodes.cluster[node].is_running = False
    incarnation = nodes.cluster.member(node).incarnation
    for other in nodes.running:
        nodes.cluster.commit(
            ReportUnreachable(id=other.id, by=other.id, node=node, incarnation=incarnation)
        )
    assert nodes.cluster.member(node).state is NodeState.DOWN


def sole_parts(nodes: Nodes, node: str) -> int:
    return nodes.cluster[node].core.engine.parts.sole_parts


def assert_in_place(nodes: Nodes) -> None:
    """Each part is on its holders, no other file is anywhere, and nothing is left to do."""
    placement = PartPlacement(nodes.cluster.map)
    wanted = {part: sorted(placement.holders(part)) for part in nodes.sent_parts()}
    assert {part: nodes.having(part) for part in wanted} == wanted
    assert nodes.files() == sum(map(len, wanted.values()))
    assert nodes.count("parts_to_copy") == nodes.count("parts_without_room") == 0


# --- repair ---------------------------------------------------------------------------------------


def test_a_lost_copy_is_made_again_and_no_other(three: Nodes) -> None:
    three.set("k", value(1))
    three.wait(0.8)
    part = three.sent_parts()[0]
    three.lose(part, three.having(part)[0])
    three.wait(SOON_S)
    assert_in_place(three)
    assert three.count("parts_copied") == 1


CHANGES = {
    "a restart": lambda three: three.cluster.restart("n2"),
    "a lost node": lambda three: kill(three, "n2"),
    "a join": lambda three: three.cluster.commit(replace(joined("n4"), replicas=2, raft="")),
    "a new disk": lambda three: (
        fail(three, "n2"),
        three.cluster["n2"].cold.files.clear(),
        three.wait(0.3),
        recover(three, "n2"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_all_parts_find_their_places_in_several_rounds_after(
    three: Nodes, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr(replicator, "PARTS_PER_ROUND", 3)
    monkeypatch.setattr(replicator, "MAX_FOUND_PARTS", 1)
    three.set("k", WIDE)
    three.wait(SOON_S)
    CHANGES[change](three)
    three.wait(3)
    assert_in_place(three)
    assert three.count("parts_copied") > 0
    assert three.get("k") == WIDE


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_stand_in_hands_its_parts_over_and_drops_them(make: Make, replicas: int) -> None:
    three = make(replicas)
    fail(three, "n1")
    three.set("k", WIDE)
    three.wait(SOON_S)
    assert {len(three.having(part)) for part in three.sent_parts()} == {replicas}
    recover(three, "n1")
    three.wait(SOON_S)
    assert_in_place(three)
    assert three.get("k") == WIDE


@pytest.mark.slow
def test_a_stand_in_keeps_its_parts_while_their_holder_is_silent(make: Make) -> None:
    three = make(1)
    fail(three, "n1")
    three.set(key := three.cluster.key_of("n2"), WIDE)
    recover(three, "n1")
    three.cluster["n1"].is_running = False
    three.wait(3)
    assert three.get(key) == WIDE
    assert three.count("parts_to_copy") > 0


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_disk_that_returns_with_its_files_is_sent_nothing(make: Make, replicas: int) -> None:
    three = make(replicas)
    three.set("k", WIDE)
    fail(three, "n1")
    three.wait(8)
    assert three.count("parts_to_copy") == 0
    recover(three, "n1", keep=True)
    three.wait(SOON_S)
    assert_in_place(three)
    assert three.count("parts_copied") == 0


@pytest.mark.slow
def test_parts_are_copied_as_soon_as_their_node_is_no_longer_expected_back(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator.Replicator, "recheck", lambda self, value: None)  # it is rare
    three.set("k", WIDE)
    three.cluster["n2"].is_running = False
    three.cluster.down("n2")
    three.wait(3)
    assert three.count("parts_copied") == 0
    for node in three.running:
        node.core.engine.backfill_requests.temporary_replicas.expected = lambda tier_map, now: set()
    three.wait(SOON_S)
    assert_in_place(three)


@pytest.mark.slow
def test_a_copy_is_relayed_if_its_channel_cannot_be_opened(three: Nodes) -> None:
    three.set("k", WIDE)
    three.cluster.restart("n2")
    three.cluster["n2"].core.engine.parts.use_offer(ChannelOffer(1, b"secret"))
    three.wait(4)
    assert_in_place(three)


@pytest.mark.slow
def test_a_damaged_copy_is_not_spread_but_replaced(three: Nodes) -> None:
    three.set("k", WIDE)
    three.wait(SOON_S)
    part = three.sent_parts()[0]
    del three.cluster[PartPlacement(three.cluster.map).holders(part)[0]].cold.files[part.name]
    assert three.get("k") == WIDE
    three.wait(SOON_S)
    assert_in_place(three)


@pytest.mark.slow
def test_all_holders_learn_how_often_a_value_was_read(three: Nodes) -> None:
    three.set("k", value(1, 9 * PIECE))
    for _ in range(3):
        three.get("k")
    three.wait(0.5)
    assert {
        value.hits for n in three.cluster.nodes for value in three.table(n).values.values()
    } == {3}


@pytest.mark.slow
def test_a_second_copy_evicts_nothing_and_is_made_once_there_is_room(make: Make) -> None:
    three, keys = make(cold_bytes=MiB), [f"k{number}" for number in range(6)]
    for key in keys:
        three.set(key, value(1))
    kill(three, "n3")
    three.wait(4)
    assert all(map(three.has, keys))
    for _ in range(20):
        three.wait(0.1)
        assert (three.count("parts_without_room"), three.count("parts_to_copy")) == (10, 0)
    three.set(keys[0], 1)
    three.wait(4)
    assert (three.files(), three.count("parts_without_room")) == (2 * 5 * PARTS, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_sequence_of_outages_and_lost_messages_leaves_a_part_out_of_place(
    make: Make, seed: int
) -> None:
    def lossy(send: Any) -> Any:
        kinds = Kind.FIND_PARTS, Kind.MOVE_PART
        return lambda node, kind, *rest: (
            (kind in kinds and random.random() < loss) or send(node, kind, *rest)
        )

    three, random, loss = make(1 + seed % 2), Random(seed), 0.1
    for node in three.running:
        node.send_peer = lossy(node.send_peer)
    for number in range(6):
        fail(three, name := random.choice(three.running).id)
        assert three.set(f"k{number}", value(number))
        three.wait(random.random())
        recover(three, name, keep=True)
        three.wait(random.random())
    loss = 0
    three.wait(ABANDONED_S + SOON_S)
    assert_in_place(three)
    assert all(three.get(f"k{number}") == value(number) for number in range(6))


# --- leaving --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("leave", [drain, stop])
def test_a_disk_may_leave_only_once_others_have_its_parts(
    make: Make, leave: Any, replicas: int
) -> None:
    three = make(replicas)
    three.set("k", WIDE)
    for part in (mine := list(three.table().held_parts)):
        for other in three.having(part)[1:]:
            three.lose(part, other)
    assert sole_parts(three, "n1") == len(mine) > 0
    leave(three, "n1")
    drained = three.cluster["n1"].drained
    while not drained if leave is drain else sole_parts(three, "n1"):
        three.wait(0.1)
        assert three.now < 105
    assert all(set(three.having(part)) - {"n1"} for part in mine)
    assert all((report.moved, report.left_behind) == (len(mine), 0) for report in drained)
    assert three.get("k") == WIDE


@pytest.mark.slow
def test_two_holders_that_leave_together_do_not_count_on_each_other(three: Nodes) -> None:
    three.set("k", WIDE)
    stop(three, "n1")
    stop(three, "n2")
    three.wait(SOON_S)
    assert sole_parts(three, "n1") == sole_parts(three, "n2") == 0
    assert not three.cluster["n1"].core.engine.keeps_last_copies
    assert all("n3" in three.having(part) for part in three.sent_parts())


@pytest.mark.slow
def test_a_drain_in_the_middle_of_a_write_loses_nothing(make: Make) -> None:
    three = make(1)
    three.once_before(is_write, lambda: drain(three, "n1"), skip=12)
    assert three.set("k", WIDE)
    three.wait(ABANDONED_S + SOON_S)
    assert [report.left_behind for report in three.cluster["n1"].drained] == [0]
    assert three.get("k") == WIDE


@pytest.mark.slow
def test_the_last_copy_of_a_costly_value_evicts_cheap_ones_and_says_so(make: Make) -> None:
    two = make(1, 2, MiB)
    two.set("costly", value(0), cost=600)
    for seed in range(12):
        two.set(f"k{seed}", value(seed))
    before = two.count("large_values_evicted")
    drain(two, "n1")
    two.wait(15)
    assert (
        two.cluster["n1"].drained[0].left_behind == two.count("large_values_evicted") - before > 0
    )
    assert two.get("costly") == value(0)


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["room", "a delete", "force"])
def test_a_drain_waits_with_parts_that_nobody_takes_until(make: Make, way_out: str) -> None:
    three = make()
    for node in three.running[1:]:
        budget = node.core.engine.store.budget
        budget.log_share = lambda value_bytes=0: 64 * MiB
    assert three.set("k", value(1))
    drain(three, "n1")
    three.wait(4)
    assert (three.cluster["n1"].drained, sole_parts(three, "n1")) == ([], PARTS)
    if way_out == "room":
        del budget.log_share
    elif way_out == "a delete":
        three.set("k", 1)
    else:
        drain(three, "n1", force=True)
        known = three.cluster.map.version
        commit(three, DrainStalled, "n1", node="n1", incarnation="n1-a", known_version=known)
    three.wait(3)
    assert [report.left_behind for report in three.cluster["n1"].drained] == [
        PARTS * (way_out == "force")
    ]
    assert three.get("k") == {"room": value(1), "a delete": 1, "force": None}[way_out]


@pytest.mark.slow
def test_the_drain_of_the_only_disk_ends_and_says_what_is_lost(make: Make) -> None:
    one = make(1, 1)
    one.set("k", value(1))
    drain(one, "n1")
    one.wait(SOON_S)
    assert [done.left_behind for done in one.cluster["n1"].drained] == [PARTS]
    assert one.get("k") is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", [FailureKind.CORRUPT, FailureKind.IO_ERROR])
def test_a_handover_does_not_wait_for_parts_that_cannot_be_read(
    make: Make, kind: FailureKind
) -> None:
    three = make(1)
    three.set("k", WIDE)
    three.cluster["n1"].cold.failing = kind
    stop(three, "n1")
    three.wait(8)
    assert sole_parts(three, "n1") == 0


@pytest.mark.slow
def test_a_drain_reports_the_parts_that_it_finds_damaged(make: Make) -> None:
    three = make(1)
    three.set("k", WIDE)
    three.cluster["n1"].cold.files.popitem()
    drain(three, "n1")
    three.wait(3)
    assert [done.left_behind for done in three.cluster["n1"].drained] == [1]


# --- far more parts than one round takes ----------------------------------------------------------


@pytest.fixture
def short_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "PARTS_PER_ROUND", 1)
    monkeypatch.setattr(replicator.Replicator, "recheck", lambda self, value: None)  # it is rare


def before_each(nodes: Nodes, meant: Kind, do: Callable[[], object]) -> None:
    """Call ``do`` whenever n1 sends such a request."""

    def send_peer(node: str, kind: Kind, *rest: Any) -> bool:
        if kind is meant:
            do()
        return send(node, kind, *rest)

    send, nodes.cluster["n1"].send_peer = nodes.cluster["n1"].send_peer, send_peer


@pytest.mark.slow
@pytest.mark.usefixtures("short_rounds")
def test_a_drain_to_a_full_disk_ends(make: Make) -> None:
    two = make(1, 2, MiB)
    for seed in range(12):
        two.set(f"k{seed}", value(seed))
    two.wait(7)
    drain(two, "n1")
    two.wait(20)
    assert two.cluster["n1"].drained


@pytest.mark.slow
@pytest.mark.usefixtures("short_rounds")
def test_a_full_cluster_comes_to_rest_after_the_loss_of_a_node(make: Make) -> None:
    three = make(cold_bytes=2 * MiB)
    for seed in range(16):
        three.set(f"k{seed}", value(seed))
    kill(three, "n3")
    three.wait(20)
    assert three.count("parts_without_room") > three.count("parts_to_copy") == 0


@pytest.mark.slow
@pytest.mark.parametrize("cost", [None, 3600])
def test_declined_copies_are_counted_steadily_and_only_if_their_value_is_costly(
    make: Make, cost: int | None
) -> None:
    three = make(cold_bytes=MiB)
    for number in range(6):
        three.set(f"k{number}", value(1), cost=cost)
    kill(three, "n3")
    three.wait(4)
    seen = set[tuple[int, int]]()
    engines = [node.core.engine for node in three.running]

    def look() -> None:
        counters = sum((Counter(dict(engine.counters())) for engine in engines), Counter[str]())
        seen.add((counters["values_at_risk"], counters["parts_to_copy"]))

    before_each(three, Kind.MOVE_PART, look)
    before_each(three, Kind.FIND_PARTS, look)
    three.wait(3)
    ((at_risk, to_copy),) = seen
    assert (at_risk > 0, to_copy) == (cost is not None, 0)


@pytest.mark.slow
def test_a_costly_large_value_is_at_risk_while_its_other_disk_is_out(make: Make) -> None:
    three = make()
    three.set("k", value(1, 9 * PIECE), cost=3600)
    part = three.sent_parts()[0]
    holder, other = PartPlacement(three.cluster.map).holders(part)
    fail(three, other)
    three.wait(0.8)
    assert three.cluster[holder].core.engine.parts.replicator.at_risk.values == 1
    recover(three, other, keep=True)
    three.wait(0.8)
    assert three.count("values_at_risk") == 0


@pytest.mark.slow
def test_each_copy_counts_as_progress_of_a_handover(make: Make) -> None:
    two, counts = make(1, 2), list[int]()
    two.set("k", WIDE)
    two.wait(SOON_S)
    before_each(two, Kind.MOVE_PART, lambda: counts.append(sole_parts(two, "n1")))
    stop(two, "n1")
    two.wait(0.5)
    assert counts[0] > replicator.MAX_COPIES >= counts[-1]


@pytest.mark.slow
@pytest.mark.usefixtures("short_rounds")
def test_all_parts_get_their_turn_under_a_map_that_keeps_changing(make: Make) -> None:
    def change_now_and_then() -> None:
        sizes.append(len(two.table("n2")))
        if len(sizes) % 5 == 0 and len(sizes) <= 100:
            state = two.cluster.state
            newer = replace(state.map, version=state.map.version + 1)
            two.cluster.state = replace(state, map=newer)

    two, sizes = make(1, 2), list[int]()
    two.set("k", value(1, 160 * PIECE))
    two.wait(SOON_S)
    before_each(two, Kind.FIND_PARTS, change_now_and_then)
    stop(two, "n1")
    two.wait(10)
    assert sizes[:100][-1] == len(two.sent_parts())


@pytest.mark.slow
@pytest.mark.parametrize("size", [9_000, 90_000], ids=["rows", "parts"])
def test_a_stop_evicts_no_costly_value_even_for_much_costlier_ones(make: Make, size: int) -> None:
    two = make(1, 2, MiB)
    for number in range(MiB * 5 // 4 // size):
        two.set(f"k{number}", value(number, size), cost=3600 if number % 2 else 10)
    two.wait(SOON_S)
    evicted = two.count("evicted"), two.count("large_values_evicted")
    stop(two, "n1")
    two.wait(10)
    assert (two.count("evicted"), two.count("large_values_evicted")) == evicted
    assert sole_parts(two, "n1") == two.cluster["n1"].core.engine.reconciler.rows_to_copy == 0
    assert two.cluster["n1"].core.engine.keeps_last_copies


@pytest.mark.slow
def test_parts_that_wait_for_a_disk_in_service_are_reported(three: Nodes) -> None:
    fail(three, "n2")
    three.set("k", value(1))
    stop(three, "n3")
    stop(three, "n1")
    three.wait(SOON_S)
    assert three.count("parts_without_room") == 2 * PARTS


@pytest.mark.slow
def test_a_new_map_marks_a_few_parts_in_each_turn_and_a_handover_waits_for_all(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "PARTS_QUEUED_PER_TURN", 0)
    (two := make(1, 2)).set("k", WIDE)
    two.wait(SOON_S)
    monkeypatch.setattr(replicator.Replicator, "recheck", lambda self, value: None)
    stop(two, "n1")
    two.wait(0.3)
    assert sole_parts(two, "n1") == len(two.table()) > len(two.table().unverified) == 0
    monkeypatch.setattr(replicator, "PARTS_QUEUED_PER_TURN", 1)
    two.wait(SOON_S)
    assert (sole_parts(two, "n1"), len(two.table("n2"))) == (0, len(two.sent_parts()))


@pytest.mark.slow
@pytest.mark.parametrize("busy", [("n1", "n2", "n3"), ("n1", "n3")], ids=["all", "receivers"])
def test_a_drain_of_a_disk_waits_for_the_stand_ins_which_get_parts_within_the_budget(
    three: Nodes, busy: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "WORK_PER_FILE_S", MIN_SHARE)
    three.set("k", WIDE)
    three.wait(QUIET_S + 0.1)
    for node in busy:
        three.cluster[node].core.engine.background.note_request(three.now, work_s=1.0)
    drain(three, "n2")
    three.wait(0.8)
    assert three.count("parts_copied") <= 3 * replicator.MAX_COPIES
    assert not three.cluster["n2"].drained
    monkeypatch.undo()
    three.wait(MAX_REST_S + 2 * SOON_S)
    assert three.cluster["n2"].drained
    assert all({"n1", "n3"} <= {*three.having(part)} for part in three.sent_parts())


def test_new_holders_get_the_best_parts_first_even_in_the_middle_of_a_pass(
    three: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(part_table, "SORT_BATCH_VALUES", 2)
    monkeypatch.setattr(replicator, "PARTS_PER_ROUND", 0)
    for number in range(5):
        three.set(f"k{number}", value(number, 12 * PIECE))
    table = three.table("n1")
    for number, stored in enumerate(table.values.values()):
        stored.priority = 3 * number % 5
    drain(three, "n2")
    three.wait(0.1)
    priorities = [table.values[held.part.id].priority for held in table.unverified]
    assert len(priorities) == len(table) > part_table.SORT_BATCH_VALUES
    assert priorities == sorted(priorities, reverse=True)


def test_the_total_at_risk_follows_reads_removals_and_the_end_of_a_value(three: Nodes) -> None:
    three.set("k", WIDE)
    table = three.table("n1")
    (stored,) = table.values.values()
    first, second, *_ = stored.parts
    table.note_copies(first, is_under_replicated=True)
    table.note_copies(second, is_under_replicated=True)
    assert table.at_risk.amount == (0, 0)
    table.note_hits(stored, 100)
    table.remove(first)
    assert table.at_risk.amount == (1, part_table.disk_bytes_of(second.part))
    table.mark_dead(stored.id)
    assert table.at_risk.amount == table.valuable_values.amount == (0, 0)


@pytest.mark.slow
def test_each_copy_for_a_stand_in_is_progress_before_the_part_is_verified(three: Nodes) -> None:
    three.set("k", WIDE)
    three.wait(SOON_S)
    progress = three.cluster["n2"].core.engine.background.progress
    with patch.object(progress, "advance", wraps=progress.advance) as advance:
        drain(three, "n2")
        three.wait(SOON_S)
    copies = [call for call in advance.call_args_list if call.args[0][0] == "part"]
    assert len(copies) == three.table("n2").counts["parts_copied"] > 0
