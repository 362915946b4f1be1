"""The cold store: the data that it trusts after a close, and how it reports a sick disk."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.harness.mounts import Ext4Disk, fill, mount_tmpfs
from tiercluster.node.cold.cold_store import ColdStore, Opened
from tiercluster.node.cold.directory import IDENTITY, MAGIC
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.store.tiers.injected_faults import FaultPlan, Faults

from .store_calls import MARKER, ROOM, get, kind_of, put

ANOTHER_IDENTITY = IDENTITY.pack(MAGIC, 1, 2)

# --- open and close ---------------------------------------------------------------------------


def test_after_a_clean_close_everything_is_there_once(store: ColdStore) -> None:
    put(store, 5, 6, 9)
    size = store.size_bytes
    assert store.close(MARKER, b"index") is None
    assert store.open(wipe=False) == Opened(MARKER, b"index")
    assert (store.oldest, store.size_bytes) == (5, size)
    assert get(store, 6) == b"6" * 100
    put(store, 10)
    assert get(store, 9) == b"9" * 100
    store.close()
    assert store.open(wipe=False) == Opened()
    assert get(store, 6) is None


@pytest.mark.root
@pytest.mark.parametrize("index_bytes", [150_000, 2_000_000])
def test_on_a_full_file_system_the_oldest_blocks_make_room_for_the_marker(
    tmp_path: Path, faults: Faults, index_bytes: int
) -> None:
    mount_tmpfs(tmp_path / "cold", "1m")
    store, index = ColdStore(str(tmp_path / "cold"), faults), bytes(index_bytes)
    store.open(wipe=False)
    for number in range(1, 9):
        assert store.write([(number, bytes(100_000))], ROOM) is None
    fill(tmp_path / "cold")
    failure = store.close(MARKER, index)
    if index_bytes > 2**20:
        assert kind_of(failure) is FailureKind.NO_SPACE
    else:
        assert store.open(wipe=False) == Opened(MARKER, index)
        assert (store.oldest, get(store, 8)) == (3, bytes(100_000))
    store.close()


def test_after_a_crash_nothing_is_trusted(store: ColdStore, tmp_path: Path) -> None:
    put(store, 1)
    store.close(MARKER)
    store.open(wipe=False)
    store.release()  # as if the process had been killed
    assert ColdStore(str(tmp_path / "cold"), Faults(lambda _: None)).open(wipe=False) == Opened()
    assert not list((tmp_path / "cold").glob("*.blocks"))


def test_a_disk_in_a_newer_format_is_not_touched(store: ColdStore, tmp_path: Path) -> None:
    put(store, 1)
    store.close(MARKER)
    (tmp_path / "cold/formats").write_text('{"blocks": 99}')
    before = {file: file.read_bytes() for file in (tmp_path / "cold").iterdir()}
    for failure in (store.open(wipe=False), store.open(wipe=True), store.probe()):
        assert "newer tiercluster" in str(failure)
    assert {file: file.read_bytes() for file in (tmp_path / "cold").iterdir()} == before


def test_wipe_empties_even_after_a_clean_close_and_removes_what_sqlite_left(
    store: ColdStore, tmp_path: Path
) -> None:
    for name in ("cold.db", "cold.db-wal", "cold.db.corrupt-2"):
        (tmp_path / "cold" / name).write_text("of an earlier version")
    put(store, 1)
    store.close(MARKER)
    assert store.open(wipe=True) == Opened()
    assert get(store, 1) is None
    assert {file.name for file in (tmp_path / "cold").iterdir()} == {"formats", "store"}


@pytest.mark.parametrize("damage", ["cut", "flip", "empty", "segment", "store", "older"])
def test_a_marker_that_does_not_verify_is_set_aside_and_one_is_kept(
    store: ColdStore, tmp_path: Path, damage: str
) -> None:
    directory = tmp_path / "cold"
    for _ in range(3):
        put(store, 1, 2)
        store.close(MARKER, b"index" * 100)
        clean = directory / "clean"
        whole = clean.read_bytes()
        match damage:
            case "cut":
                clean.write_bytes(whole[:-1])
            case "flip":
                clean.write_bytes(whole[:100] + bytes([whole[100] ^ 1]) + whole[101:])
            case "empty":
                clean.write_bytes(b"")
            case "segment":
                os.truncate(next(directory.glob("*.blocks")), 100)
            case "store":
                (directory / "store").write_bytes(ANOTHER_IDENTITY)
            case "older":  # its index has no slots, versions or sizes
                clean.write_bytes(b"CLEAN3" + whole[6:])
        opened = store.open(wipe=False)
        assert isinstance(opened, Opened)
        assert opened.marker is None
        assert "clean.corrupt-" in opened.note
        assert get(store, 1) is None
    assert [p.name for p in directory.glob("*.corrupt-*")] == ["clean.corrupt-3"]


@pytest.mark.parametrize("content", [b"?" * 24, b"?", b""])
def test_a_damaged_identity_file_is_repaired_without_any_loss(
    store: ColdStore, tmp_path: Path, content: bytes
) -> None:
    put(store, 1)
    (tmp_path / "cold/store").write_bytes(content)
    assert store.probe_in_use() is None

    store.close(MARKER)
    (tmp_path / "cold/store").write_bytes(content)
    assert store.open(wipe=False) == Opened(MARKER)
    assert get(store, 1) == b"1" * 100


def test_a_store_with_another_identity_fails_only_once(store: ColdStore, tmp_path: Path) -> None:
    put(store, 1)
    (tmp_path / "cold/store").write_bytes(ANOTHER_IDENTITY)
    assert kind_of(store.probe_in_use()) is FailureKind.CORRUPT
    assert store.probe() is None
    assert (store.probe_in_use(), get(store, 1)) == (None, None)


def test_a_close_that_fails_leaves_no_marker(
    store: ColdStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(store, 1)
    with monkeypatch.context() as broken:
        broken.setattr(os, "replace", _fail)
        assert kind_of(store.close(MARKER)) is FailureKind.IO_ERROR
    assert store.open(wipe=False) == Opened()


def _fail(*_: object) -> None:
    raise OSError("broken")


# --- failures ---------------------------------------------------------------------------------


def test_a_closed_store_answers_gone(store: ColdStore) -> None:
    store.close()
    assert kind_of(store.read([1])) is FailureKind.GONE
    assert kind_of(store.read([])) is FailureKind.GONE
    assert kind_of(store.write([(1, b"")], ROOM)) is FailureKind.GONE


def test_a_directory_that_cannot_be_made_is_a_failure(tmp_path: Path, faults: Faults) -> None:
    (tmp_path / "file").write_text("in the way")
    assert isinstance(ColdStore(str(tmp_path / "file" / "cold"), faults).open(wipe=False), Failure)


def test_more_at_once_than_the_store_may_hold_is_refused(store: ColdStore) -> None:
    put(store, 1)
    assert kind_of(store.write([(2, bytes(2000))], 1500)) is FailureKind.TOO_LARGE
    assert get(store, 1) is not None


@pytest.mark.parametrize(
    ("plan", "kind"), [("eio", FailureKind.IO_ERROR), ("enospc", FailureKind.NO_SPACE)]
)
def test_injected_errors_hit_writes_and_probes_and_clear(
    store: ColdStore, faults: Faults, plan: str, kind: FailureKind
) -> None:
    faults.use(FaultPlan(plan))
    assert kind_of(store.write([(1, b"x")], ROOM)) is kind
    assert kind_of(store.probe()) is kind
    faults.use(None)
    put(store, 1)
    assert store.probe() is None
    assert get(store, 1) is not None


def test_injected_corruption_fails_reads_and_probes_but_harms_nothing(
    store: ColdStore, faults: Faults
) -> None:
    put(store, 1)
    faults.use(FaultPlan("corrupt"))
    found = store.read([1])
    assert isinstance(found, tuple)
    assert found[0] == (None,)
    assert kind_of(found[1]) is FailureKind.CORRUPT
    assert kind_of(store.probe()) is FailureKind.CORRUPT
    faults.use(None)
    assert get(store, 1) == b"1" * 100


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_bad_sector_costs_its_block_and_a_dead_disk_fails_the_read(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch, is_dead: bool
) -> None:
    put(store, 1, 2)
    real = os.pread

    def pread(fd: int, size: int, at: int) -> bytes:
        if is_dead or (at == 0 and size > 100):
            raise OSError(errno.EIO, "bad sector")
        return real(fd, size, at)

    monkeypatch.setattr("tiercluster.node.cold.log.read_cached", lambda *_: None)
    monkeypatch.setattr(os, "pread", pread)
    found = store.read((1, 2))
    if is_dead:
        assert kind_of(found) is FailureKind.IO_ERROR
        return
    assert isinstance(found, tuple)
    assert found[0] == (None, b"2" * 100)
    assert kind_of(found[1]) is FailureKind.CORRUPT


@pytest.mark.root
def test_a_full_disk_is_no_space_and_the_reads_go_on(tmp_path: Path, faults: Faults) -> None:
    mount_tmpfs(tmp_path / "cold", "1m")
    store = ColdStore(str(tmp_path / "cold"), faults)
    assert isinstance(store.open(wipe=False), Opened)
    put(store, 1)
    filler = fill(tmp_path / "cold")
    assert kind_of(store.write([(2, bytes(100_000))], ROOM)) is FailureKind.NO_SPACE
    assert kind_of(store.probe()) is FailureKind.NO_SPACE
    assert get(store, 1) == b"1" * 100
    filler.unlink()
    assert store.probe() is None
    put(store, 2)
    assert get(store, 2) == b"2" * 100
    store.close()


# --- probes -----------------------------------------------------------------------------------


def test_a_probe_opens_a_closed_store_as_it_was_and_takes_its_marker(store: ColdStore) -> None:
    put(store, 1)
    store.close(MARKER)
    assert store.probe() is None
    assert get(store, 1) is not None
    store.close()
    assert store.open(wipe=False) == Opened()


def test_a_probe_by_a_new_process_trusts_no_marker(
    store: ColdStore, tmp_path: Path, faults: Faults
) -> None:
    """Its node may have restarted its block numbers, and could not tell old from new."""
    put(store, 1)
    store.close(MARKER)
    new = ColdStore(str(tmp_path / "cold"), faults)
    assert new.probe() is None
    assert get(new, 1) is None
    new.close()


# --- power cuts -------------------------------------------------------------------------------


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Ext4Disk]:
    disk = Ext4Disk(tmp_path / "image", tmp_path / "disk", "64M")
    yield disk
    disk.unplug()


@pytest.mark.root
def test_a_power_cut_after_a_clean_close_loses_nothing(disk: Ext4Disk, faults: Faults) -> None:
    store = ColdStore(str(disk.where / "cold"), faults)
    store.open(wipe=False)
    for first in range(1, 30_001, 1000):
        put(store, *range(first, first + 1000))
    assert store.close(MARKER, b"index") is None
    restart(disk)
    assert store.open(wipe=False) == Opened(MARKER, b"index")
    assert all(get(store, number) for number in range(30_000, store.oldest - 1, -100))
    store.close()


@pytest.mark.root
def test_a_power_cut_after_an_open_finds_no_marker(disk: Ext4Disk, faults: Faults) -> None:
    store = ColdStore(str(disk.where / "cold"), faults)
    store.open(wipe=False)
    put(store, 1)
    store.close(MARKER)
    assert store.open(wipe=False) == Opened(MARKER)
    disk.cut_power()
    assert isinstance(store.write([(2, bytes(10_000))], ROOM) or store.probe(), Failure)
    store.release()
    restart(disk)
    assert store.open(wipe=False) == Opened()
    store.close()


def restart(disk: Ext4Disk) -> None:
    disk.cut_power()
    disk.unplug()
    disk.plug_in()


def test_a_probe_is_timed_like_a_write_and_a_read_which_wait_for_no_sync(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now=0.0)

    def slow(call: Callable[..., object], seconds: float, *arguments: object) -> object:
        clock.now += seconds
        return call(*arguments)

    monkeypatch.setattr("tiercluster.node.cold.cold_store.monotonic", lambda: clock.now)
    for name, seconds in (("pwrite", 1.0), ("pread", 2.0), ("fsync", 80.0)):
        monkeypatch.setattr(os, name, partial(slow, getattr(os, name), seconds))
    store.close()
    assert store.probe() is None
    assert store.probed_s == 3.0


def test_a_probe_of_a_store_in_use_waits_for_no_sync_and_reports_one_that_failed(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end, syncs = threading.Event(), list[int]()

    def fsync(fd: int) -> None:
        syncs.append(fd)
        may_end.wait()
        raise OSError(errno.EIO, "lost")

    monkeypatch.setattr(os, "fsync", fsync)
    assert [store.probe_in_use() for _ in range(3)] == [None] * 3
    may_end.set()
    store.flusher.wait()
    assert len(syncs) == 1, "syncs pile up behind one that hangs"
    assert kind_of(store.probe_in_use()) is FailureKind.IO_ERROR


def test_a_probe_of_a_store_in_use_opens_nothing(store: ColdStore) -> None:
    store.close()
    assert kind_of(store.probe_in_use()) is FailureKind.GONE


def test_a_close_waits_for_the_files_that_an_earlier_store_is_still_syncing(
    store: ColdStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = Mock()
    monkeypatch.setattr(store.flusher, "wait", waits)
    store.release()  # as after an open that failed
    assert store.close() is None
    waits.assert_called_once()
