"""Machines with shards, as real processes: their supervisor, their disks, and their number."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Mapping
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.cluster import wait_until
from tests.harness.machines import Machines, is_running

pytestmark = pytest.mark.slow


def fill(machines: Machines, count: int = 2000, size: int = 4000) -> dict[str, bytes]:
    values = {f"k{i}": os.urandom(size) for i in range(count)}
    with machines.client() as cache:
        assert cache.set_many(values) == []
    machines.wait_complete()
    return values


def missing(machines: Machines, values: Mapping[str, bytes]) -> int:
    with machines.client() as cache:
        found = cache.get_many(values)
    assert all(values[key] == value for key, value in found.items())
    return len(values) - len(found)


def samples(machines: Machines, name: str) -> dict[str, float]:
    """A metric of n1, by shard."""
    families = text_string_to_metric_families(machines.get("n1", "/metrics")[1])
    found = (sample for family in families for sample in family.samples if sample.name == name)
    return {sample.labels["shard"]: sample.value for sample in found}


def test_one_machine_has_one_door_of_each_kind_and_outlives_a_shard(tmp_path: Path) -> None:
    with Machines(tmp_path, nodes=1, shards=3) as machines:
        machines.wait_for_stable_shards("n1")
        values = fill(machines)
        assert machines.processes["n1"].said().count("ready") == 1
        assert [member["id"] for member in machines.status()["nodes"]] == ["n1", "n1.1", "n1.2"]
        assert {line["shard"] for line in machines.lines("n1", "ready")} == {"n1", "n1.1", "n1.2"}

        os.kill(machines.pids("n1")["n1.1"], signal.SIGKILL)
        wait_until(lambda: samples(machines, "tiercluster_shard_up")["n1.1"] == 0, "it is missed")
        assert machines.get("n1", "/healthz")[0] == machines.get("n1", "/readyz")[0] == 200
        wait_until(lambda: samples(machines, "tiercluster_serving").get("n1.1") == 1, "it is back")
        assert samples(machines, "tiercluster_shard_restarts_total")["n1.1"] == 1
        assert missing(machines, values) == 0

        os.kill(first := machines.pids("n1")["n1"], signal.SIGSTOP)
        assert json.loads(machines.get("n1", "/cluster.json")[1])["node"] == "n1.1"
        os.kill(first, signal.SIGCONT)

        pids = machines.pids("n1").values()
        machines.kill("n1")
        wait_until(lambda: not any(map(is_running, pids)), "no orphan is left")


def test_a_second_signal_ends_all_shards_at_once(tmp_path: Path) -> None:
    with Machines(tmp_path, nodes=1, shards=2) as machines:
        pids = machines.pids("n1")
        os.kill(pids["n1.1"], signal.SIGSTOP)
        machines.processes["n1"].send(signal.SIGTERM)
        wait_until(lambda: bool(machines.lines("n1", "asked_to_stop")), "the stop has begun")
        machines.processes["n1"].send(signal.SIGINT)
        assert machines.processes["n1"].wait() == 128 + signal.SIGINT
        wait_until(lambda: not any(map(is_running, pids.values())), "no orphan is left")


def test_ctrl_c_means_nothing_to_a_shard_that_is_still_being_loaded(tmp_path: Path) -> None:
    machines = Machines(tmp_path, nodes=1, shards=1)

    def is_ready() -> bool:
        for pid in machines.pids("n1").values():
            os.kill(pid, signal.SIGINT)
        return bool(machines.lines("n1", "ready") or machines.lines("n1", "shard_died"))

    try:
        machines.launch("n1")
        wait_until(is_ready, "the shard has started")
        assert machines.lines("n1", "shard_died") == []
    finally:
        machines.close()


def test_shards_use_the_key_of_their_machine_and_restart_while_the_first_is_down(
    tmp_path: Path,
) -> None:
    keys = str(tmp_path / "keys")
    machines = Machines(tmp_path, nodes=3, shards=0, env={"TIERCLUSTER_CREDENTIALS": keys})
    machines.shards["n1"] = 2
    assert machines.cli("keygen", "--out", keys).code == 0
    with machines:
        machines.wait_for_stable_shards("n1")
        pids = machines.pids("n1")
        os.kill(pids["n1"], signal.SIGSTOP)
        os.kill(pids["n1.1"], signal.SIGKILL)

        def readies() -> int:
            return sum(line["shard"] == "n1.1" for line in machines.lines("n1", "ready"))

        wait_until(lambda: readies() == 2, "n1.1 has joined again")
        assert machines.states("n2")["n1"] == "DOWN"


def test_only_the_cold_tiers_on_a_failed_disk_fail_over(tmp_path: Path) -> None:
    disks = [tmp_path / name for name in "abcd"]
    machines = Machines(tmp_path, nodes=1, shards=0, sizes={"hot": "4MiB", "warm": "4MiB"})
    machines.own_flags["n1"] = [f"--cold-dir={disk}" for disk in disks]

    def tiers_out() -> list[str]:
        return [ref for ref, state in machines.states().items() if state != "UP"]

    with machines:
        machines.shards["n1"] = 4
        machines.wait_for_stable_shards("n1")
        values = fill(machines, 3000)
        shutil.move(disks[2], tmp_path / "away")
        disks[2].write_text("no directory can be made here")
        wait_until(lambda: tiers_out() == ["n1.2/cold"], "one tier is out")
        assert missing(machines, values) == 0

        machines.kill_host("n1")
        machines.own_flags["n1"].reverse()
        machines.restart("n1")
        wait_until(lambda: tiers_out() == ["n1.2/cold"], "the others serve")
        assert [os.listdir(disks[at]) for at in (0, 1, 3)] == [["n1"], ["n1.1"], ["n1.3"]]
        disks[2].unlink()
        disks[2].mkdir()
        wait_until(lambda: not tiers_out(), "it is back")


def restart_with(machines: Machines, shards: int) -> None:
    assert machines.stop("n1") == 0, machines.processes["n1"].tail()
    machines.shards["n1"] = shards
    machines.restart("n1")


@pytest.mark.parametrize("replicas", [1, 2])
def test_one_of_three_machines_changes_its_shards_and_loses_nothing(
    tmp_path: Path, replicas: int
) -> None:
    with Machines(tmp_path, nodes=3, shards=0, flags=[f"--replicas={replicas}"]) as machines:
        values = fill(machines)
        for count in (3, 1, 2):
            restart_with(machines, count)
            machines.wait_for_stable_shards("n1")
            assert len(machines.members()) == 2 + count
            assert missing(machines, values) == 0


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_machine_that_is_the_whole_cluster_changes_its_shards_and_loses_nothing(
    tmp_path: Path, replicas: int
) -> None:
    """The values exceed the disk size of any one of four shards."""
    sizes = {"hot": "8MiB", "warm": "8MiB", "cold": "128MiB"}
    flags = [f"--replicas={replicas}"]
    with Machines(tmp_path, nodes=1, shards=0, sizes=sizes, flags=flags) as machines:
        values = fill(machines, 900, 40_000)
        for count in (4, 2, 4, 0):
            restart_with(machines, count)
            machines.wait_for_stable_shards("n1")
            assert len(machines.members()) == max(1, count)
            assert missing(machines, values) == 0, f"with {count} shards"
        assert sorted(os.listdir(machines.data("n1") / "shards")) == ["lock", "record.json"]


@pytest.mark.parametrize("then", [1, 3])
def test_a_change_that_is_interrupted_goes_on_or_back_at_the_next_start(
    tmp_path: Path, then: int
) -> None:
    with Machines(tmp_path, nodes=1, shards=3, flags=["--replicas=1"]) as machines:
        machines.wait_for_stable_shards("n1")
        values = fill(machines)
        restart_with(machines, 1)
        restart_with(machines, then)
        machines.wait_for_stable_shards("n1")
        assert len(machines.members()) == then
        assert missing(machines, values) == 0


def test_the_supervisor_ends_with_its_cluster(tmp_path: Path) -> None:
    with Machines(tmp_path, nodes=1, shards=3) as machines:
        machines.wait_for_stable_shards("n1")
        values = fill(machines)
        assert machines.cli("stop").code == 0
        assert machines.processes["n1"].wait() == 0
        machines.restart("n1")
        assert missing(machines, values) == 0
