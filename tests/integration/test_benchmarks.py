"""Every program in benchmarks/ still runs, for about a second, and prints something."""

from __future__ import annotations

import gzip
import importlib
import importlib.util
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests import ROOT
from tests.harness.process import python_output

BENCHMARKS = ROOT / "benchmarks"
TRACES = ROOT / "tiercluster" / "cli" / "lab" / "demo" / "traces"
LOST_POINTS = 1.5
SHORT: dict[str, tuple[str, ...]] = {
    "batches": ("--rounds", "1", "--items", "100"),
    "cpu_cost": ("--rounds", "1"),
    "failover_picture": (),
    "heartbeats": ("3", "12"),
    "idle": ("--seconds", "1"),
    # With less memory, memcached has no room to read a batch of values back from its disk.
    "large_results": ("--rounds", "2", "--memory-mib", "32", "--large-mib", "16"),
    "cached_keys": (),
    "local_scripts": ("--rounds", "1", "--writes", "100", "--entries", "100", "--files", "10"),
    "file_threshold": ("--rounds", "1", "--kb", "1", "3000"),
    "node_death": (str(TRACES / "web07.keys.gz"), "--requests", "2000"),
    "peers": ("--rounds", "1", "--seconds", "0.05"),
    "placement": (),
    "recovery": ("kill", "--rounds", "1"),
    "slow_link": ("--ms", "40", "--sizes", "10", "1MiB"),
    "repair": ("--size", "20MB", "--seconds", "1"),
    "returning_node": ("--node", "10MB"),
    "rights": ("--rounds", "2"),
    "shards": ("--rounds", "1", "--requests", "200"),
    "size_shifts": ("small-large", "--hot", "8", "--warm", "4", "--settle", "1"),
    "speed": ("--rounds", "2"),
    "usage": ("--entries", "20000"),
    "whole_jobs": ("--rounds", "1", "--scale", "0.01"),
    "bulk_load": ("--mb", "2"),
    "hierarchy": (str(TRACES / "web07.keys.gz"), "--requests", "2000"),
    "tiers": ("--entries", "5000", "--small", "5000"),
}
NEEDS = {
    "large_results": ("openssl", ""),
    "local_scripts": ("", "joblib"),
    "slow_link": ("redis-server", "redis"),
    "speed": ("memcached redis-server", "pymemcache redis"),
}


def test_every_benchmark_has_arguments_for_a_short_run() -> None:
    libraries = {"servers", "large_results_report"}
    assert {path.stem for path in BENCHMARKS.glob("*.py")} - libraries == set(SHORT)


@pytest.mark.slow
@pytest.mark.parametrize("name", SHORT)
def test_a_benchmark_runs(name: str) -> None:
    programs, packages = (names.split() for names in NEEDS.get(name, ("", "")))
    if not all([*map(shutil.which, programs), *map(importlib.util.find_spec, packages)]):
        pytest.skip(f"needs the programs {programs} and the packages {packages}")
    program = BENCHMARKS / f"{name}.py"
    assert python_output(program, *SHORT[name], timeout_s=600, PYTHONPATH=str(ROOT)).strip()


@pytest.fixture
def node_death(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Two runs without nodes, one of which had fewer hits."""
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    module = importlib.import_module("node_death")

    def play(keys: list[str], replicas: int, size: str, kills: bool) -> tuple[float, int, int]:
        return 0.5 - kills * LOST_POINTS / 100, 10, 0

    monkeypatch.setattr(module, "play", play)
    return module


@pytest.mark.parametrize(("allowed", "fails"), [((), False), (("2",), False), (("1",), True)])
def test_node_death_exits_with_1_if_the_hit_ratio_drops_more_than_allowed(
    node_death: Any,
    allowed: tuple[str, ...],
    fails: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    trace = tmp_path / "trace.gz"
    trace.write_bytes(gzip.compress(b"a\nb\n"))
    flags = [flag for points in allowed for flag in ("--assert-points", points)]
    monkeypatch.setattr("sys.argv", ["node_death.py", str(trace), *flags])
    if fails:
        with pytest.raises(SystemExit) as ended:
            node_death.main()
        assert ended.value.code == 1
    else:
        node_death.main()
    assert f"points lost  {LOST_POINTS:9.2f}" in capsys.readouterr().out


@pytest.fixture
def large_results(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    return importlib.import_module("large_results")


@pytest.mark.parametrize(
    ("is_right", "is_from_disk", "complaint"),
    [(False, True, "did not return the value of 8:a"), (True, False, "only 0 of 2 entries")],
)
def test_large_results_gives_no_time_for_a_wrong_value_or_one_from_memory(
    large_results: Any, is_right: bool, is_from_disk: bool, complaint: str, tmp_path: Path
) -> None:
    asked: list[str] = []

    def get(key: str) -> Any:
        asked.append(key)
        return large_results.value_of(key if is_right else "8:another")

    client, disk_reads = SimpleNamespace(get=get), lambda: len(asked) * is_from_disk
    store = large_results.Store("peer", client, [], tmp_path, None, None, disk_reads)
    with pytest.raises(SystemExit, match=complaint):
        large_results.disk_turn(1, False, store, ["8:a", "8:b"])


def test_large_results_names_missing_peers_and_does_not_take_valkey_for_redis(
    large_results: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for name in ("redis-server", "valkey-server"):
        (tmp_path / name).write_text("#!/bin/sh\necho Valkey server v=9.1.0\n")
        (tmp_path / name).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert large_results.installed() == {"Valkey": "9.1.0"}
    named = [line.split()[0] for line in capsys.readouterr().err.splitlines()]
    assert named == ["Redis", "Kvrocks", "extstore"]


def test_whole_jobs_gives_no_time_for_another_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    project = importlib.import_module("whole_jobs").Project(tmp_path, scale=0)
    project.run_s("single_call", "cached = lambda function: str.lower")
    with pytest.raises(SystemExit, match="single_call printed 'EUR"):
        project.run_s("single_call", "cached = lambda function: str")


def test_the_chart_and_the_table_of_whole_jobs_show_the_saved_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    for path, text in importlib.import_module("whole_jobs").derived().items():
        assert path.read_text() == text, "run: ./dev python benchmarks/whole_jobs.py --redraw"


def test_the_chart_and_the_tables_of_large_results_show_the_saved_run(large_results: Any) -> None:
    for path, text in large_results.report.derived().items():
        assert path.read_text() == text, "run: ./dev python benchmarks/large_results.py --redraw"


def test_large_results_does_not_save_a_run_that_lacks_a_peer(
    large_results: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = SimpleNamespace(redraw=False, save=True, only=None)
    monkeypatch.setattr(large_results, "arguments", lambda: asked)
    monkeypatch.setattr(large_results, "installed", lambda: {"Redis": "7.0.15"})
    with pytest.raises(SystemExit, match="--save needs a complete run"):
        large_results.main()


@pytest.mark.slow
def test_the_peers_benchmark_measures_every_verb() -> None:
    document = json.loads(python_output(BENCHMARKS / "peers.py", *SHORT["peers"], "--json"))
    ours = [f for f in document["figures"] if f["client"] == "tiercluster"]
    assert [f["verb"] for f in ours] == ["get", "set", "get 100", "set 100"]
    assert all(0 < f["p50_us"] <= f["p99_us"] for f in ours)


@pytest.mark.slow
def test_the_peers_benchmark_compares_with_another_checkout() -> None:
    output = python_output(BENCHMARKS / "peers.py", *SHORT["peers"], "--json", f"--before={ROOT}")
    assert [verb["before"] > 0 for verb in json.loads(output)["ratios"].values()] == [True] * 4
