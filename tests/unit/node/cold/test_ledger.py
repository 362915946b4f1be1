"""The ledger's files: what a store finds after a crash, and after damage."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from math import inf
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from tiercluster.node.cold import ledger, marker
from tiercluster.node.cold.cold_store import ColdStore, Opened
from tiercluster.node.cold.directory import LEDGER_FILE
from tiercluster.node.common.blocks import Packer, Record, record_of
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.store.ledger.batches import Commit, Committed, Put, rows_in
from tiercluster.node.store.tiers.injected_faults import Faults
from tiercluster.operations.part_files import PartFile
from tiercluster.operations.parts import Part
from tiercluster.operations.ranking import LAST

FAULTS = Faults(lambda seconds: None)
VALUE = b"an incompressible value"
PART = Part(bytes(16), 0, 0, 100, b"\0k")

ROOMY = 2**30, LAST, 0, (0.0, 0, 0.0), 100, 100  # the fields of a commit that evicts nothing


def commit(store: ColdStore, number: int, **changes: Any) -> Committed | Failure:
    empty = Commit(number, number == 1, b"header", "p1", (), (), {}, {}, {}, (), 0.0, *ROOMY)
    return store.commit(empty._replace(**changes), FAULTS)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ColdStore]:
    store = ColdStore(str(tmp_path / "cold"), FAULTS)
    store.open(wipe=False)
    assert isinstance(
        commit(store, 1, puts=[Put(8, 1, 1, 1, inf, 1, 0, 0.0, b"\0k", 1, 0, VALUE)]), Committed
    )
    yield store
    store.release()


def test_a_commit_sweeps_only_as_many_unchecked_rows_as_it_may(store: ColdStore) -> None:
    puts = [Put(id, id, 1, 1, inf, 1, 0, 0.0, b"\0%d" % id, 1, 0, VALUE) for id in (10, 12)]
    commit(store, 2, puts=puts)
    results = [
        commit(store, 3, gaps=[0], max_swept_bytes=0),
        commit(store, 4, max_swept_bytes=1),
        commit(store, 5),
    ]
    done = [result for result in results if isinstance(result, Committed)]
    assert [(len(result.swept), result.gaps) for result in done] == [(0, [0]), (1, [0]), (2, [])]


def test_a_commit_ages_and_evicts_only_as_many_rows_as_it_may(
    store: ColdStore, tmp_path: Path
) -> None:
    ids = range(16, 16 * 101, 16)
    commit(
        store, 2, puts=[Put(id, id, 1, 1, inf, 1, id, 1.0, b"%d" % id, 1, 0, VALUE) for id in ids]
    )
    result = commit(store, 3, oldest_newcomer=2**20, max_bytes=0, removals=(5, 2**20))
    assert isinstance(result, Committed)
    assert len(result.evicted) == 5

    with closing(sqlite3.connect(tmp_path / "cold" / LEDGER_FILE)) as database:
        assert database.execute("SELECT count(*) FROM entries WHERE stamp").fetchall() == [(95,)]


def crashed(tmp_path: Path) -> Path:
    """The directory as a killed process leaves it."""
    return shutil.copytree(tmp_path / "cold", tmp_path / "crashed")


def opened(directory: Path, process: str = "p2") -> Opened:
    store = ColdStore(str(directory), FAULTS)
    found = store.open(wipe=False, process=process)
    store.release()
    assert isinstance(found, Opened)
    return found


def test_a_ledger_remembers_its_writer_and_the_last_processes_that_opened_it(
    store: ColdStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "MAX_PROCESSES", 2)
    found = opened(directory := crashed(tmp_path)).ledger
    assert (found.commit, found.last_row, found.processes) == (1, 8, ["p1", "p2"])
    assert opened(directory, "p3").ledger.processes == ["p1", "p3"]


@pytest.mark.parametrize("damage", ["short log", "no log", "garbage"])
def test_a_ledger_that_has_lost_a_commit_is_removed(
    store: ColdStore, tmp_path: Path, damage: str
) -> None:
    log = tmp_path / "cold" / f"{LEDGER_FILE}-wal"
    before = log.read_bytes()
    commit(store, 2, expiries={8: None})
    directory = crashed(tmp_path)
    (directory / log.name).write_bytes(before if damage == "short log" else b"")
    if damage == "garbage":
        (directory / LEDGER_FILE).write_bytes(b"garbage" * 1000)
    found = opened(directory)
    assert (found.ledger, [*directory.glob("ledger*")]) == (None, [])
    assert (LEDGER_FILE if damage == "garbage" else "database of persistent entries") in found.note


def test_a_damaged_value_is_never_read(store: ColdStore, tmp_path: Path) -> None:
    assert VALUE in store.read([-8])[0][0]
    store.close()
    file = tmp_path / "cold" / LEDGER_FILE
    file.write_bytes(file.read_bytes().replace(VALUE, VALUE.upper()))
    store.open(wipe=False, process="p2")
    blocks, failure = store.read([-8])
    assert (blocks, failure.kind) == ((None,), FailureKind.CORRUPT)


@pytest.mark.linux
def test_a_key_is_read_without_its_value(store: ColdStore) -> None:
    commit(store, 2, puts=[Put(16, 1, 1, 1, inf, 1, 0, 0.0, b"\0large", 7, 3, os.urandom(2**20))])
    before = psutil.Process().io_counters().read_chars
    blocks, _ = store.read([-16], metadata_only=True)
    assert psutil.Process().io_counters().read_chars - before < 2**16
    assert record_of(*Packer().cut(blocks, [0], metadata_only=True)) == Record(
        b"\0large", 7, 3, b""
    )


def test_a_damaged_key_is_never_read(store: ColdStore, tmp_path: Path) -> None:
    commit(store, 2, puts=[Put(16, 1, 1, 1, inf, 1, 0, 0.0, b"\0some key", 1, 0, VALUE)])
    store.close()
    file = tmp_path / "cold" / LEDGER_FILE
    file.write_bytes(file.read_bytes().replace(b"some key", b"same key", 1))
    store.open(wipe=False, process="p2")
    blocks, failure = store.read([-16], metadata_only=True)
    assert (blocks, failure.kind) == ((None,), FailureKind.CORRUPT)


def test_a_removed_file_is_noticed_without_a_commit(store: ColdStore, tmp_path: Path) -> None:
    assert store.check_ledger() is None
    (tmp_path / "cold").rename(tmp_path / "away")
    assert store.check_ledger() is None
    (tmp_path / "away").rename(tmp_path / "cold")
    (tmp_path / "cold" / LEDGER_FILE).unlink()
    assert store.check_ledger().kind is FailureKind.CORRUPT


def test_a_commit_to_a_removed_file_fails(store: ColdStore, tmp_path: Path) -> None:
    (tmp_path / "cold" / f"{LEDGER_FILE}-wal").unlink()
    assert commit(store, 2).kind is FailureKind.CORRUPT


@pytest.mark.parametrize("is_torn", [False, True])
def test_an_unsynced_part_counts_only_if_it_is_complete(
    store: ColdStore, tmp_path: Path, is_torn: bool
) -> None:
    with (tmp_path / "cold" / PART.name).open("wb") as file:
        PartFile(PART, file.fileno()).allocate()
        PartFile(PART, file.fileno()).write(0, [b"x" * 100])
        os.pwrite(file.fileno(), bytes(10 * is_torn), 0)
    commit(store, 2, parts={PART.name: (row := (PART.pack(), 1.0, 2, 3.0, 4, 5.0), False)})
    assert [*map(tuple, rows_in(opened(crashed(tmp_path)).ledger.parts))] == (
        [] if is_torn else [row]
    )


@pytest.mark.parametrize(("commits", "is_kept"), [(range(1, 2), True), (range(2, 9), False)])
def test_a_new_cold_process_keeps_only_the_ledger_that_its_shard_knows(
    store: ColdStore, tmp_path: Path, commits: range, is_kept: bool
) -> None:
    (part := crashed(tmp_path) / PART.name).touch()
    other = ColdStore(str(part.parent), FAULTS)
    assert other.probe(commits) is None
    assert other.has_ledger == part.exists() == bool(other.read([-8])[0][0]) == is_kept
    other.release()


@pytest.mark.parametrize("method", ["__init__", "open", "load", "block", "commit"])
def test_a_read_that_fails_once_is_not_taken_for_damage(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def fail_once(*arguments: object) -> None:
        monkeypatch.undo()
        raise sqlite3.DatabaseError("database disk image is malformed")

    monkeypatch.setattr(ledger.LedgerTables, method, fail_once)
    assert store.open(wipe=False, process="p2").ledger
    assert isinstance(store.load([0], FAULTS), list)
    assert isinstance(commit(store, 2), Committed)
    assert VALUE in store.read([-8])[0][0]


def test_a_ledger_that_cannot_be_examined_is_not_taken_for_a_missing_one(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(path: Any, **options: Any) -> os.stat_result:
        if str(path).endswith(LEDGER_FILE):
            raise OSError(errno.EIO, "I/O error")
        return stat(path, **options)

    stat = os.stat
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", failing)
        outcomes = commit(store, 2), store.open(wipe=False, process="p2")
    assert [outcome.kind for outcome in outcomes] == [FailureKind.IO_ERROR] * 2
    assert store.open(wipe=False, process="p2").ledger


def test_a_bad_sector_in_an_unsynced_part_does_not_keep_the_store_closed(
    store: ColdStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cold" / PART.name).touch()
    commit(store, 2, parts={PART.name: (row := (PART.pack(), 1.0, 2, 3.0, 4, 5.0), False)})
    monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(errno.EIO, "bad sector")))
    assert [*map(tuple, rows_in(opened(crashed(tmp_path)).ledger.parts))] == [row]


@pytest.mark.parametrize("is_lasting", [False, True])
def test_only_a_marker_that_stays_unreadable_on_a_working_disk_is_set_aside(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch, is_lasting: bool
) -> None:
    store.close(("p1", 1), b"index")
    monkeypatch.setattr(marker, "_read_up_to", failing := Mock(side_effect=OSError(errno.EIO, "")))
    with monkeypatch.context() as whole_disk:
        whole_disk.setattr(os, "pread", failing)
        assert {store.open(wipe=False).kind for _ in range(3)} == {FailureKind.IO_ERROR}
    assert store.open(wipe=False).kind is FailureKind.IO_ERROR
    if not is_lasting:
        monkeypatch.undo()
    found = store.open(wipe=False)
    assert (found.ledger.commit, found.index) == (1, b"" if is_lasting else b"index")


@pytest.mark.slow
def test_a_large_delete_needs_little_room_for_the_log(store: ColdStore, tmp_path: Path) -> None:
    """A user who finds the file system full clears a namespace, so this must work there."""
    data, size_bytes = Random(0).randbytes(100_000), 4 * 2**20
    for id in range(16, 52):
        put = Put(id, 1, 1, 1, inf, 1, 0, 0.0, b"\0k", 1, 0, data)
        commit(store, id, puts=[put], max_bytes=size_bytes)
    done = commit(store, 60, expiries=dict.fromkeys(range(16, 34)), max_bytes=size_bytes)
    assert isinstance(done, Committed)
    assert (tmp_path / "cold" / "ledger.db-wal").stat().st_size < size_bytes / 6
    assert (tmp_path / "cold" / "ledger.db").stat().st_size < done.size_bytes + size_bytes / 10
    assert done.size_bytes < size_bytes / 2


@pytest.mark.slow
def test_many_deletes_need_little_room_for_the_log(
    store: ColdStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def measured(tables: ledger.LedgerTables, changes: Commit) -> Committed:
        committed = original(tables, changes)
        sizes.append((tmp_path / "cold" / "ledger.db-wal").stat().st_size)
        return committed

    original, sizes = ledger.LedgerTables.commit, list[int]()
    monkeypatch.setattr(ledger.LedgerTables, "commit", measured)
    data, limits = Random(0).randbytes(1000), {"max_bytes": 2**21, "max_rows": 16}
    for first in range(16, 1016, 50):
        ids = range(first, first + 50)
        puts = [Put(id, id, 1, 1, inf, 1, 0, 0.0, b"\0k", 1, 0, data) for id in ids]
        commit(store, first, puts=puts, **limits)
    done = commit(store, 2000, expiries=dict.fromkeys(range(16, 1016, 2)), **limits)
    assert isinstance(done, Committed)
    assert sizes[-1] < 2**18
    assert done.size_bytes < 1_000_000
