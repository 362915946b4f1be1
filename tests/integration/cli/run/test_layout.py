"""How a machine's settings are divided among its shards, and which settings cannot be."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from tiercluster.cli.exit_codes import Stop
from tiercluster.cli.run import layout
from tiercluster.cli.run.config import ConfigError, load
from tiercluster.cli.run.layout import Layout, Record, lay_out
from tiercluster.cli.run.machine import MAX_RECORD_BYTES, RECORD, open_machine
from tiercluster.node.settings import MiB
from tiercluster.platforms.proc import usable_cores
from tiercluster.tiermap import MIN_WEIGHT


def laid_out(before: Record | None = None, **flags: Any) -> Layout:
    return lay_out(load(None, {}, flags).settings, before or Record())


def disks_of(machine: Layout) -> list[str]:
    return [str(shard.cold_directory) for shard in machine.nodes.values()]


def test_the_first_member_is_the_node_and_the_others_follow_it_at_the_next_ports() -> None:
    first, _, third = laid_out(
        shards=3,
        data="/d",
        listen="[::]:7701",
        advertise="a.example:9000",
        direct="[::]:7601",
        peers=["n2=b.example:7801"],
    ).nodes.values()
    assert (first.id, first.data, first.cold_directory) == ("n1", Path("/d"), Path("/d/cold"))
    assert (first.has_vote, third.has_vote) == (True, False)
    assert (third.id, third.key_name, third.host) == ("n1.2", "n1", first.host)
    assert (third.listen, third.address) == ("[::]:7703", "a.example:9002")
    assert (third.direct, third.join) == ("[::]:7603", "[::1]:7701")


def test_shards_show_the_cluster_over_http_only_if_their_machine_does() -> None:
    assert not any(shard.http for shard in laid_out(shards=2).nodes.values())
    assert laid_out(shards=2, http="[::]:7901").nodes[1].http == "127.0.0.1:0"


def test_on_etcd_no_shard_follows_another() -> None:
    second = laid_out(shards=2, map="etcd://127.0.0.1:2379/x").nodes[1]
    assert (second.join, second.map) == ("", "etcd://127.0.0.1:2379/x")


def test_each_disk_gets_an_equal_part_of_the_sizes_and_the_keys() -> None:
    shards = laid_out(shards=3, cold_dir=["/a", "/b"], weight=2).nodes.values()
    assert [shard.weight for shard in shards] == [0.5, 1, 0.5]
    assert [shard.hot.capacity_bytes // MiB for shard in shards] == [16, 32, 16]
    assert [shard.cold.capacity_bytes // MiB for shard in shards] == [64, 128, 64]


def test_a_shard_keeps_its_disk_when_the_list_is_reordered_and_grows() -> None:
    before = laid_out(cold_dir=["/a", "/b"]).record
    after = laid_out(before, shards=4, cold_dir=["/d", "/b", "/c", "/a"])
    assert disks_of(after) == ["/a/n1", "/b/n1.1", "/d/n1.2", "/c/n1.3"]
    assert list(after.warnings()) == []


def test_a_shard_that_changes_its_disk_and_a_disk_without_a_shard_are_reported() -> None:
    before = laid_out(shards=3, cold_dir=["/a", "/b"]).record
    assert list(laid_out(before, cold_dir=["/a", "/c", "/d"]).warnings()) == [
        "n1.1 now uses another disk and starts with an empty cold tier: "
        "remove its old directory, /b/n1.1",
        "no shard uses /d, because each keeps its current disk: increase --shards",
    ]


def test_shards_that_are_left_over_run_on_their_disks_even_without_the_flag() -> None:
    after = laid_out(laid_out(cold_dir=["/a", "/b"]).record, cold_dir=["/a"])
    assert (after.is_supervised, after.count) == (True, 1)
    assert disks_of(after) == ["/a/n1", "/b/n1.1"]
    assert [shard.weight for shard in after.nodes.values()] == [1, MIN_WEIGHT]


def test_a_node_without_shards_needs_no_supervisor_and_leaves_no_record(tmp_path: Path) -> None:
    assert open_machine(load(None, {}, {"data": tmp_path}).settings) is None
    assert os.listdir(tmp_path) == []


def test_a_damaged_record_is_an_error_that_says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / RECORD).parent.mkdir()
    (tmp_path / RECORD).write_text('{"disks": [1]}')
    with pytest.raises(Stop, match="is corrupt: remove it"):
        open_machine(load(None, {}, {"data": tmp_path}).settings)


@pytest.mark.parametrize(("cores", "disks", "shards"), [(32, 4, 32), (30, 4, 28), (2, 4, 4)])
def test_auto_gives_each_disk_the_same_number_of_cores(
    monkeypatch: pytest.MonkeyPatch, cores: int, disks: int, shards: int
) -> None:
    monkeypatch.setattr(layout, "usable_cores", lambda: cores)
    assert laid_out(shards="auto", cold_dir=[f"/{i}" for i in range(disks)]).count == shards


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 8),
        ({"a/b/cpu.max": "max 100000", "a/cpu.max": "350000 100000"}, 3),
        ({"cpu.max": "50000 100000"}, 1),
        ({"cpu,cpuacct/cpu.cfs_quota_us": "200000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 2),
        ({"cpu,cpuacct/cpu.cfs_quota_us": "-1", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 8),
    ],
)
def test_usable_cores_are_those_of_the_affinity_within_every_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], cores: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    groups = {"proc/self/cgroup": "3:cpu,cpuacct:/x\n2:memory:/x\n0::/a/b\n"}
    for name, text in (groups | {f"sys/fs/cgroup/{n}": t for n, t in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == cores


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ({"shards": 0}, "auto or a number from 1 to 100"),
        ({"shards": layout.MAX_SHARDS + 1}, "auto or a number from 1 to 100"),
        ({"shards": 1, "cold_dir": ["/a", "/b"]}, "2 disks need --shards 2 or more"),
        ({"cold_dir": ["/a", "/a/../a/"]}, "lists a directory twice"),
        ({"cold_dir": [f"/{i}" for i in range(101)]}, "at most 100 disks"),
        (
            {"shards": 65},
            "--hot is divided among the shards, and each needs 1MiB: set --hot to 65MiB or more",
        ),
        ({"shards": 4, "weight": MIN_WEIGHT}, "too small for this many shards"),
        ({"shards": 2, "id": "n" * 63}, "shorten --id"),
        ({"shards": 4, "http": "0.0.0.0:7704"}, "listen uses ports 7701 to 7704, but http"),
        ({"shards": 4, "listen": "127.0.0.1:65534"}, "choose a lower port"),
    ],
)
def test_settings_that_cannot_be_divided_are_refused(flags: dict[str, Any], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        load(None, {}, flags)


def test_a_disk_without_a_shard_does_not_pass_its_size_on_to_the_others() -> None:
    before = laid_out(shards=4, cold_dir=["/a", "/b"]).record
    size = {"cold.size": "600MiB"}
    shards = laid_out(before, shards=4, cold_dir=["/a", "/b", "/c"], **size).nodes.values()
    assert [shard.cold.capacity_bytes // MiB for shard in shards] == [100] * 4
    assert [(shard.hot.capacity_bytes // MiB, shard.weight) for shard in shards] == [(16, 0.25)] * 4


@pytest.mark.parametrize(("data", "shards"), [("x/n1", ""), ("x/n1/data", "1"), ("x/n1.1", "2")])
def test_the_data_directory_may_not_lie_in_that_of_a_cold_tier(data: str, shards: str) -> None:
    flags = {"data": data, "cold_dir": ["x"]} | ({"shards": shards} if shards else {})
    with pytest.raises(ConfigError, match="choose a --data directory outside it"):
        load(None, {}, flags)


def test_the_data_directory_may_share_a_disk_with_the_cold_tiers() -> None:
    assert disks_of(laid_out(shards=2, data="/x", cold_dir=["/x"])) == ["/x/n1", "/x/n1.1"]


def test_a_record_is_read_only_up_to_its_limit(tmp_path: Path) -> None:
    record = '{"disks": {"0": ""}, "kept": 1, "seeds": []}'
    for name, size in (("fits", MAX_RECORD_BYTES), ("long", MAX_RECORD_BYTES + 1)):
        (tmp_path / name / RECORD).parent.mkdir(parents=True)
        (tmp_path / name / RECORD).write_text(record.rjust(size))
    assert open_machine(load(None, {}, {"data": tmp_path / "fits"}).settings) is None
    with pytest.raises(Stop, match="is corrupt"):
        open_machine(load(None, {}, {"data": tmp_path / "long"}).settings)
