"""`start` refuses the disk of another member."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path

import pytest

from tiercluster.cli.run import foreign_disks, preflight
from tiercluster.cli.run.layout import Record, lay_out
from tiercluster.node.cold.directory import LEDGER_FILE, ColdDirectory
from tiercluster.node.settings import NodeSettings


def test_a_node_does_not_start_on_the_store_of_another(tmp_path: Path) -> None:
    ColdDirectory(str(tmp_path / "cold"), node="n2").close()
    assert not list(preflight.problems(NodeSettings(id="n2", data=tmp_path)))
    (problem,) = preflight.problems(NodeSettings(id="n1", data=tmp_path))
    assert "holds the values of n2" in problem.text


def test_a_swapped_disk_is_refused_but_not_a_new_one(tmp_path: Path) -> None:
    disks = tmp_path / "a", tmp_path / "b"
    settings = NodeSettings(data=tmp_path / "data", cold_dirs=disks, shards="4")
    layout = lay_out(settings, lay_out(settings, Record()).record)
    for node in layout.nodes.values():
        ColdDirectory(str(node.cold_directory), str(node.data), node.id).close()
    shutil.rmtree(disks[0] / "n1")
    assert foreign_disks.foreign_disks(settings, layout) == []
    disks[0].rename(tmp_path / "away")
    disks[1].rename(disks[0])
    assert "holds the values of n1.1" in foreign_disks.foreign_disks(settings, layout)[0]


def test_a_machine_does_not_start_anew_while_the_disk_of_its_data_is_missing(
    tmp_path: Path,
) -> None:
    disks = tmp_path / "a", tmp_path / "b"
    settings = NodeSettings(data=disks[0] / "data", cold_dirs=disks)
    new = lay_out(settings, Record())
    assert foreign_disks.foreign_disks(settings, new) == []
    for node in new.nodes.values():
        ColdDirectory(str(node.cold_directory), str(node.data), node.id).close()
    assert foreign_disks.foreign_disks(settings, lay_out(settings, new.record)) == []
    (new.nodes[1].cold_directory / LEDGER_FILE).touch()
    shutil.rmtree(disks[0])
    (refusal,) = foreign_disks.foreign_disks(settings, new)
    assert f"check that {disks[0]} is mounted" in refusal


def test_a_disk_that_hangs_does_not_prevent_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = threading.Event()
    monkeypatch.setattr(foreign_disks, "LOOK_S", 0)
    monkeypatch.setattr(foreign_disks, "check_member", lambda *_: answers.wait())
    assert foreign_disks.foreign_disks(NodeSettings(), None) == []
    answers.set()
