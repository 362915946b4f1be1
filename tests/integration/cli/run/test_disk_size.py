"""The size of the cold tier that `start` chooses."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.integration.cli.conftest import Run
from tiercluster.cli.run import disk_size, start
from tiercluster.node.settings import MiB, NodeSettings
from tiercluster.tiermap.raft import lock_directory

GiB = 1024 * MiB
Start = Callable[..., int]


@pytest.fixture
def size(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Starts a node with this much free space, and returns the bytes of its cold tier."""
    seen: list[NodeSettings] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(start, "open_machine", seen.append)
    monkeypatch.setattr(start, "run_node", lambda _, announce: announce(True) or 0)
    monkeypatch.setattr(start, "port_problem", lambda _: "")

    def started(free_bytes: int, *flags: str) -> int:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_bytes))
        assert run("start", "--data=data", *flags).code == 0
        return seen[-1].cold.capacity_bytes

    return started


@pytest.mark.parametrize(
    ("free", "chosen"), [(0, 256 * MiB), (8 * GiB, 2 * GiB), (2**50, 16 * GiB)]
)
def test_a_new_node_takes_a_quarter_of_the_free_space(size: Start, free: int, chosen: int) -> None:
    assert size(free) == chosen


def test_a_node_that_has_filled_its_disk_keeps_its_size(size: Start, run: Run) -> None:
    assert size(8 * GiB) == size(6 * GiB) == size(0, "--shards=4") == 2 * GiB
    Path("node.toml").write_text('data = "data"')
    shown = run("config", "check", "node.toml", "--json").json["cold.size"]
    assert shown == {"value": "2GiB", "origin": "last start"}


def test_a_size_that_was_given_stays_until_another_is(size: Start) -> None:
    assert size(8 * GiB, "--cold=100GiB") == size(8 * GiB) == 100 * GiB
    assert size(8 * GiB, "--cold=256MiB") == size(8 * GiB) == 256 * MiB


def test_directories_on_one_file_system_share_it_and_a_later_disk_adds_room(size: Start) -> None:
    disks = "--cold-dir=a", "--cold-dir=b"
    assert size(8 * GiB, *disks) == 2 * GiB
    assert size(8 * GiB, *disks, "--cold-dir=c") == 3 * GiB


@pytest.mark.parametrize("content", ["", "many", "-5", "9" * 100])
def test_a_damaged_record_counts_as_none(size: Start, content: str) -> None:
    size(4 * GiB)
    Path("data", disk_size.RECORD).write_text(content)
    assert size(8 * GiB) == 2 * GiB


def test_without_a_record_the_size_has_room_for_what_is_stored(size: Start) -> None:
    Path("disk/n1").mkdir(parents=True)
    with open("disk/n1/stored", "wb") as file:
        file.truncate(4 * GiB)
    assert size(8 * GiB, "--cold-dir=disk") == 5 * GiB


def test_a_second_start_does_not_change_the_size_of_a_node_that_runs(size: Start) -> None:
    size(8 * GiB)
    with open(lock_directory(Path("data")), "rb"):
        size(8 * GiB, "--cold=1MiB")
    assert size(8 * GiB) == 2 * GiB


def test_start_logs_the_size_that_it_has_chosen(size: Start) -> None:
    with capture_logs() as lines:
        size(8 * GiB), size(0), size(0, "--cold=1GiB"), size(0, "--data=new")
    assert [(line["size"], line["by"], line.get("note")) for line in lines] == [
        ("2.0 GiB", "free space", None),
        ("2.0 GiB", "last start", None),
        ("256 MiB", "free space", "the minimum, because little space is free"),
    ]


@pytest.mark.parametrize(
    ("line", "weight"),
    [
        ("", 2),
        ('cold = "1MiB"', 0.000977),
        ('cold = "14TB"', 13_000),
        ('cold = "9999TB"', 1e6),
        ("weight = 1", 1),
    ],
)
def test_the_default_weight_follows_the_size_and_not_the_free_space(
    size: Start, run: Run, line: str, weight: float
) -> None:
    size(8 * GiB)
    size(7 * GiB)
    Path("node.toml").write_text(f'data = "data"\n{line}')
    assert run("config", "check", "node.toml", "--json").json["weight"]["value"] == weight
