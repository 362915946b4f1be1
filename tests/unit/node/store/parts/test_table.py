"""The table of parts: its accounting, and which values a full disk keeps."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from tiercluster.cluster.protocol.messages import MAX_FOUND_PARTS, Evicts, PartState
from tiercluster.node.settings import MiB
from tiercluster.node.store.extra_copies import ExtraCopies
from tiercluster.node.store.parts import room
from tiercluster.node.store.parts.part_table import (
    MAX_TOMBSTONES,
    UPLOAD_GRACE_S,
    PartTable,
    SavedParts,
    disk_bytes_of,
)
from tiercluster.node.store.parts.room import MAX_COLLECTION_WAIT_S, Room
from tiercluster.node.store.second_copies import SecondCopies
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.node.store.tables.missing import Missing
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.operations.parts import Part
from tiercluster.operations.ranking import MAX_HITS

SIZE = 10 * MiB


class Disk:
    """Holds ``count`` values of SIZE, each in one part. No value ever ends but by eviction."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self.budget = DiskBudget(int((count + 0.5) * SIZE * 64 / 63))
        self.table, self.sent = PartTable(self.budget), []
        self.collector = SimpleNamespace(collect_until_clean=lambda since, now: True)
        store = SimpleNamespace(
            is_loading=False,
            missing=Missing(self.budget, KeyHashes()),
            accounts={},
            parts=self.table,
            budget=self.budget,
        )
        store.ledger_index = SimpleNamespace(
            discarded_rows=None, is_open=True, rows_to_evict_first={}
        )
        view = SimpleNamespace(others_up=["n2"], map=SimpleNamespace(copies=1))
        extras = ExtraCopies(store, SecondCopies(view), lambda ids: None)
        self.room = Room(
            view=view,
            store=store,
            collector=self.collector,
            outbox=self.sent,
            may_have_parts_to_send=lambda: False,
            extras=extras,
        )
        self._random, self._ids = Random(seed), dict[object, bytes]()

    def __contains__(self, key: object) -> bool:
        return self._ids.get(key) in self.table.values

    def write(
        self, key: object, cost_s: float = 1.0, size: int = SIZE, evicts: int = Evicts.ALWAYS
    ) -> PartState:
        part = Part(self._random.randbytes(16), 0, 0, size, f"\0{key}".encode())
        value, self._ids[key] = self.table.value_for(part, cost_s / size), part.id
        if (state := self.room.make_room(value, part, evicts, 0.0)) is PartState.READY:
            self.table.note_written(self.table.reserve(value, part, 0.0), size)
            self.table.note_finished(value)
        assert self.budget.used_bytes <= self.budget.capacity
        return state

    def use(self, key: object, cost_s: float = 1.0, times: int = 1) -> bool:
        """What a cached function does; True for a hit."""
        if is_hit := key in self:
            value = self.table.values[self._ids[key]]
            self.table.note_hits(value, value.hits + times)
        else:
            assert self.write(key, cost_s) is PartState.READY
        return is_hit

    def flood(self, count: int, cost_s: float = 1.0) -> None:
        for _ in range(count):
            self.use(self._random.random(), cost_s)


def part_of(value: int, number: int = 0, size: int = SIZE) -> Part:
    return Part(value.to_bytes(16), number, number * size, size, b"\0k%d" % (value % 3))


# --- what stays -----------------------------------------------------------------------------------


@pytest.mark.parametrize("costly", [10, 20])
def test_a_flood_of_cheap_values_takes_only_the_newcomers_share(costly: int) -> None:
    disk = Disk(20)
    for key in range(costly):
        disk.use(key, 600)
    disk.flood(200, 2)
    assert sum(key in disk for key in range(costly)) == min(costly, 16)


def test_of_equally_costly_values_the_largest_goes_first() -> None:
    disk = Disk(10)
    disk.flood(5, 60)
    disk.write("large", 60, 5 * SIZE)
    disk.flood(1, 60)
    assert ("large" in disk, len(disk.table)) == (False, 6)


@pytest.mark.parametrize("cost_s", [0, 1])
def test_values_that_were_read_outlast_newer_ones_that_were_not(cost_s: float) -> None:
    disk = Disk(20)
    for key in [*range(10)] * 4:
        disk.use(key, cost_s)
    disk.flood(25, cost_s)
    assert all(key in disk for key in range(10))


@pytest.mark.parametrize(("cost_s", "hits"), [(30, 0), (1, 10**6)])
def test_a_value_that_is_no_longer_read_goes_in_the_end(cost_s: float, hits: int) -> None:
    disk = Disk(2)
    disk.use("old", cost_s)
    disk.use("old", times=hits)
    disk.flood(10)
    assert "old" in disk
    disk.flood(3 * MAX_HITS)
    assert "old" not in disk


@pytest.mark.slow_after_first
@pytest.mark.parametrize("count", [20, 100])
@pytest.mark.parametrize("earlier_uses", [0, 1, 3])
def test_a_loop_a_little_larger_than_the_disk_hits_most_of_the_time(
    count: int, earlier_uses: int
) -> None:
    rates = []
    for seed in range(10):
        disk = Disk(count, seed)
        for key in [*range(count)] * earlier_uses:
            disk.use(f"other{key}")
        loop = [*range(count * 105 // 100)]
        hits = [disk.use(key) for key in loop * 10][len(loop) :]
        rates.append(sum(hits) / len(hits))
    assert min(rates) > 0.6, rates


def test_an_overwrite_leaves_a_costly_old_value_until_it_is_complete() -> None:
    disk = Disk(3)
    for key, cost_s in enumerate((1, 1, 600)):
        disk.write(key, cost_s)
    assert disk.write(2, 1, evicts=Evicts.IF_WORTH_IT) is PartState.READY
    assert (0 in disk) != (1 in disk)


@pytest.mark.parametrize(
    ("cost_s", "size", "evicts", "state"),
    [
        (1, 8, Evicts.IF_WORTH_IT, PartState.NOT_WORTH_IT),
        (1, 1, Evicts.IF_WORTH_IT, PartState.READY),
        (480, 8, Evicts.IF_WORTH_IT, PartState.READY),
        (1, 8, Evicts.ALWAYS, PartState.READY),
        (10**6, 1, Evicts.NEVER, PartState.NO_ROOM),
        (10**6, 1, Evicts.LESSER, PartState.READY),
        (100, 1, Evicts.LESSER, PartState.NO_ROOM),
        (10**6, 17, Evicts.ALWAYS, PartState.NO_ROOM),
    ],
)
def test_a_part_evicts_what_it_needs_or_else_nothing(
    cost_s: float, size: int, evicts: int, state: PartState
) -> None:
    disk = Disk(16)
    disk.flood(16, 60)
    assert disk.write("new", cost_s, size * SIZE, evicts) is state
    assert disk.table.counts["large_values_evicted"] == size * (state is PartState.READY)


def test_a_value_that_is_not_worth_it_gets_in_if_nothing_else_is_asked_for() -> None:
    disk = Disk(16)
    disk.flood(16, 10)
    tries = (disk.write("new", 1, 8 * SIZE, Evicts.IF_WORTH_IT) for _ in range(100))
    assert next(tries) is PartState.NOT_WORTH_IT
    assert PartState.READY in tries


def test_a_value_is_safe_from_other_writers_only_while_its_own_is_at_work() -> None:
    table = Disk(1).table
    first, second = (table.value_for(part_of(number), 0) for number in range(2))
    table.reserve(first, part_of(0), 0.0)
    assert table.choose_victims(1, UPLOAD_GRACE_S - 0.1, True, second) == []
    assert table.choose_victims(1, UPLOAD_GRACE_S, True, first) == []
    assert table.choose_victims(1, UPLOAD_GRACE_S, True, second) == [first]


def test_a_restart_keeps_the_order_of_eviction() -> None:
    disk, restored = Disk(10), Disk(10).table
    for key in Random(0).choices(range(15), k=60):
        disk.use(key, key)
    restored.restore(SavedParts(disk.table.saved()))
    before, after = (
        [victim.id for victim in its.choose_victims(2**60, 0)] for its in (disk.table, restored)
    )
    assert (after, len(after)) == (before, 10)


# --- limits ---------------------------------------------------------------------------------------


def test_tiny_parts_cannot_fill_the_memory_and_their_eviction_is_told_in_batches() -> None:
    disk = Disk(4)
    for key in range(500):
        disk.write(key, size=1)
    assert disk.table.size_bytes < disk.budget.capacity / 100
    disk.sent.clear()
    disk.write("large", size=4 * SIZE)
    assert [len(request.fields.ids) for request in disk.sent] == [
        MAX_FOUND_PARTS,
        321 - MAX_FOUND_PARTS,
    ]


def test_only_the_newest_ends_are_remembered() -> None:
    table = Disk(1).table
    for number in range(MAX_TOMBSTONES + 1):
        table.mark_dead(number.to_bytes(16))
    assert [table.is_dead(number.to_bytes(16)) for number in range(2)] == [False, True]


def test_a_limited_number_of_writers_wait_for_a_silent_collector_for_a_limited_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def ask(number: int, now: float) -> PartState:
        part = part_of(number)
        return disk.room.make_room(disk.table.value_for(part, 0), part, Evicts.NEVER, now)

    monkeypatch.setattr(room, "MAX_WAITING", 2)
    disk = Disk(1)
    disk.flood(1)
    disk.collector.collect_until_clean = lambda since, now: False
    assert {ask(number, 0.0) for number in range(3)} == {PartState.BUSY}
    assert (ask(2, MAX_COLLECTION_WAIT_S), ask(0, MAX_COLLECTION_WAIT_S)) == (
        PartState.NO_ROOM,
        PartState.BUSY,
    )


# --- accounting -----------------------------------------------------------------------------------

VERBS = ("reserve reserve write write hit finish end remove evict " * 9 + "restart clear").split()


def change(table: PartTable, model: dict[Part, bool], verb: str, part: Part) -> None:
    """``model``: whether each part is stored."""
    held, value, gone = table.held_parts.get(part), table.value_for(part, part.number), []
    match verb:
        case "reserve" if not held:
            table.reserve(value, part, 0.0)
            model[part] = False
        case "write" if held:
            table.note_written(held, part.size_bytes)
            model[part] = True
        case "hit":
            table.note_hits(value, value.hits + 1)
        case "finish":
            table.note_finished(value)
        case "end":
            table.mark_dead(part.id)
        case "remove" if held:
            table.remove(held)
            gone = [part]
        case "evict":
            table.remove_value(value)
            gone = [modelled for modelled in model if modelled.id == part.id]
        case "restart":
            gone = [
                modelled
                for modelled in model
                if not model[modelled] or table.values[modelled.id] in table.dead_values
            ]
            table.restore(SavedParts(table.saved()))
        case "clear":
            table.clear()
            gone = list(model)
    for removed in gone:
        assert table.needs_listing or removed.name in table.files_to_unlink
        del model[removed]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_table_adds_up_after_any_changes(seed: int) -> None:
    table, model, random = PartTable(budget := DiskBudget(0)), dict[Part, bool](), Random(seed)
    for verb in random.choices(VERBS, k=5000):
        id = random.randrange(5)
        change(table, model, verb, part_of(id, random.randrange(2), 1 + id * MiB))
        values = set(table.values.values())
        sizes = [value.size_bytes for value in values]
        assert {part: held.is_stored for part, held in table.held_parts.items()} == model
        assert budget.part_bytes == sum(map(disk_bytes_of, model)) == sum(sizes)
        assert budget.largest_value_bytes in (0, *sizes)
        assert table.values.keys() == {part.id for part in model}
        assert {held.part for held in table.arriving} == {
            modelled for modelled in model if not model[modelled]
        }
        assert {held.part for held in table.unverified} == {
            modelled for modelled in model if model[modelled]
        }
        assert values >= {*table.dead_values, *table.unfinished_uploads}
        ranks = [victim.rank for victim in table.choose_victims(2**60, 0.0)]
        assert ranks == sorted(value.rank for value in values)


@pytest.mark.slow
def test_a_loop_hits_on_an_old_disk_where_measured_costs_leave_no_ties() -> None:
    table, drawn, ids = PartTable(budget := DiskBudget(0)), Random(1), dict[int, bytes]()

    def is_hit(key: int) -> bool:
        if found := table.values.get(ids.get(key, b"")):
            table.note_hits(found, found.hits + 1)
            return True
        ids[key] = drawn.randbytes(16)
        part = Part(ids[key], 0, 0, 1, b"\0%d" % key)
        new = table.value_for(part, drawn.uniform(0.98, 1.02))
        for victim in table.choose_victims(1, 0.0) if len(table) == 40 else ():
            budget.ranking.age(victim.priority)
            table.remove_value(victim)
        table.reserve(new, part, 0.0)
        return False

    assert not any(map(is_hit, range(100, 20_000)))
    hits = [sum(map(is_hit, range(42))) for _ in range(4)]
    assert hits[-1] > 28


def test_a_huge_cheap_value_is_room_for_extra_copies_only_once_it_is_no_newcomer() -> None:
    disk = Disk(10)
    disk.write("huge", cost_s=0.0, size=8 * SIZE)
    assert not disk.budget.admits_extra_copy(3 * SIZE, band=0)
    disk.write("next", cost_s=0.0)
    assert disk.budget.admits_extra_copy(3 * SIZE, band=0)
