"""Reading a container's memory limit, from imitations of /proc and /sys."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from tiercluster.platforms import cgroups
from tiercluster.platforms.cgroups import MemoryLimit, read_memory_limit

V1_UNLIMITED = 9223372036854771712


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def add_v1_group(root: Path, group: str, *, limit: int, processes: int, tmpfs: int = 0) -> None:
    folder = root / "sys/fs/cgroup/memory" / group
    write(folder / "memory.limit_in_bytes", f"{limit}\n")
    counters = f"rss 1\ntotal_cache 400\ntotal_rss {processes}\ntotal_shmem {tmpfs}\n"
    write(folder / "memory.stat", counters)


def add_v2_group(
    root: Path, group: str, *, limit: int | str, processes: int, tmpfs: int = 0
) -> None:
    folder = root / "sys/fs/cgroup" / group
    write(folder / "memory.max", f"{limit}\n")
    write(folder / "memory.stat", f"anon {processes}\nfile 400\nshmem {tmpfs}\nanon_thp 7\n")


def test_v1_counts_processes_and_tmpfs_but_not_the_page_cache(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/pod\n0::/\n")
    add_v1_group(tmp_path, "", limit=V1_UNLIMITED, processes=5000)
    add_v1_group(tmp_path, "other", limit=10, processes=0)
    add_v1_group(tmp_path, "pod", limit=1000, processes=300, tmpfs=50)
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=350, free_bytes=650)


def test_v2_counts_processes_and_tmpfs_but_not_the_page_cache(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/\n")
    add_v2_group(tmp_path, "", limit=1000, processes=300, tmpfs=50)
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=350, free_bytes=650)


def test_a_container_that_sees_only_its_own_group_finds_its_limit(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "4:memory:/docker/0123abcd\n")
    add_v1_group(tmp_path, "", limit=1000, processes=300)
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=300, free_bytes=700)


@pytest.mark.parametrize("own_limit", ["max", 1000, 2000])
def test_the_limit_of_a_group_further_up_applies(tmp_path: Path, own_limit: int | str) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/pod/app\n")
    add_v2_group(tmp_path, "pod", limit=1000, processes=600)
    add_v2_group(tmp_path, "pod/app", limit=own_limit, processes=100)
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=600, free_bytes=400)


def test_neighbors_in_a_larger_group_reduce_what_is_free(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/pod/app\n")
    add_v2_group(tmp_path, "pod", limit=1000, processes=950)
    add_v2_group(tmp_path, "pod/app", limit=500, processes=100)
    assert read_memory_limit(tmp_path) == MemoryLimit(500, used_bytes=100, free_bytes=50)


def test_there_is_no_limit_without_cgroups_or_in_unlimited_groups(tmp_path: Path) -> None:
    assert read_memory_limit(tmp_path) is None

    write(tmp_path / "proc/self/cgroup", "4:memory:/app\n0::/app\n")
    add_v1_group(tmp_path, "app", limit=V1_UNLIMITED, processes=100)
    add_v2_group(tmp_path, "app", limit="max", processes=100)
    assert read_memory_limit(tmp_path) is None


def test_v1_finds_the_limit_of_a_group_that_the_container_cannot_see(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "4:memory:/ecs/task/container\n")
    add_v1_group(tmp_path, "", limit=V1_UNLIMITED, processes=300)
    with (tmp_path / "sys/fs/cgroup/memory/memory.stat").open("a") as counters:
        counters.write("hierarchical_memory_limit 1000\n")
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=300, free_bytes=700)


@pytest.mark.parametrize(("hard", "high"), [("max", 1000), (2000, 1000), (1000, "max")])
def test_v2_takes_the_lower_of_its_two_limits(tmp_path: Path, hard: int | str, high: int) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/\n")
    add_v2_group(tmp_path, "", limit=hard, processes=300)
    write(tmp_path / "sys/fs/cgroup/memory.high", f"{high}\n")
    assert read_memory_limit(tmp_path) == MemoryLimit(1000, used_bytes=300, free_bytes=700)


@pytest.mark.parametrize(("own_group", "own_kib"), [(2048, 1), (100, 2)])
def test_a_counter_that_lags_does_not_hide_what_is_used_below(
    tmp_path: Path, own_group: int, own_kib: int
) -> None:
    write(tmp_path / "proc/self/cgroup", "4:memory:/pod/app\n")
    write(tmp_path / "proc/self/status", f"VmRSS:\t 9 kB\nRssAnon:\t {own_kib} kB\n")
    add_v1_group(tmp_path, "pod", limit=3000, processes=500)
    add_v1_group(tmp_path, "pod/app", limit=V1_UNLIMITED, processes=own_group)
    assert read_memory_limit(tmp_path) == MemoryLimit(3000, used_bytes=2048, free_bytes=952)


def test_only_the_absence_of_a_limit_is_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [MemoryLimit(1000, used_bytes, 1000 - used_bytes) for used_bytes in (1, 2)]
    monkeypatch.setattr(cgroups, "read_memory_limit", Mock(side_effect=[None, *limits]))
    monkeypatch.setattr(cgroups, "_unlimited_until", [0.0])
    monkeypatch.setattr(cgroups, "read_uptime", Mock(side_effect=[1.0, 2.0, 10.0, 10.0]))
    assert [cgroups.read_memory_if_limited() for _ in range(4)] == [None, None, *limits]
