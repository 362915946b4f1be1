"""The troubleshooting runbooks about disks, each from its broken state, on real mounts."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.lab.preload import Call, SickDisk
from tests.harness.mounts import Ext4Disk, fill, mount_tmpfs
from tests.harness.process import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.root]

SMALL = {"hot": "1MiB", "warm": "1MiB", "cold": "32MiB"}
SOON = {"TIERCLUSTER_RECOVERY_ROUTINE_PROBE_S": "1"}
WAIT = "--wait", "--timeout", str(WAIT_TIMEOUT_S)
REF = "n2/cold"
BATCH = 100


class Site(ClusterUnderTest):
    """Three nodes with values on their disks. Nobody uses them but the test."""

    def __init__(self, directory: Path, **env: str) -> None:
        super().__init__(directory, sizes=SMALL, env=SOON | env)
        self.values = {f"k{number}": os.urandom(4000) for number in range(2000)}
        self.cold = self.data("n2") / "cold"

    def start_all(self) -> None:
        super().start_all()
        self.do("status", *WAIT)
        with self.client() as client:
            for keys in self._batches():
                assert client.set_many({key: self.values[key] for key in keys}) == []

    def _batches(self) -> Iterator[list[str]]:
        keys = list(self.values)
        return (keys[at : at + BATCH] for at in range(0, len(keys), BATCH))

    def do(self, *arguments: str) -> str:
        done = self.order(*arguments)
        assert done.code == 0, f"{' '.join(arguments)}: {done.out}{done.err}"
        return done.out

    def shows(self, text: str, *arguments: str) -> bool:
        done = self.cli(*arguments)
        return text in done.out + done.err

    def is_down(self, reason: str) -> None:
        self.wait_state(REF, "DOWN")
        assert reason in self.do("tier", "why", REF)
        assert self.cli("doctor").code != 0

    def generation(self) -> int:
        return int(json.loads(self.do("tier", "why", REF, "--json"))["generation"])

    def found(self) -> int:
        """How many values can be read; each must be right."""
        with self.client() as client:
            read = [item for keys in self._batches() for item in client.get_many(keys).items()]
        assert all(self.values[key] == value for key, value in read)
        return len(read)

    def has_lost_nothing(self) -> None:
        """Not even a copy: n2 can be a temporary replica for another node."""
        self.wait_state(REF, "UP")
        self.do("status", *WAIT)
        self.kill("n1")
        self.wait_state("n1", "DOWN", at="n2")
        assert self.found() == len(self.values), self.do("events") + self.do("status")


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture
def disk(site: Site, tmp_path: Path) -> Iterator[Ext4Disk]:
    """The disk of n2/cold."""
    yield Ext4Disk(tmp_path / "disk", site.cold, "64M")
    subprocess.run(["umount", "--lazy", site.cold], check=False, capture_output=True)


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, capture_output=True)


def cold_process(site: Site) -> int:
    tasks = Path(f"/proc/{site.processes['n2'].pid}/task").glob("*/children")
    (pid,) = [pid for task in tasks for pid in task.read_text().split()]
    return int(pid)


# --- A tier is DOWN -----------------------------------------------------------------------------


@pytest.mark.parametrize("reason", ["io_error", "timeout"])
def test_a_failed_disk_is_replaced(site: Site, disk: Ext4Disk, tmp_path: Path, reason: str) -> None:
    with site:
        if reason == "io_error":
            disk.cut_power()
        else:
            os.kill(cold_process(site), signal.SIGSTOP)  # as if it hung at its disk
        site.is_down(reason)
        site.do("tier", "drain", REF, *WAIT)
        disk.unplug()
        Ext4Disk(tmp_path / "new disk", site.cold, "64M")
        site.do("tier", "restore", REF, *WAIT)
        site.has_lost_nothing()


@pytest.mark.parametrize("has_disk", [True, False])
def test_an_unmounted_disk_is_mounted_again_or_left_out(
    site: Site, disk: Ext4Disk, has_disk: bool
) -> None:
    with site:
        site.kill("n2")
        wait_until(
            lambda: subprocess.run(["umount", site.cold], check=False).returncode == 0, "umount"
        )
        site.restart("n2")
        site.is_down("gone")
        assert site.cli("tier", "probe", REF).code != 0
        assert not list(site.cold.iterdir())
        if has_disk:
            disk.plug_in()
        else:
            (site.data("n2") / "cold.mounted").unlink()
        site.has_lost_nothing()


def test_a_disk_that_takes_no_writes_is_made_writable(site: Site, disk: Ext4Disk) -> None:
    with site:
        run("chattr", "+i", site.cold)
        wait_until(lambda: site.shows("read-only", "doctor"), "doctor sees it")
        assert site.found() == len(site.values)
        run("chattr", "-i", site.cold)
        wait_until(lambda: not site.shows("read-only", "doctor"), "it is over")
        site.has_lost_nothing()


def test_a_cold_process_that_died_is_replaced_and_its_tier_backfilled(
    site: Site, disk: Ext4Disk
) -> None:
    with site:
        os.kill(cold_process(site), signal.SIGKILL)
        wait_until(lambda: site.shows("dead", "tier", "why", REF), "it is known")
        assert "cold_process_died" in site.log("n2")
        site.has_lost_nothing()


def test_a_suspect_tier_goes_out_once_the_other_is_back(site: Site, disk: Ext4Disk) -> None:
    with site:
        site.do("tier", "drain", "n3/cold", *WAIT)
        disk.cut_power()
        wait_until(lambda: site.shows("suspect", "doctor"), "doctor sees it")
        site.do("tier", "restore", "n3/cold", *WAIT)
        site.is_down("io_error")


def test_a_tier_that_is_no_longer_probed_is_restored(tmp_path: Path) -> None:
    with Site(tmp_path, TIERCLUSTER_RECOVERY_LATCH_RELAPSES="0") as site:
        for is_last in (False, True):
            site.do("fault", "inject", REF, "--kind", "eio")
            site.is_down("io_error")
            site.do("fault", "clear", REF)
            if not is_last:
                site.wait_state(REF, "UP")
        wait_until(lambda: site.shows("no longer probed", "doctor"), "doctor sees it")
        site.do("tier", "restore", REF, *WAIT)
        site.has_lost_nothing()


# --- A drain does not finish --------------------------------------------------------------------


def test_a_drain_that_the_guard_refuses_is_done_once_the_other_tier_is_back(
    site: Site, disk: Ext4Disk
) -> None:
    with site:
        site.do("tier", "drain", REF, *WAIT)
        assert site.shows("refused by a safety check", "tier", "drain", "n3/cold")
        site.do("tier", "restore", REF, *WAIT)
        site.do("tier", "drain", "n3/cold", *WAIT)
        assert site.found() == len(site.values)


@pytest.mark.parametrize("is_drain_cancelled", [False, True])
def test_a_drain_waits_for_the_disk_of_another_node(
    tmp_path: Path, disk: Ext4Disk, is_drain_cancelled: bool
) -> None:
    with Site(tmp_path, TIERCLUSTER_MAX_UNAVAILABLE="0.7") as site:
        disk.cut_power()
        site.is_down("io_error")
        stuck = site.order("tier", "drain", "n3/cold", "--wait", "--timeout", "3")
        assert (stuck.code, site.states()["n3/cold"]) == (5, "DRAINING")
        assert "n2 is missing replicas" in stuck.err
        if is_drain_cancelled:
            site.do("tier", "restore", "n3/cold", *WAIT)
        site.do("tier", "drain", REF, *WAIT)
        disk.unplug()
        Ext4Disk(tmp_path / "new disk", site.cold, "64M")
        site.do("tier", "restore", REF, *WAIT)
        site.wait_state("n3/cold", "UP" if is_drain_cancelled else "DRAINED")
        site.do("tier", "restore", "n3/cold", *WAIT)
        site.has_lost_nothing()


# --- Disk full ----------------------------------------------------------------------------------


@pytest.fixture
def shared_disks(site: Site) -> Iterator[None]:
    """The default layout: each node has one disk for its journal and its cold tier."""
    for node in site.ids:
        mount_tmpfs(site.data(node), "24m")
    yield
    for node in site.ids:
        run("umount", "--lazy", site.data(node))


@pytest.mark.usefixtures("shared_disks")
def test_a_tier_shrinks_on_a_full_disk_and_grows_when_space_is_freed(site: Site) -> None:
    with site:
        filler = fill(site.data("n2"))
        wait_until(lambda: site.shows("shrunk", "doctor"), "doctor sees it")
        assert site.states()[REF] == "UP"
        filler.unlink()
        wait_until(lambda: not site.shows("shrunk", "doctor"), "it grows", 2 * WAIT_TIMEOUT_S)


def take_all(site: Site) -> None:
    """Another program takes each byte that is free."""
    for node in site.ids:
        fill(site.data(node)).rename(site.data(node) / f"taken-{os.urandom(8).hex()}")


@pytest.mark.usefixtures("shared_disks")
def test_with_all_disks_full_the_cluster_decides_and_the_tier_makes_room(site: Site) -> None:
    def is_down() -> bool:
        take_all(site)
        return any(site.states()[f"{node}/cold"] == "DOWN" for node in site.ids)

    with site:
        wait_until(is_down, "a tier is DOWN")
        for verb in ("drain", "restore") * 10:
            take_all(site)
            site.do("tier", verb, "n1/warm")
        wait_until(
            lambda: not site.shows("its disk is full", "doctor"),
            "all have made room",
            2 * WAIT_TIMEOUT_S,
        )
        site.do("tier", "drain", REF, "--force", *WAIT)
        assert not list(site.cold.glob("*.blocks"))


@pytest.mark.usefixtures("shared_disks")
def test_a_tier_returns_after_a_runaway_log_has_taken_all_that_it_freed(site: Site) -> None:
    """The free space is zero at every look, although the tier's share of the disk has shrunk."""

    def run_away() -> None:
        with (site.data("n2") / "runaway.log").open("wb", buffering=0) as log:
            while not is_over.is_set():
                with suppress(OSError):
                    log.write(bytes(2**20))

    is_over = threading.Event()
    with site, ThreadPoolExecutor() as pool:
        writer = pool.submit(run_away)
        try:
            site.wait_state(REF, "DOWN")
            wait_until(
                lambda: site.shows("now store its values instead", "events"),
                "it has been out for long",
            )
        finally:
            is_over.set()
        writer.result()
        site.wait_state(REF, "UP")
        assert site.found() == len(site.values)


# --- A slow disk --------------------------------------------------------------------------------


class SlowSyncs(Site):
    """Every disk takes 80 ms for a sync."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.disks: dict[str, SickDisk] = {}
        for node in self.ids:
            (self.data(node) / "cold").mkdir(parents=True, exist_ok=True)
            self.disks[node] = SickDisk(directory / f"{node}.disk", self.data(node) / "cold")
            self.disks[node].set(Call.SYNC, delay_s=0.08)

    def environment(self, node: str) -> dict[str, str]:
        return super().environment(node) | self.disks[node].env()


@pytest.mark.linux
@pytest.mark.skipif(not shutil.which("gcc"), reason="the shim is compiled")
@pytest.mark.usefixtures("disk")
def test_a_slow_disk_returns_with_its_data_when_it_is_as_fast_as_the_others(tmp_path: Path) -> None:
    """n2 has a device of its own. On a shared one, the others' work would excuse its waiting."""
    with SlowSyncs(tmp_path) as site, site.client() as client:
        keys = cycle(site.values)

        def is_out() -> bool:
            for key in islice(keys, 12):
                client.get(key)
            return site.states()[REF] == "DOWN"

        site.disks["n2"].set(Call.READ, delay_s=0.05)
        wait_until(is_out, "it is taken out", 2 * WAIT_TIMEOUT_S)
        site.is_down("slow: for several seconds")
        generation = site.generation()
        site.disks["n2"].set(Call.READ)
        site.has_lost_nothing()
        assert "probes succeeded" in site.do("tier", "why", REF)
        assert site.generation() == generation, "a new generation would discard the disk's data"


# --- Planned disk maintenance, and the replicas that are missing meanwhile ----------------------


def test_a_disk_that_works_is_taken_out_and_put_back(site: Site, disk: Ext4Disk) -> None:
    with site:
        site.do("tier", "drain", REF, *WAIT)
        disk.unplug()
        assert site.found() == len(site.values)
        site.do("status", *WAIT)  # its stand-ins have the copies
        assert site.shows(f"{REF} is DRAINED", "doctor")
        disk.plug_in()
        site.do("tier", "restore", REF, *WAIT)
        site.has_lost_nothing()
