"""The file in which a node keeps its last map."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until
from tests.unit.node.control.map_states import ALONE, THREE
from tiercluster.node.workers import saved_map
from tiercluster.node.workers.saved_map import NAME, MapSaver, examine
from tiercluster.tiermap import NO_STATE, MapState


def save(data: Path, *states: MapState) -> None:
    saver = MapSaver(data, "n1", NO_STATE)
    saver.start()
    for state in states:
        saver.save(state)
    saver.close()


def test_the_last_map_is_there_after_a_stop_with_its_events(tmp_path: Path) -> None:
    save(tmp_path, ALONE, THREE)
    found = examine(tmp_path)
    assert (found.saved, found.owner, found.damage) == (replace(THREE, outcomes=()), "n1", "")


def test_a_deleted_file_is_not_written_again_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved_map, "RETRY_S", 3600)
    saver = MapSaver(tmp_path, "n1", NO_STATE)
    saver.start()
    saver.save(ALONE)
    wait_until((tmp_path / NAME).exists, "the first map is saved")

    (tmp_path / NAME).unlink()
    saver.save(THREE)
    wait_until(lambda: saver._must_retry, "the write is put off")  # noqa: SLF001 - it has no effect
    assert list(tmp_path.iterdir()) == []

    saver.close()
    assert examine(tmp_path).saved.map == THREE.map


def test_a_node_without_a_cluster_saves_nothing(tmp_path: Path) -> None:
    save(tmp_path, MapState())
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("damage", ["empty", "cut", "flipped", "directory"])
def test_a_damaged_file_is_reported_and_not_used(tmp_path: Path, damage: str) -> None:
    save(tmp_path, THREE)
    path = tmp_path / NAME
    good = path.read_bytes()
    path.unlink()
    if damage == "directory":
        path.mkdir()
    else:
        path.write_bytes({"empty": b"", "cut": good[:-1]}.get(damage, good.replace(b"n2", b"n7")))
    found = examine(tmp_path)
    assert (found.saved, found.damage) == (NO_STATE, f"{path} is damaged")


def test_a_write_that_fails_is_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_map, "RETRY_S", 0.01)
    warnings: list[str] = []
    monkeypatch.setattr(saved_map.log, "warning", lambda event, **_: warnings.append(event))
    saver = MapSaver(tmp_path / "absent", "n1", NO_STATE)
    saver.start()
    saver.save(THREE)
    wait_until(lambda: bool(warnings), "the failure is logged")
    (tmp_path / "absent").mkdir()
    wait_until(lambda: examine(tmp_path / "absent").saved.map == THREE.map, "it is saved")
    saver.close()
    assert warnings == ["map_not_saved"]
