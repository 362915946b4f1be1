"""The Raft files can be written on a full disk, until their reserve is used up."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tiercluster.tiermap.raft import groups
from tiercluster.tiermap.raft.files import (
    BLOCK_BYTES,
    RESERVE_BYTES,
    RESERVE_FILE,
    JournalError,
    replace_durably,
)
from tiercluster.tiermap.raft.journal import Journal
from tiercluster.tiermap.raft.settings import RaftSettings


def reserved(directory: Path) -> int:
    return (directory / RESERVE_FILE).stat().st_size


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Journal]:
    """On a disk that has no space but what the reserve has given up since the last write."""
    journal = Journal(tmp_path)
    journal.onOneSecondTimer()
    real, held = os.pwrite, reserved(tmp_path)

    def pwrite(fd: int, data: Any, at: int) -> int:
        nonlocal held
        if os.path.samestat(os.fstat(fd), (tmp_path / RESERVE_FILE).stat()):
            return real(fd, data, at)  # on macOS, the reserve grows by writes
        if len(data) > held - reserved(tmp_path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        held = reserved(tmp_path)
        return real(fd, data, at)

    monkeypatch.setattr(os, "pwrite", pwrite)
    yield journal
    journal.abandon()


@pytest.mark.parametrize(
    "write",
    [
        lambda journal: journal.add(b"x", 1, 1),
        lambda journal: journal.setCurrentTerm(2, "n2"),
        lambda journal: journal.replace([(b"x", 1, 1)]),
    ],
    ids=["entry", "vote", "trim"],
)
def test_a_small_write_takes_one_block_which_the_reserve_gets_back(
    journal: Journal, tmp_path: Path, write: Callable[[Journal], None]
) -> None:
    write(journal)
    assert reserved(tmp_path) == RESERVE_BYTES - BLOCK_BYTES
    journal.onOneSecondTimer()
    assert reserved(tmp_path) == RESERVE_BYTES


def test_the_whole_reserve_can_be_used_and_then_the_disk_is_full(
    journal: Journal, tmp_path: Path
) -> None:
    replace_durably(tmp_path / "snapshot", bytes(RESERVE_BYTES))
    with pytest.raises(JournalError, match="No space left"):
        journal.add(b"x", 1, 1)


@pytest.mark.parametrize("holder", ["raft", "raft-7.new"], ids=["at once", "at the second try"])
def test_the_next_log_inherits_the_reserve_without_freeing_it(tmp_path: Path, holder: str) -> None:
    (tmp_path / holder).mkdir()
    (tmp_path / holder / "journal").write_bytes(b"earlier")
    (tmp_path / holder / RESERVE_FILE).write_bytes(b"this very file")
    directory = groups.directory_of(tmp_path, 7)
    groups.enter(RaftSettings("n1", "127.0.0.1:1", (), directory, group=7), b"state", True)
    assert (directory / RESERVE_FILE).read_bytes() == b"this very file"
