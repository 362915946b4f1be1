"""The directory of a cold store: locked, moved away, replaced or not mounted."""

from __future__ import annotations

import errno
import shutil
from contextlib import suppress
from pathlib import Path
from unittest.mock import DEFAULT, patch

import pytest

from tiercluster.common.files import replace_file
from tiercluster.node.cold.cold_store import ColdStore, Opened
from tiercluster.node.cold.directory import (
    LABEL_FILE,
    MAX_MEMBER_BYTES,
    MOUNT_RECORD_FILE,
    NODE_ID_FILE,
    ColdDirectory,
    check_member,
)
from tiercluster.node.common.failures import Failure, FailureKind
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
    (tmp_path / NODE_ID_FILE).write_bytes(content)
    assert check_member(tmp_path, "n1") is None


# --- A disk behind a bind mount -------------------------------------------------------------------


class Host:
    """Binds directories to DATA/cold, as `docker run -v` does. That is always a mount point."""

    def __init__(self, folder: Path) -> None:
        self.cold = folder / "data" / "cold"
        self.cold.mkdir(parents=True)
        self.note = self.cold.with_name(MOUNT_RECORD_FILE)
        self._folder = folder
        self._bound = "nothing"

    def bind(self, name: str, source: str = "/") -> None:
        """Bind a directory, which is at ``source`` in its file system, and empty at first."""
        self.cold.rename(self._folder / self._bound)
        (self._folder / name).mkdir(exist_ok=True)
        (self._folder / name).rename(self.cold)
        self._bound = name
        point = str(self.cold).replace(" ", r"\040")
        mounts = f"1 0 8:1 / / rw - ext4 root rw\n2 1 8:2 {source} {point} rw - ext4 disk rw\n"
        (self._folder / "mounts").write_text(mounts)

    def run(self, *, wipe: bool = False) -> Opened | Failure:
        """Open the store, and close it as a stop does, or with ``wipe`` as a drain does."""
        store = ColdStore(str(self.cold), Faults(lambda _: None))
        opened = store.open(wipe=wipe)
        store.close(None if wipe else MARKER)
        return opened

    def has_its_values(self) -> bool:
        opened = self.run()
        return isinstance(opened, Opened) and opened.marker == MARKER

    def is_refused(self) -> bool:
        """Whether no way to open the store succeeds, or changes a file."""
        before = self._files()
        probed = ColdStore(str(self.cold), Faults(lambda _: None)).probe()
        kinds = {kind_of(result) for result in (self.run(), self.run(wipe=True), probed)}
        return kinds == {FailureKind.GONE} and self._files() == before

    def _files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (self.note, *self.cold.iterdir())}


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host(tmp_path / "a host")
    monkeypatch.setattr("tiercluster.platforms.proc.MOUNTS", tmp_path / "a host" / "mounts")
    monkeypatch.setattr("tiercluster.node.cold.directory.is_mounted", str(made.cold).__eq__)
    return made


@pytest.mark.parametrize("folder", ["", "/cache"])
def test_the_directory_below_a_missing_disk_is_no_new_disk(host: Host, folder: str) -> None:
    host.bind("disk", folder or "/")
    host.run()
    host.bind("bare", f"/mnt/ssd{folder}")
    assert host.is_refused()
    host.bind("disk", folder or "/")
    assert host.has_its_values()


@pytest.mark.parametrize(
    ("old", "new"), [("/", "/"), ("/cache", "/cache"), ("/cache", "/"), ("/mnt/a/cache", "/cache")]
)
def test_a_new_disk_is_taken_without_any_command(host: Host, old: str, new: str) -> None:
    host.bind("old", old)
    host.run()
    host.bind("new", new)
    assert host.run() == Opened()
    assert host.has_its_values()


def test_a_start_with_another_data_directory_does_not_take_the_disk_away(host: Host) -> None:
    host.bind("disk")
    host.run()
    own_record = host.note.read_bytes()
    host.note.unlink()
    host.run()
    host.note.write_bytes(own_record)
    assert host.has_its_values()


def test_each_pod_may_have_a_new_empty_dir(host: Host) -> None:
    for pod in "ab":
        host.bind(pod, f"/var/lib/kubelet/pods/{pod}/volumes/kubernetes.io~empty-dir/cold")
        assert host.run() == Opened()
        assert host.has_its_values()


def test_a_former_disk_does_not_pass_for_the_present_one(host: Host) -> None:
    for disk in ("former", "present"):
        host.bind(disk)
        host.run()
    host.bind("former")
    assert host.is_refused()
    host.note.unlink()
    assert host.has_its_values()


def test_a_disk_that_was_drained_is_as_good_as_new(host: Host) -> None:
    for disk in ("first", "second", "first"):
        host.bind(disk)
        assert host.run() == host.run(wipe=True) == Opened()


def test_a_store_can_be_copied_to_a_disk_and_the_original_is_then_refused(host: Host) -> None:
    host.bind("bare", "/mnt/ssd")
    host.run()
    shutil.copytree(host.cold, host.cold.parents[1] / "disk")
    host.bind("disk", "/cache")
    assert host.has_its_values()
    host.bind("bare", "/mnt/ssd")
    assert host.is_refused()


@pytest.mark.parametrize("source", ["/", "/cache"])
def test_a_directory_from_before_labels_keeps_its_disk(host: Host, source: str) -> None:
    host.bind("disk", source)
    host.run()
    (host.cold / LABEL_FILE).unlink()
    host.note.write_bytes(b"")
    host.bind("bare", "/mnt/ssd")
    assert host.is_refused()
    host.bind("disk", source)
    assert host.has_its_values()


@pytest.mark.parametrize("damaged", [f"cold/{LABEL_FILE}", MOUNT_RECORD_FILE])
@pytest.mark.parametrize("content", [b"", b"\xff\0\0\0\0"])
def test_a_damaged_record_keeps_no_node_from_its_disk(
    host: Host, damaged: str, content: bytes
) -> None:
    host.bind("disk")
    host.run()
    (host.cold.parent / damaged).write_bytes(content)
    assert host.has_its_values()


@pytest.mark.parametrize("end", [SystemExit(), OSError(errno.ENOSPC, "full")], ids=repr)
@pytest.mark.parametrize("writes", range(3))
def test_a_moved_store_survives_a_crash_or_an_error_at_each_step_of_its_record(
    host: Host, writes: int, end: BaseException
) -> None:
    host.bind("disk", "/cache")
    host.run()
    host.bind("disk", "/other")
    fates = [*[DEFAULT] * writes, end]
    write = patch(
        "tiercluster.node.cold.directory.replace_file", wraps=replace_file, side_effect=fates
    )
    with write, suppress(SystemExit, OSError):
        ColdDirectory(str(host.cold)).close()
    host.bind("bare", "/mnt/ssd/other")
    assert host.is_refused()
    host.bind("disk", "/other")
    assert host.has_its_values()
