"""Through kills and power cuts, no read is stale or torn, and no costly value is lost."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path
from random import Random

import pytest

import tiercluster
from tests.harness.mounts import Ext4Disk, fill, mount_tmpfs
from tests.unit.embedded.places import crash

from .crowd import CALLS, HITS, SIZE_BYTES, Crowd, Ledger, User, connect

pytestmark = pytest.mark.slow


def fill_up(place: Path, ledger: Ledger, chance: Random) -> None:
    with connect(place) as cache:
        user = User(cache, ledger)
        for _ in range(120):
            user.fill(chance)


def check(place: Path, ledger: Ledger) -> None:
    with connect(place) as cache:
        User(cache, ledger).read_all()
    # The file of a cheap value may be torn by a power cut. That is a miss, with this warning.
    assert not [line for line in ledger.complaints() if "is treated as a miss" not in line]


def restart(disk: Ext4Disk) -> None:
    disk.cut_power()
    while subprocess.call(["umount", "--quiet", disk.where]):  # the last children are still ending
        time.sleep(0.01)
    disk.plug_in()


@pytest.mark.parametrize("kills", [100, 1000])
def test_kills(tmp_path: Path, kills: int) -> None:
    place = tmp_path / "cache"
    chance = Random(kills)
    crowd = Crowd(place, ledger := Ledger(tmp_path), chance)
    fill_up(place, ledger, chance)
    try:
        for _ in range(kills):
            crowd.work(chance.randrange(80))
            crowd.kill(1)
    finally:
        crowd.kill()
    check(place, ledger)
    assert not ledger.complaints()
    assert ledger.counts[HITS] > ledger.counts[CALLS] / 5
    with connect(place) as cache:
        cache.clear()
    assert sum(path.stat().st_size for path in place.rglob("*")) < SIZE_BYTES / 20


@pytest.mark.root
@pytest.mark.parametrize("cuts", [5, 50])
def test_power_cuts(tmp_path: Path, cuts: int) -> None:
    disk = Ext4Disk(tmp_path / "image", tmp_path / "disk")
    chance = Random(cuts)
    crowd = Crowd(disk.where, ledger := Ledger(tmp_path), chance)
    fill_up(disk.where, ledger, chance)
    for _ in range(cuts):
        try:
            crowd.work(chance.randrange(50, 600))
        finally:
            crowd.kill()
        restart(disk)
        check(disk.where, ledger)
    disk.unplug()


LAST_CALLS = {
    "cache.set('key', 'new')": "new",
    "cache.delete('key')": None,
    "cache.touch('key', 0)": None,
    "cache.invalidate_tag('tag')": None,
    "cache.clear()": None,
    "cache.delete('key'); cache.set('key', 'costly', cost=0.1)": "costly",
    "cache.delete('key'); cache.set('key', 'x' * 2**21, cost=1)": "x" * 2**21,
    "get_engine(Path(place)).evict(0, timeout_s=9); cache.set('key', 'new')": "new",
}


@pytest.mark.root
@pytest.mark.parametrize("call", LAST_CALLS)
def test_the_last_call_before_a_power_cut_holds(tmp_path: Path, call: str) -> None:
    disk = Ext4Disk(tmp_path / "image", tmp_path / "disk")
    with tiercluster.local(disk.where) as cache:
        cache.set("key", "old", tags=["tag"])
        cache.namespaced("other").set("key", "kept")
    crash(disk.where, call)
    restart(disk)
    with tiercluster.local(disk.where) as cache:
        assert cache.get("key") == LAST_CALLS[call]
        assert cache.namespaced("other").get("key") == "kept" or "evict" in call
    disk.unplug()


@pytest.mark.root
@pytest.mark.parametrize("size", [5000, 50_000, 1_500_000])
@pytest.mark.parametrize("others_fill_it", [False, True])
def test_a_full_disk_evicts_the_cheap_values(
    tmp_path: Path, size: int, others_fill_it: bool
) -> None:
    mount_tmpfs(disk := tmp_path / "disk", "32m")
    chance = Random(0)
    costly = {f"costly {number}": chance.randbytes(size) for number in range(3)}
    for round in range(6):
        with tiercluster.local(disk, on_error="raise") as cache:
            for key, value in costly.items() if not round else ():
                assert cache.set(key, value, cost=3600)
            for number in range(count := 12 * 2**20 // size):
                if others_fill_it and (round, number) == (3, count // 2):
                    fill(disk).rename(disk / "during a run")
                assert cache.set(f"{round} {number}", value := chance.randbytes(size))
            assert cache.get(f"{round} {number}") == value
            assert cache.get_many(costly) == costly
        if others_fill_it and round == 1:
            fill(disk).rename(disk / "between two runs")
    subprocess.check_call(["umount", disk])


@pytest.mark.root
def test_a_full_disk_that_stays_full_is_still_read_and_cleared(tmp_path: Path) -> None:
    mount_tmpfs(disk := tmp_path / "disk", "32m")
    with tiercluster.local(disk) as cache:
        cache.set("key", value := Random(0).randbytes(2**22))
    for round in range(3):
        fill(disk).rename(disk / f"filler {round}")
        with tiercluster.local(disk) as cache:
            assert cache.get("key") == value
    with tiercluster.local(disk) as cache:
        assert cache.clear() == 1
    subprocess.check_call(["umount", disk])


@pytest.mark.root
def test_a_full_disk_does_not_empty_a_cache_whose_files_are_mapped(tmp_path: Path) -> None:
    mount_tmpfs(disk := tmp_path / "disk", "64m")
    array = pytest.importorskip("numpy").ones(2**18)
    with tiercluster.local(disk) as cache:
        mapped = []
        for number in range(80):
            cache.set(f"{number}", array)
            mapped.append(cache.get(f"{number}"))
        assert len(list(cache.scan())) > 20


@pytest.mark.root
@pytest.mark.parametrize("is_open", [False, True])
def test_a_full_disk_under_a_large_database_takes_new_batches(
    tmp_path: Path, is_open: bool
) -> None:
    mount_tmpfs(disk := tmp_path / "disk", "400m")

    def embed(texts: list[int]) -> list[bytes]:
        return [os.urandom(1500) for _ in texts]

    with tiercluster.local(disk) as first:
        first.batched(embed)(list(range(15_000)))
        if not is_open:
            first.close()
        for round in range(1, 4):
            fill(disk).rename(disk / f"filler {round}")
            with tiercluster.local(disk) as cache:
                texts = [-1000 * round - number for number in range(1000)]
                assert cache.batched(embed)(texts) == cache.batched(embed)(texts)
    fill(disk)
    with tiercluster.local(disk) as cache:
        assert cache.clear() > 5000
    subprocess.check_call(["umount", disk])
