"""Nothing in the directory of a local node leads out of it."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from tiercluster.cluster.local_directory import PARTS, LocalDirectory, LockFile
from tiercluster.common.links import SCRATCH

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
    names = "users", "log.1", SCRATCH, "data/formats", "data/raft/lock", "copies/formats.new"
    for name in names:
        (directory.path / name).parent.mkdir(parents=True, exist_ok=True)
        PLANTS[plant](victim, directory.path / name)
    with directory.opened(with_copies=True) as opened:
        for name in names:
            with closing(LockFile(opened.path / name)) as file:
                file.write("ours")
    assert victim.read_text() == "years of work"


@pytest.mark.parametrize("name", ["keys", "keys/client.key_secret", "data", PARTS, "copies"])
def test_a_link_to_a_folder_is_removed_and_the_keys_are_complete(
    directory: LocalDirectory, tmp_path: Path, name: str
) -> None:
    (outside := tmp_path / "outside").mkdir()
    (path := directory.path / name).parent.mkdir(exist_ok=True)
    if path.exists():
        path.rename(tmp_path / "aside")
    path.symlink_to(outside)
    directory.prepare()
    directory.client_keys()
    assert (path.is_symlink(), list(outside.iterdir())) == (False, [])


def test_a_large_value_is_not_opened_through_a_link(
    directory: LocalDirectory, victim: Path
) -> None:
    (directory.path / PARTS).mkdir(parents=True)
    (directory.path / PARTS / PART).symlink_to(victim)
    directory.copies.symlink_to(victim.parent)
    for relative in (f"{PARTS}/{PART}", f"copies/{victim.name}"):
        with pytest.raises(FileNotFoundError):
            directory.open_file(relative, os.O_WRONLY)


def test_a_copy_with_hard_links_leaves_its_running_origin_alone(
    directory: LocalDirectory, tmp_path: Path
) -> None:
    running, keys = LockFile(directory.running), LockFile(directory.keys, os.O_RDONLY)
    assert running.take(fcntl.LOCK_EX)
    assert keys.take(fcntl.LOCK_EX)
    copy = LocalDirectory(
        shutil.copytree(directory.parent, tmp_path / "copy", copy_function=os.link)
    )
    directory.prepare()
    copy.prepare()
    assert running.is_in_place
    assert not LockFile(copy.running).is_held
    assert copy.client_keys().secret == directory.client_keys().secret
