"""A start with a new, foreign, old, damaged or full directory loses no value."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.mounts import fill, mount_tmpfs
from tests.harness.ports import free_ports
from tiercluster.common.formats import FORMATS_FILE
from tiercluster.common.interpreter import python_command

VALUES = {f"result{number}": os.urandom(size) for number, size in enumerate([1000, 2**21] * 3)}
# The disk opens only after the node has joined.
LATE_DISK = """
from tiercluster.cli.main import main
from tiercluster.node.control.joining import Joining
from tiercluster.node.maintenance.restart import Startup

def begin(self, original=Startup.begin):
    self.state = type(self.state).OPENING
    def tick(now):
        if self.view.incarnation and not self.view.map.is_stopped:
            del self.tick
            original(self)
    self.tick = tick

Startup.begin = begin
Joining._has_disk_timed_out = lambda self, now: True
main()
"""


class Site(ClusterUnderTest):
    """Nodes whose cold tiers are on ``disk``. ``changes`` are flags that override the usual."""

    def __init__(self, directory: Path, nodes: int = 1) -> None:
        super().__init__(directory, nodes=nodes, sizes={"cold": "64MiB"})
        self.disk = directory / "disk"
        self.disks = [self.disk]
        self.changes: list[str] = []

    def command(self, node: str) -> list[str]:
        disks = [f"--cold-dir={disk}" for disk in self.disks]
        return [*super().command(node), *disks, *self.changes]

    def use_program(self, code: str) -> None:
        self._program = tuple(python_command("-c", code))

    def store_and_stop(self) -> None:
        self.wait_until_stable()
        with self.client(persist=True) as cache:
            assert not cache.set_many(VALUES)
        self.stop_all()

    def stop_all(self) -> None:
        self.order("stop", "--yes")
        assert [process.wait() for process in self.processes.values()] == [0] * len(self.ids)

    def refusal(self) -> str:
        """Start all nodes, and return the error with which the first one exits."""
        self.launch(*self.ids)
        wait_until(lambda: any(not self.is_alive(node) for node in self.ids), "a node refuses")
        refusing = next(node for node in self.ids if not self.is_alive(node))
        for node in set(self.ids) - {refusing}:
            self.stop(node)
        assert self.processes[refusing].code == 1
        return " ".join(self.processes[refusing].tail().split())

    def has_its_values(self) -> bool:
        self.start_all()
        self.wait_until_stable()
        with self.client() as cache:
            return cache.get_many(VALUES) == VALUES


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """One server that has stored the values, and is stopped."""
    with Site(tmp_path) as site:
        site.store_and_stop()
        yield site


def test_a_new_data_directory_is_refused(site: Site, tmp_path: Path) -> None:
    site.changes = [f"--data={tmp_path}/new"]
    assert f"{site.disk}/n1 holds values, but the data directory" in site.refusal()
    site.changes = []
    assert site.has_its_values()


@pytest.mark.slow
@pytest.mark.parametrize("is_disk_late", [False, True])
def test_the_data_directory_of_another_cluster_is_refused(
    site: Site, tmp_path: Path, is_disk_late: bool
) -> None:
    site.changes = [f"--data={tmp_path}/other"]
    site.disks = [tmp_path / "other disk"]
    site.start_all()
    site.stop_all()

    site.disks = [site.disk]
    if is_disk_late:
        site.use_program(LATE_DISK)
    assert "holds values of another cluster" in site.refusal()
    site.changes = []
    site.use_program("from tiercluster.cli.main import main; main()")
    assert site.has_its_values()


@pytest.mark.slow
def test_three_nodes_with_new_data_directories_found_no_cluster(tmp_path: Path) -> None:
    with Site(tmp_path, nodes=3) as site:
        site.store_and_stop()
        (tmp_path / "data").rename(tmp_path / "right")
        assert "holds values of another cluster" in site.refusal()

        shutil.rmtree(tmp_path / "data")
        (tmp_path / "right").rename(tmp_path / "data")
        assert site.has_its_values()


@pytest.mark.slow
def test_a_voter_that_has_lost_its_data_directory_rejoins_with_its_disk(tmp_path: Path) -> None:
    with Site(tmp_path, nodes=3) as site:
        site.store_and_stop()
        site.wipe("n2")
        assert site.has_its_values()


@pytest.mark.slow
def test_a_backup_of_the_data_directory_is_refused(site: Site, tmp_path: Path) -> None:
    shutil.copytree(site.data("n1"), tmp_path / "backup")
    site.start_all()
    site.stop_all()

    site.changes = [f"--data={tmp_path}/backup"]
    assert "holds values that are newer than the tier map" in site.refusal()
    site.changes = []
    assert site.has_its_values()


@pytest.mark.slow
def test_a_forgotten_or_missing_disk_is_refused_until_it_is_given_up(
    site: Site, tmp_path: Path
) -> None:
    site.disks = []
    assert f"start it with --cold-dir {site.disk}" in site.refusal()

    site.disks = [site.disk]
    moved = site.disk.rename(tmp_path / "moved")
    assert f"{site.disk / 'n1'} is missing" in site.refusal()
    site.disk.mkdir()  # as a mount point without its disk
    assert f"{site.disk / 'n1'} is missing" in site.refusal()
    site.disk.rmdir()

    site.disks = [moved]
    assert site.has_its_values()
    site.stop_all()

    site.disks = []
    (site.data("n1") / "cold").mkdir()
    assert not site.has_its_values()
    site.stop_all()

    shutil.rmtree(site.data("n1") / "cold")
    assert "cold is missing" in site.refusal()


def overwrite(path: Path) -> None:
    path.write_bytes(b"\x7f" * path.stat().st_size)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("path", "damage"),
    [
        ("data/n1/raft/journal", overwrite),
        ("data/n1/raft/journal", lambda path: os.truncate(path, 0)),
        ("data/n1/raft/member", overwrite),
        ("data/n1/raft/vote", Path.unlink),
        ("data/n1/raft", shutil.rmtree),
        ("data/n1/cluster", overwrite),
        ("data/n1/shards/record.json", overwrite),
        ("disk/n1/store", overwrite),
        ("disk/n1/ledger.db-commit", overwrite),
    ],
)
def test_a_server_whose_values_are_intact_starts(
    site: Site, tmp_path: Path, path: str, damage: Callable[[Path], None]
) -> None:
    damage(tmp_path / path)
    assert site.has_its_values()


@pytest.mark.slow
def test_a_server_with_two_disks_survives_the_loss_of_its_raft_log(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.disks.append(tmp_path / "second disk")
    site.changes = [f"--raft=127.0.0.1:{free_ports(1)[0]}"]  # The second shard takes the usual one.
    with site:
        site.store_and_stop()
        shutil.rmtree(site.data("n1") / "raft")
        overwrite(site.data("n1") / "shards/record.json")
        assert site.has_its_values()


@pytest.mark.root
@pytest.mark.parametrize("full", ["data", "disk"])
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_a_server_with_a_full_disk_starts(tmp_path: Path, full: str, is_upgrade: bool) -> None:
    mount_tmpfs(tmp_path / full, "200m")
    with Site(tmp_path) as site:
        site.store_and_stop()
        if is_upgrade:
            (tmp_path / full / "n1" / FORMATS_FILE).write_text('{"map": 3}')
        fill(tmp_path / full)
        site.start_all()
        with site.client() as cache:
            assert cache.get_many(VALUES) == VALUES
