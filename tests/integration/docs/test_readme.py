"""The claims of the README: the example, and the comparisons with others."""

from __future__ import annotations

import json
import re
from pathlib import Path
from string import Template

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.pages import DOCS, blocks_of
from tests.harness.process import python_output

README = ROOT / "README.md"

CACHES = ("tiercluster", "joblib", "diskcache")
CHANGES = {
    "edited": "the function",
    "calls_helper": "a helper that it calls",
    "reads_global": "a global that it reads",
    "reads_file": "a file that it reads",
}
# Each function returns $number, and gets it in a different way.
SCRIPT = Template("""
import json
import diskcache, joblib, tiercluster

NUMBER = $number

def helper():
    return $number

def edited():
    return $number

def calls_helper():
    return helper()

def reads_global():
    return NUMBER

def reads_file():
    with open("number.txt") as file:
        return int(file.read())

decorators = [
    tiercluster.local("tiercluster-cache").cached,
    joblib.Memory("joblib-cache", verbose=0).cache,
    diskcache.Cache("diskcache-cache").memoize(),
]
functions = [edited, calls_helper, reads_global, reads_file]
print(json.dumps({f.__name__: [cached(f)() for cached in decorators] for f in functions}))
""")


@pytest.fixture(autouse=True)
def _work_in_an_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("uses_cluster", [False, True], ids=["locally", "on a cluster"])
def test_the_example_prints_what_the_page_says(
    uses_cluster: bool, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    blocks = blocks_of(README)
    example = next(block for block in blocks if block.language == "python")
    promised_output = next(block for block in blocks if block.language == "text")
    Path("example.py").write_text(example.code)

    variables = {"HOME": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path / ".cache")}
    if uses_cluster:
        cluster: ClusterUnderTest = request.getfixturevalue("cluster")
        variables["TIERCLUSTER_CLUSTER"] = cluster.addresses

    assert python_output("example.py", **variables) == promised_output.code


def run_script(number: int) -> dict[str, list[int]]:
    """Return what each function returns through each of the CACHES."""
    Path("number.txt").write_text(str(number))
    Path("script.py").write_text(SCRIPT.substitute(number=number))
    results: dict[str, list[int]] = json.loads(python_output("script.py"))
    return results


def test_the_table_of_results_after_a_change_is_what_the_three_caches_return() -> None:
    run_script(number=1)
    results = run_script(number=2)

    words = {1: "**old result**", 2: "new result"}
    rows = [["After you change", *CACHES], ["---"] * 4]
    for function, change in CHANGES.items():
        rows.append([change, *(words[result] for result in results[function])])
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)

    assert table in README.read_text(), f"the README should have this table:\n{table}"


def test_the_figures_in_the_readme_are_those_of_the_benchmarks() -> None:
    benchmarks = (DOCS / "concepts/benchmarks.md").read_text()
    readme = " ".join(README.read_text().split())
    small_times = re.search(r"takes ([\d.]+) ms to fetch at 1 Gbit/s, and ([\d.]+) ms", readme)
    assert small_times

    gigabit_table = benchmarks.partition("| 1 Gbit/s, ms |")[2].partition("\n\n")[0]
    assert f"| {small_times[1]} | {small_times[2]} |" in gigabit_table.partition("Short text")[2]

    for job in ("Its rerun", "After one stage is edited", "The whole day"):
        quoted = re.search(rf"\| {job} \| ([\d.]+) \| ([\d.]+) \|", readme)
        measured = re.findall(rf"\| \**{job}\** \|.*?\| ([\d.]+) \(", benchmarks)
        assert quoted
        assert list(quoted.groups()) == measured
