"""The benchmarks run, compare fairly, and the documentation shows what they have recorded."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from benchmarks import jobs
from benchmarks.__main__ import BENCHMARKS, parse_arguments
from benchmarks.harness import publishing, throttling
from benchmarks.harness.rounds import OURS, Run, Sample, cells
from tests import ROOT
from tests.harness.process import python_output

PEERS = {
    "interfaces": ["redis-server"],
    "links": ["redis-server", "tc"],
    "small": ["redis-server"],
    "team": ["redis-server", "kvrocks"],
    "workday": ["redis-server", "tc"],
}


def quick_run(*arguments: str) -> str:
    command = "-m", "benchmarks", "--quick", *arguments
    return python_output(*command, timeout_s=600, PYTHONPATH=str(ROOT))


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("name", sorted(BENCHMARKS.keys() - {"jobs"}))
def test_a_benchmark_runs(name: str) -> None:
    from benchmarks.harness.links import can_shape_links

    if not all(map(shutil.which, PEERS.get(name, []))):
        pytest.skip(f"needs {' and '.join(PEERS[name])}")
    if name in ("disks", "links") and not throttling.can_throttle():
        pytest.skip("needs root, and the I/O controller of cgroup v1 or v2")
    if name == "workday" and not can_shape_links():
        pytest.skip("needs root, and iproute2")
    assert "Measured on" in quick_run(name)


@pytest.mark.linux
def test_a_disk_is_throttled_through_cgroup_v2_where_v1_is_missing(tmp_path: Path) -> None:
    assert throttling.throttle_kind(tmp_path) is None
    (tmp_path / "cgroup.controllers").write_text("cpu io memory\n")
    assert throttling.throttle_kind(tmp_path) is throttling.ThrottleV2
    throttle = throttling.ThrottleV2("7:0", tmp_path)
    group = tmp_path / "tiercluster-7:0"
    throttle.limit(throttling.Speed(5000, 0))
    assert (group / "io.max").read_text() == "7:0 rbps=5000 wbps=5000 riops=max wiops=max"
    pid = subprocess.check_output([*throttle.launcher, "sh", "-c", "echo $$"], text=True)
    assert (group / "cgroup.procs").read_text() == pid


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("job", sorted(jobs.JOBS.keys() - {"real_model"}))
def test_a_job_runs(job: str) -> None:
    assert jobs.title_of(job) in quick_run("jobs", "--only", job)


@pytest.mark.slow
@pytest.mark.linux
def test_the_job_with_a_real_model_runs() -> None:
    if not importlib.util.find_spec("sentence_transformers"):
        pytest.skip("needs sentence-transformers")
    assert "MiniLM" in quick_run("jobs", "--only", "real_model")


def test_the_sides_take_turns_and_a_ratio_is_taken_within_each_round(tmp_path: Path) -> None:
    times = {OURS: [1, 40, 9], "peer": [2, 10, 3]}
    order = []

    def turn(side: str, number: int) -> Sample:
        order.append(side)
        return {"ms": times[side][number]}

    row = cells(Run(tmp_path, 3).alternate({side: partial(turn, side) for side in times}), "ms")
    assert order == [OURS, "peer", "peer", OURS, OURS, "peer"]
    assert row == {OURS: "9.0", "peer": "3.0", "Ratio to peer": "3.00 (0.50 to 4.00)"}


@pytest.mark.parametrize("flag", ["--rounds=4", "--quick", "--only=One"])
def test_a_partial_run_cannot_be_saved(flag: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["bench", "team", "--save", flag])
    with pytest.raises(SystemExit, match="2"):
        parse_arguments()


def test_a_job_with_another_output_gets_no_time(tmp_path: Path) -> None:
    project = jobs.Project(tmp_path, scale=0)
    project.run_s("single_call", "cached = lambda function: str.lower")
    with pytest.raises(SystemExit, match="single_call printed 'EUR"):
        project.run_s("single_call", "cached = lambda function: str")


@pytest.mark.slow
def test_a_wrong_or_recomputed_result_gets_no_time() -> None:
    from benchmarks import sizes
    from benchmarks.harness.arrays import result

    with pytest.raises(SystemExit, match="came back wrong"):
        sizes.turn(lambda size, number: result(size, number + 1), {1000: 1}, 0)
    with pytest.raises(SystemExit, match="1 KB was not kept"):
        sizes.turn(result, {1000: 1}, 0)


@pytest.mark.slow
def test_valkey_is_not_taken_for_redis(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks.harness.servers import REDIS, version_of

    (tmp_path / "redis-server").write_text("#!/bin/sh\necho Valkey server v=9.1.0\n")
    (tmp_path / "redis-server").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="Redis is not on the PATH"):
        version_of(REDIS)


@pytest.mark.slow
def test_each_round_of_the_team_has_the_same_mix_and_one_new_batch(tmp_path: Path) -> None:
    from benchmarks import team

    load = team.load_for(Run(tmp_path), memory_mib=128)
    assert 4 <= load.batches * sum(load.sizes) / 2**27 < 4.5
    for round_number in range(5):
        numbers = load.numbers_in(round_number)
        assert Counter(load.sizes[number % 200] for number in numbers) == Counter(load.sizes * 5)
        assert sum(number // 200 >= load.batches + round_number for number in numbers) == 200


def test_a_saved_run_replaces_only_its_own_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "DOCS", tmp_path)
    monkeypatch.setattr(publishing, "RESULTS", tmp_path)
    page = tmp_path / "page.md"
    other = "<!-- bench team -->kept<!-- end -->"
    page.write_text(f"<!-- bench jobs -->outdated<!-- end -->{other}")
    times = {side: {"first": [2.0], "second": [0.5]} for side in (jobs.NO_CACHE, *jobs.CACHES)}
    publishing.save("jobs", "Measured today.", {"single_call": times})
    files = publishing.derived("jobs")
    assert files[page].startswith("<!-- bench jobs -->\n\n| First run")
    assert files[page].endswith(f"Measured today.\n\n<!-- end -->{other}")


@pytest.mark.slow
def test_the_mean_of_real_results_leaves_out_random_numbers() -> None:
    from benchmarks import links

    def side(ms: float, random_ms: float) -> dict[str, list[float]]:
        times = {"Table": [ms], "Photo": [4 * ms], "Random numbers": [random_ms]}
        return {f"{step}: {name}": times[name] for step in (*links.STEPS, "MB") for name in times}

    sides = dict(zip(links.SIDES, [side(1, 900), side(4, 1), side(2, 1)], strict=True))
    sizes = dict.fromkeys(["Table", "Photo", "Random numbers"], 1.0)
    shown = links.show({"pickled_mb": sizes, "links": {"1 Gbit/s": sides}})
    assert "| 1 Gbit/s, store | 2.0 | 8.0 | 4.0 | 0.25 (0.25 to 0.25) | 0.50 " in shown["links"]
    assert "| Random numbers | 900 |" in shown["link-details"]
    assert "8.0 ms" in shown["real-results.svg"]


@pytest.mark.slow
def test_the_ratio_of_the_whole_day_is_that_of_each_rounds_totals() -> None:
    from benchmarks import workday

    def side(rounds: list[float]) -> dict[str, list[float]]:
        quantities = ("Cache", "Job", "MB")
        return {f"{quantity}: {step}": rounds for quantity in quantities for step in workday.STEPS}

    ours = side([1.0, 1.0]) | {"Cache: Its rerun": [1.0, 8.0]}
    shown = workday.show({"1 Gbit/s": {OURS: ours, workday.PEER: side([2.0, 2.0])}})
    assert "day** | 10 | 14 | 0.75 (0.50 to 1.00) | 7.0 / 14 | 7.0 / 14 |" in shown["workday"]


def test_the_documentation_shows_the_recorded_runs() -> None:
    recorded = {path.stem for path in publishing.RESULTS.glob("*.json")}
    for name in recorded - {"failover"}:  # matplotlib's output differs from run to run
        for path, text in publishing.derived(name).items():
            assert path.read_text(encoding="utf-8") == text, f"run: ./dev bench {name} --redraw"
