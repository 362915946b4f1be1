"""The directory of a cold store: locked, moved away, replaced or not mounted."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from tiercluster.node.cold.directory import MAX_MEMBER_BYTES, MEMBER, check_member
from tiercluster.node.cold.store import ColdStore, Opened
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.store.tiers.injected_faults import Faults

from .store_calls import MARKER, get, kind_of, put


def test_a_store_is_used_by_one_process_at_a_time(
    store: ColdStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process of a node that was killed may still hang at the disk when the node is back."""
    monkeypatch.setattr("tiercluster.node.cold.directory.LOCK_TIMEOUT_S", 0)
    late = ColdStore(str(tmp_path / "cold"), Faults(lambda _: None))
    put(store, 1)
    assert kind_of(late.open(wipe=True)) is FailureKind.TIMEOUT
    assert get(store, 1) is not None
    store.close()
    assert late.open(wipe=False) == Opened()
    late.close()


def test_a_directory_that_is_moved_away_is_gone_and_back_when_it_is_back(
    store: ColdStore, tmp_path: Path
) -> None:
    put(store, 1)
    (tmp_path / "cold").rename(tmp_path / "away")
    assert kind_of(store.check()) is FailureKind.GONE
    assert kind_of(store.probe()) is FailureKind.GONE
    assert kind_of(store.close(MARKER)) is FailureKind.GONE
    assert not (tmp_path / "cold").exists(), "a probe made a place that is not the disk's"
    (tmp_path / "away").rename(tmp_path / "cold")
    assert store.probe() is None
    assert store.check() is None
    assert get(store, 1) is not None


def test_a_directory_that_was_replaced_is_gone_until_a_probe_opens_it_empty(
    store: ColdStore, tmp_path: Path
) -> None:
    put(store, 1)
    (tmp_path / "cold").rename(tmp_path / "away")
    (tmp_path / "cold").mkdir()
    assert kind_of(store.check()) is FailureKind.GONE
    assert store.probe() is None
    assert store.check() is None
    assert get(store, 1) is None


def test_another_store_found_in_the_directory_is_not_trusted(
    store: ColdStore, tmp_path: Path, faults: Faults
) -> None:
    other = ColdStore(str(tmp_path / "other"), faults)
    other.open(wipe=True)
    put(other, 1)
    other.close(MARKER)
    put(store, 1)
    (tmp_path / "cold").rename(tmp_path / "away")
    (tmp_path / "other").rename(tmp_path / "cold")
    assert store.probe() is None
    assert get(store, 1) is None


@pytest.fixture
def unmounted(tmp_path: Path, faults: Faults) -> Path:
    """The bare mount point of a disk on which an earlier process had its store."""
    with patch("tiercluster.node.cold.directory.is_mounted", return_value=True):
        earlier = ColdStore(str(tmp_path / "cold"), faults)
        assert earlier.open(wipe=False) == Opened()
        earlier.close()
    (tmp_path / "cold").rename(tmp_path / "away")
    (tmp_path / "cold").mkdir()
    return tmp_path / "cold"


def test_no_later_process_opens_the_mount_point_of_a_disk_that_is_missing(
    unmounted: Path, faults: Faults
) -> None:
    store = ColdStore(str(unmounted), faults)
    tries = store.open(wipe=False), store.open(wipe=True), store.probe()
    assert [kind_of(result) for result in tries] == [FailureKind.GONE] * 3
    assert not list(unmounted.iterdir())


def test_the_failure_names_the_file_to_remove_if_there_is_no_disk_any_more(
    unmounted: Path, faults: Faults
) -> None:
    store = ColdStore(str(unmounted), faults)
    failure = store.probe()
    assert failure is not None
    Path(failure.detail.partition("remove ")[2]).unlink()
    assert store.probe() is None
    store.close()


def test_a_store_on_a_disk_of_its_own_waits_for_that_disk_and_takes_a_new_one(
    tmp_path: Path, faults: Faults
) -> None:
    data, point = tmp_path / "data", tmp_path / "mnt"
    data.mkdir()
    store = ColdStore(str(point / "cache" / "n1.2"), faults, str(data))
    mounted = patch("tiercluster.node.cold.directory.is_mounted", str(point).__eq__)
    with mounted:
        assert store.open(wipe=False) == Opened()
        store.close()
    point.rename(tmp_path / "away")
    point.mkdir()
    assert [kind_of(store.open(wipe=True)), kind_of(store.probe())] == [FailureKind.GONE] * 2
    assert not list(point.iterdir())
    (point / "cache").mkdir()
    with mounted:
        assert store.probe() is None
    store.close()


def test_the_store_of_another_member_is_left_as_it_is(tmp_path: Path, faults: Faults) -> None:
    own = ColdStore(str(tmp_path), faults, node="n1")
    own.open(wipe=False)
    put(own, 1)
    own.close(MARKER)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    other = ColdStore(str(tmp_path), faults, node="n2")
    assert "holds the values of n1" in str(other.open(wipe=True))
    assert "holds the values of n1" in str(other.probe())
    other.close(MARKER)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize("content", [b"", b"\0\0\n", b"n" * MAX_MEMBER_BYTES + b"\n"])
def test_a_damaged_id_keeps_no_member_from_its_disk(tmp_path: Path, content: bytes) -> None:
    (tmp_path / MEMBER).write_bytes(content)
    assert check_member(tmp_path, "n1") == ""
