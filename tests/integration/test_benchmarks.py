"""Every program in benchmarks/ still runs, for about a second, and says something."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import environment

ROOT = Path(__file__).parents[2]
BENCHMARKS = ROOT / "benchmarks"
TRACES = ROOT / "tiercluster" / "cli" / "demo" / "traces"
SHORT: dict[str, tuple[str, ...]] = {
    "busy_host": ("--busy", "0", "--seconds", "9"),
    "cpu_cost": ("--rounds", "1"),
    "crowd": ("--rounds", "1", "--seconds", "0.2"),
    "drains": (str(TRACES),),
    "floor": (),
    "heaps": ("--minutes", "0.05"),
    "idle": ("--seconds", "1"),
    "map_changes": ("3",),
    "near_cache": ("--rounds", "1", "--writes", "20", "--seconds", "0.5"),
    "node_death": (str(TRACES / "web07.keys.gz"), "--requests", "2000"),
    "peers": ("--rounds", "1", "--seconds", "0.05"),
    "policies": (str(TRACES),),
    "raft_commit": ("--commits", "20", "--failovers", "1"),
    "sick_stores": ("--only", "our log", "eio"),
    "stores": ("--mib", "8"),
    "switch_interval": (),
    "bulk_load": ("--mb", "2"),
    "hierarchy": (str(TRACES / "web07.keys.gz"), "--requests", "2000"),
    "tiers": ("--entries", "5000", "--small", "5000"),
}
NEEDS = {
    "crowd": ("redis-server", "redis"), "floor": ("memcached redis-server", "pymemcache redis"),
    "sick_stores": ("gcc", "rocksdict"), "stores": ("gcc", "rocksdict"),
}  # fmt: skip


def test_each_program_is_here() -> None:
    assert {path.stem for path in BENCHMARKS.glob("*.py")} - {"servers"} == set(SHORT)


@pytest.mark.slow
@pytest.mark.parametrize("name", SHORT)
def test_a_benchmark_runs(name: str) -> None:
    programs, packages = (names.split() for names in NEEDS.get(name, ("", "")))
    if not all([*map(shutil.which, programs), *map(importlib.util.find_spec, packages)]):
        pytest.skip(f"needs the programs {programs} and the packages {packages}")
    done = subprocess.run(
        [sys.executable, str(BENCHMARKS / f"{name}.py"), *SHORT[name]],
        env=environment(PYTHONPATH=str(ROOT)), capture_output=True, text=True, timeout=600,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-2000:]
    assert done.stdout.strip()
