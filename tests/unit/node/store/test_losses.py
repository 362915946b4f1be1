"""A costly value that has lost its last copy is counted and reported, and no other value is."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_parts import Make, Nodes, make, three, value
from tiercluster.cli.admin import doctor
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdSpace
from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.control.loss_reports import PAUSE_S, LossReports
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.settings import MiB
from tiercluster.node.store import losses
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.ledger.suspended import Baseline
from tiercluster.node.store.tables import missing
from tiercluster.tiermap import Loss, MapState, apply

from .rotting_disks import HOUR_S, early, fill, rot_rows

__all__ = ["early", "make", "three"]


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "ITEMS_PER_REQUEST", 4)
    monkeypatch.setattr(losses, "ROWS_PER_TURN", 4)


def store(nodes: Nodes) -> EntryStore:
    return nodes.cluster["n1"].core.engine.store


def test_damage_to_last_copies_is_a_loss_of_the_costly_values(early: None, make: Make) -> None:
    alone = make(1, 1)
    fill(alone, small=3)
    rot_rows(alone, "n1")
    alone.set("cheap", value(9))
    fill(alone, large=2)
    alone.cluster["n1"].cold.files.clear()
    alone.wait(6)
    assert store(alone).missing.lost == {Loss.DAMAGED: 5}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_given_up", [False, True])
def test_copies_that_come_back_are_no_loss(three: Nodes, is_given_up: bool) -> None:
    fill(three, large=2, small=10)
    three.cluster["n1"].cold.files.clear()
    if is_given_up:
        store(three).abandon(COLD)
    else:
        rot_rows(three, "n1")
    three.wait(8)
    assert three.count("costly_values_lost") == 0
    assert store(three).missing.slots == store(three).missing.parts == {}


def test_a_disk_that_is_given_up_loses_only_what_would_be_alive(make: Make) -> None:
    alone = make(1, 1)
    alone.set("expires", b"", 4, cost=HOUR_S)
    fill(alone, large=2, small=10)
    alone.set("in hot", b"", cost=HOUR_S)
    store(alone).abandon(COLD)
    alone.wait(0.7)
    alone.set("small0", b"new")
    alone.run(alone.api.delete("small1", None))
    alone.wait(4)
    assert store(alone).missing.lost == {Loss.GIVEN_UP: 2 + 8}


def test_an_entry_that_left_hot_while_the_ledger_was_out_is_no_loss(make: Make) -> None:
    alone = make(1, 1)
    alone.set("key", b"value", cost=HOUR_S)
    alone.wait(1)
    [(key, row)] = [pair for rows in store(alone).hot_index.positions for pair in rows.items()]
    store(alone).ledger_index.is_open = False
    tiering = alone.cluster["n1"].core.engine.tiering
    tiering.demote(store(alone).hot.entry(row), slot_of(key), alone.now)
    store(alone).abandon(COLD)
    alone.wait(5)
    assert store(alone).ledger_index.find(key, slot_of(key))
    assert store(alone).missing.lost == {}


@pytest.mark.parametrize(("is_refused", "lost"), [(True, 3), (False, 0)])
def test_suspended_rows_are_a_loss_if_the_log_could_not_vouch_for_them(
    make: Make, is_refused: bool, lost: int
) -> None:
    fill(alone := make(1, 1), small=3, prefix="{slot}")
    (slot,) = store(alone).ledger_index.index.leaves
    store(alone).suspend({slot: Baseline(1)}, {})
    store(alone).ledger_index.suspended_slots[slot].is_unverifiable = is_refused
    alone.wait(3)
    assert store(alone).missing.lost[Loss.UNVERIFIED] == lost


def test_a_value_that_an_absent_member_may_have_is_only_unreachable(three: Nodes) -> None:
    fill(three, large=1)
    three.cluster.down("n3")
    for node in three.running:
        node.cold.files.clear()
    three.wait(5)
    assert three.count("values_unreachable") > three.count("costly_values_lost") == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [9_000, 90_000], ids=["rows", "parts"])
@pytest.mark.parametrize("room_for", ["copies", "too many copies", "old copies", "mostly writes"])
def test_an_eviction_is_a_loss_if_copies_have_caused_it(
    make: Make, monkeypatch: pytest.MonkeyPatch, size: int, room_for: str
) -> None:
    if room_for == "too many copies":
        monkeypatch.setattr(missing, "MAX_MISSING", 1)
    alone = make(1, 1, MiB)
    age_s = missing.COPY_ATTRIBUTION_S if room_for == "old copies" else 0.0
    store(alone).missing.note_copy(1 if room_for == "mostly writes" else MiB, alone.now - age_s)
    keys = [f"k{number}" for number in range(MiB * 5 // 4 // size)]
    for key in keys:
        alone.set(key, value(0, size), cost=HOUR_S)
    alone.wait(5)
    evicted = [key for key in keys if not alone.has(key)]
    assert len(evicted) > 1
    expected = {"copies": len(evicted), "too many copies": 1}.get(room_for, 0)
    assert alone.count("costly_values_lost") == expected


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [90_000, 9_000], ids=["parts", "rows"])
def test_a_full_file_system_loses_what_the_tier_would_have_kept(make: Make, size: int) -> None:
    alone = make(1, 1, MiB)

    def write(prefix: str, total_bytes: int) -> list[str]:
        keys = [f"{prefix}{number}" for number in range(total_bytes // size)]
        for key in keys:
            alone.set(key, value(0, size), cost=HOUR_S)
        fill(alone)
        return keys

    keys = write("old", MiB * 3 // 4)
    alone.cluster["n1"].step(ColdSpace(MiB * 5 // 8))
    alone.wait(5)
    assert alone.count("costly_values_lost") == sum(not alone.has(key) for key in keys) > 0
    write("new", MiB)
    assert alone.count("costly_values_lost") * size < MiB // 2


@pytest.mark.slow
def test_the_other_holders_report_a_value_of_which_a_part_is_nowhere(three: Nodes) -> None:
    fill(three, large=1)
    three.lose(three.sent_parts()[-1])
    three.wait(5)
    assert three.count("costly_values_lost") > 0


def test_each_loss_is_in_one_event_which_the_doctor_shows_for_a_week() -> None:
    reports = LossReports("n1")
    state = MapState()
    for now, total in (0.0, 3), (1.0, 4), (PAUSE_S, 5), (3 * PAUSE_S, 5):
        turn = ShardTurn(now, frozenset(), lost=((Loss.DAMAGED, total),))
        for proposal in reports.proposals(turn, now):
            state = apply(state, replace(proposal.command, id=str(now)))
            reports.record_outcome(proposal.command, now)
    assert [(e.version, dict(e.evidence)["values"]) for e in state.events] == [(1, 3), (2, 2)]
    for now, is_shown in (1.0, True), (doctor.LOSS_SHOWN_S, False):
        lines = doctor.diagnose_cluster(View(state.map), state.events, now)
        assert ("losses at n1" in [line.check for line in lines]) == is_shown
