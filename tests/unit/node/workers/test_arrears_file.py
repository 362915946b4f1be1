"""The file in which a stop keeps what a failed disk has missed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster.node.common.messages import StoreClosed
from tiercluster.node.workers.arrears_file import NAME, read_arrears, save_arrears

CLOSED = StoreClosed(7, 1, arrears=b"changes")


def test_arrears_last_until_a_stop_without_any(tmp_path: Path) -> None:
    assert save_arrears(tmp_path, CLOSED) == CLOSED
    assert read_arrears(tmp_path) == read_arrears(tmp_path) == b"changes"
    save_arrears(tmp_path, StoreClosed(7, 0))
    assert read_arrears(tmp_path) == b""


def test_a_damaged_file_is_removed(tmp_path: Path) -> None:
    save_arrears(tmp_path, CLOSED)
    path = tmp_path / NAME
    path.write_bytes(path.read_bytes()[:-1])
    assert (read_arrears(tmp_path), path.exists()) == (b"", False)


def test_a_file_that_cannot_be_read_is_not_ignored(tmp_path: Path) -> None:
    (tmp_path / NAME).mkdir()
    with pytest.raises(IsADirectoryError):
        read_arrears(tmp_path)


def test_entries_count_as_lost_if_the_file_cannot_be_written(tmp_path: Path) -> None:
    closed = save_arrears(tmp_path / "missing", CLOSED)
    assert (closed.entries, closed.lost) == (0, 8)
