"""Nothing in the directory of a `disk_cache` leads out of it."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tiercluster.common.links import SCRATCH
from tiercluster.operations.local_directory import LocalDirectory

PART = f"{'0' * 32}-0.part"
PLANTS: dict[str, Callable[[Path, Path], object]] = {
    "symbolic link": os.symlink,
    "hard link": os.link,
    "pipe": lambda victim, path: os.mkfifo(path),
}


@pytest.fixture
def directory(tmp_path: Path) -> LocalDirectory:
    (made := LocalDirectory(tmp_path / "cache")).prepare()
    return made


@pytest.fixture
def victim(tmp_path: Path) -> Path:
    (made := tmp_path / "thesis").write_text("years of work")
    return made


@pytest.mark.parametrize("plant", PLANTS)
def test_a_write_reaches_nothing_outside(
    directory: LocalDirectory, victim: Path, plant: str
) -> None:
    names = "formats", "formats.new", SCRATCH
    directory.copies.mkdir()
    for name in names:
        PLANTS[plant](victim, directory.copies / name)
    with directory.opened_copies() as copies:
        for name in names:
            (copies / name).write_text("ours")
    assert victim.read_text() == "years of work"


def test_a_link_to_a_folder_is_removed(directory: LocalDirectory, tmp_path: Path) -> None:
    directory.copies.symlink_to(tmp_path)
    with directory.opened_copies() as copies:
        assert not copies.is_symlink()


def test_a_large_value_is_not_opened_through_a_link(
    directory: LocalDirectory, victim: Path
) -> None:
    (directory.path / "folder").mkdir(parents=True)
    (directory.path / "folder" / PART).symlink_to(victim)
    directory.copies.symlink_to(victim.parent)
    for relative in (f"folder/{PART}", f"copies/{victim.name}"):
        with pytest.raises(FileNotFoundError):
            directory.open_file(relative, os.O_WRONLY)
