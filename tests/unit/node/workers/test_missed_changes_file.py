"""The file in which a stop keeps what a failed disk has missed."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from tiercluster.cli.run.layout import Record, lay_out
from tiercluster.node.common.messages import StoreClosed
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.missed_changes_file import (
    NAME,
    read_missed_changes,
    save_missed_changes,
)
from tiercluster.tiermap.raft.files import RESERVE_BYTES, RESERVE_FILE, refill_reserve

CLOSED = StoreClosed(7, 1, missed_changes=b"changes")


def test_missed_changes_last_until_a_stop_without_any(tmp_path: Path) -> None:
    assert save_missed_changes(NodeSettings(data=tmp_path), CLOSED) == CLOSED
    assert read_missed_changes(tmp_path) == read_missed_changes(tmp_path) == b"changes"
    save_missed_changes(NodeSettings(data=tmp_path), StoreClosed(7, 0))
    assert read_missed_changes(tmp_path) == b""


def test_a_damaged_file_is_removed(tmp_path: Path) -> None:
    save_missed_changes(NodeSettings(data=tmp_path), CLOSED)
    path = tmp_path / NAME
    path.write_bytes(path.read_bytes()[:-1])
    assert (read_missed_changes(tmp_path), path.exists()) == (b"", False)


def test_a_file_that_cannot_be_read_is_not_ignored(tmp_path: Path) -> None:
    (tmp_path / NAME).mkdir()
    with pytest.raises(IsADirectoryError):
        read_missed_changes(tmp_path)


def test_entries_count_as_lost_if_the_file_cannot_be_written(tmp_path: Path) -> None:
    closed = save_missed_changes(NodeSettings(data=tmp_path / "missing"), CLOSED)
    assert (closed.entries, closed.lost) == (0, 8)


def test_a_disk_that_was_closed_cleanly_loses_nothing_without_the_file(tmp_path: Path) -> None:
    closed = StoreClosed(7, 0, missed_changes=b"index", has_marker=True)
    assert save_missed_changes(NodeSettings(data=tmp_path / "missing"), closed) == closed


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize(("size", "is_saved"), [(2**16, True), (RESERVE_BYTES, False)])
def test_a_full_disk_takes_the_missed_changes_that_fit_in_the_reserve_of_raft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, is_saved: bool, number: int
) -> None:
    shard = lay_out(NodeSettings(data=tmp_path, shards="2"), Record({})).nodes[number]
    shard.data.mkdir(parents=True, exist_ok=True)
    raft = tmp_path / "raft"
    raft.mkdir()
    refill_reserve(raft)
    real = os.pwrite

    def pwrite(fd: int, data: bytes, at: int) -> int:
        if len(data) > RESERVE_BYTES - (raft / RESERVE_FILE).stat().st_size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(fd, data, at)

    monkeypatch.setattr(os, "pwrite", pwrite)
    save_missed_changes(shard, StoreClosed(7, 0, missed_changes=bytes(size)))
    assert [path.name for path in shard.data.glob(f"{NAME}*")] == ([NAME] if is_saved else [])
