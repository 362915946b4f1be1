"""A sync on macOS empties the drive's cache, wherever the file system can."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tiercluster.platforms.files import sync_data, sync_file


@pytest.fixture
def fd(tmp_path: Path) -> Iterator[int]:
    with open(tmp_path / "file", "wb") as file:
        yield file.fileno()


@pytest.fixture
def control(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The `fcntl` of macOS."""
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control := Mock())
    return control


@pytest.mark.parametrize("sync", [sync_file, sync_data])
def test_a_sync_empties_the_cache_of_the_drive(
    sync: Callable[[int], None], fd: int, control: Mock
) -> None:
    sync(fd)
    control.assert_called_once_with(fd, fcntl.F_FULLFSYNC)


def test_a_file_system_without_a_full_sync_gets_a_plain_one(
    fd: int, control: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", plain := Mock())
    control.side_effect = OSError(errno.ENOTSUP, "not supported")
    sync_file(fd)
    plain.assert_called_once_with(fd)


def test_a_failed_full_sync_is_an_error(fd: int, control: Mock) -> None:
    control.side_effect = OSError(errno.EIO, "the drive has failed")
    with pytest.raises(OSError, match="the drive has failed"):
        sync_file(fd)
