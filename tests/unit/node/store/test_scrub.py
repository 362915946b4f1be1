"""The scrub finds the parts and rows that are gone or have rotted, and they are fetched again."""

from __future__ import annotations

import cbor2
import pytest

from tests.harness.memory_parts import PIECE, Make, Nodes, make, three, value
from tests.unit.node.fake_cold import ROT
from tiercluster.node.common.cold_messages import ColdCheckParts, ColdMovePart, ColdRead
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.store import background, scrub
from tiercluster.node.store.parts import files

from .rotting_disks import early, fill, rot_rows

__all__ = ["early", "make", "three"]


def sent(nodes: Nodes, kind: type) -> list:
    return [command for command in nodes.cluster["n1"].cold.log if isinstance(command, kind)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("damage", ["removed", "truncated", "rotted"])
def test_damaged_files_come_back_unread(early: None, three: Nodes, damage: str) -> None:
    fill(three, large=6)
    disk = three.cluster["n1"].cold.files
    before = {name: bytes(file) for name, file in disk.items()}
    for name, file in list(disk.items()):
        match damage:
            case "removed":
                del disk[name]
            case "truncated":
                del file[-1]
            case "rotted":
                file[: len(ROT)] = ROT
    for _ in range(90 if damage == "rotted" else 25):
        three.wait(0.1)
        is_awaited = three.count("parts_to_copy") or three.count("scrub_hurries")
        assert is_awaited or disk == before or not three.count("parts_lost")
    assert disk == before
    assert three.count("parts_lost") == len(before) > 15  # enough to open the breaker
    assert three.count("parts_to_copy") == three.count("scrub_hurries") == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("column", ["block", "head"])
def test_rotted_rows_come_back_on_owner_and_replica(early: None, three: Nodes, column: str) -> None:
    fill(three, small=30)
    rotted = rot_rows(three, "n1", column)
    three.wait(4)
    query = f"SELECT count(*) FROM blocks WHERE {column} != 0"
    assert three.cluster["n1"].cold.database.execute(query).fetchone() == (rotted,)
    assert three.count("rows_damaged") == rotted


def test_files_are_checked_in_pages_until_one_is_missing(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "PAGE_PARTS", 2)
    fill(alone := make(1, 1), large=6)
    assert max(len(cbor2.loads(page.parts)) for page in sent(alone, ColdCheckParts)) == 2
    assert len(sent(alone, ColdCheckParts)) == 3
    disk = alone.cluster["n1"].cold.files
    for name in list(disk)[15:]:
        del disk[name]
    alone.wait(1.5)
    assert alone.count("parts_lost") == 15


def test_stray_files_are_removed_in_pages(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "NAMES_PER_TURN", 2)
    fill(alone := make(1, 1), large=1)
    alone.cluster["n1"].cold.files |= {f"{number:x}-0.part": bytearray() for number in range(20)}
    alone.table().needs_listing = True
    alone.wait(0.3)
    assert alone.files() > 5
    alone.wait(2)
    assert alone.files() == 5


@pytest.mark.parametrize(
    ("limit", "size"), [("SMALL_STEP_ENTRIES", 4), ("SMALL_STEP_BYTES", 4 * 512)]
)
def test_a_crowded_slot_is_read_in_pages(
    early: None, make: Make, monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    monkeypatch.setattr(background, limit, size)
    fill(alone := make(1, 1), small=10, prefix="{slot}")
    alone.wait(1)
    assert [len(read.numbers) for read in sent(alone, ColdRead) if not read.metadata_only] == [
        4,
        4,
        2,
    ]


def test_a_hurry_ends_after_enough_intact_bytes(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "UNTHROTTLED_BYTES", 20 * PIECE)
    monkeypatch.setattr(scrub, "MIN_BYTES_PER_S", 1)
    fill(alone := make(1, 1), large=6)
    alone.cluster["n1"].cold.files.popitem()
    alone.wait(3)
    assert 20 * PIECE <= alone.count("scrubbed_bytes") <= 24 * PIECE
    assert alone.count("scrub_hurries") == 0


def test_even_a_hurry_keeps_to_the_budget(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "PART_BYTES_PER_S", 40 * PIECE)
    monkeypatch.setattr(background.BackgroundBudget, "share", lambda *_: background.MIN_SHARE)
    fill(alone := make(1, 1), large=6)
    alone.cluster["n1"].cold.files.popitem()
    alone.wait(3)
    assert 0 < alone.count("scrubbed_bytes") <= 16 * PIECE


def test_a_disk_that_garbles_every_read_is_not_emptied(early: None, make: Make) -> None:
    fill(alone := make(1, 1), large=6)
    alone.cluster["n1"].cold.failing = FailureKind.CORRUPT
    alone.wait(5)
    assert alone.count("parts_lost") == 1


@pytest.mark.slow
def test_a_node_that_runs_half_of_each_day_covers_its_disk_in_a_week(
    early: None, make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    day_s = 8.0
    for name in "PASS_S", "ROTATION_S":
        monkeypatch.setattr(scrub, name, getattr(scrub, name) / scrub.DAY_S * day_s)
    monkeypatch.setattr(scrub, "MIN_BYTES_PER_S", 1)
    covered = set[int]()
    for day in range(7):
        alone = make(1, 1)
        alone.cluster["n1"].core.engine.wall.offset_s = day * day_s
        monkeypatch.setattr(scrub, "slot_of_part", lambda part: part.number * 16)
        alone.set("large", value(0, 64 * 4 * PIECE))
        alone.wait(3.3 + day_s / 2)
        read = {order.part for order in sent(alone, ColdMovePart) if order.is_scrub}
        assert len(read) < 16
        covered |= {part.number for part in alone.sent_parts() if part.pack() in read}
    assert len(covered) == 64
