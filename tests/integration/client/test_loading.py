"""A process loads only the code that its calls need, and can load the rest at any time."""

from unittest import mock

import pytest

from tests.harness.process import python_output
from tiercluster.common.setting_text import read_settings_file

MAX_MODULES = 295  # for one hit; a miss needs about 50 more
# None of these, nor anything inside them, has a part in a hit.
NOT_FOR_HITS = (
    *("memoize.calls.computing", "memoize.calls.runs", "memoize.calls.results"),
    *("memoize.inputs.patches", "memoize.inputs.watching", "memoize.inputs.recording"),
    *("memoize.calls.batches", "memoize.calls.explanations", "memoize.calls.changes"),
    *("client.archives", "client.files", "memoize.catalog.pruning", "memoize.catalog.listings"),
    *("cluster.protocol.node_status", "cluster.scans", "cluster.large.transfer"),
    *("tiermap.machine", "tiermap.commands", "tiermap.raft", "node", "cli"),
)

ONE_CALL = """
import sys, tiercluster

kind, place = sys.argv[1:]
cache = tiercluster.local(place) if kind == "local" else tiercluster.Client(place)

@cache.cached
def report(year):
    print("computed")
    return f"report {year}"

report(2026)
print(*(name for name in sys.modules if name.partition(".")[0] == "tiercluster"))
"""


@pytest.mark.parametrize("kind", ["local", "server"])
def test_a_hit_loads_no_code_for_anything_else(kind, tmp_path, request):
    script = tmp_path / "job.py"
    script.write_text(ONE_CALL)
    place = (
        str(tmp_path / "cache") if kind == "local" else request.getfixturevalue("cluster_address")
    )
    assert "computed" in python_output(str(script), kind, place)

    modules = python_output(str(script), kind, place).split()

    assert "computed" not in modules
    prefixes = tuple(f"tiercluster.{name}." for name in NOT_FOR_HITS)
    assert [name for name in modules if f"{name}.".startswith(prefixes)] == []
    assert len(modules) <= MAX_MODULES


FIRST_MISS_UNDER_MOCK = """
import pathlib, sys, warnings
from unittest import mock
import tiercluster

warnings.simplefilter("error")
folder = pathlib.Path(sys.argv[1])
cache = tiercluster.local(folder / "cache")

@cache.cached
def has_marker(name):
    print("computed")
    return (folder / (name + ".txt")).exists()

with {mock}:
    print(has_marker("done"))
print(has_marker("done"))
(folder / "done.txt").touch()
print(has_marker("done"))
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "patch",
    [
        'mock.patch("queue.Queue")',
        'mock.patch("concurrent.futures.ThreadPoolExecutor")',
        'mock.patch("os.access")',
        "mock.patch.dict(sys.modules)",
    ],
)
def test_the_code_for_misses_may_be_loaded_while_a_mock_is_in_place(patch, tmp_path):
    script = tmp_path / "job.py"
    script.write_text(FIRST_MISS_UNDER_MOCK.format(mock=patch))

    output = python_output(str(script), str(tmp_path), TIERCLUSTER_CACHED="strict").split()

    assert [word for word in output if word != "computed"] == ["False", "False", "True"]
    assert output[0] == output[-2] == "computed"


PYTEST_ONLY_IMPORTED = """
import sys, unittest.mock, pytest, tiercluster

searches = []
sys.addaudithook(lambda event, _: event == "gc.get_referrers" and searches.append(event))

@tiercluster.local(sys.argv[1]).cached
def report(year):
    print("computed")
    return year

report(2026)
print(len(searches))
"""


def test_a_hit_does_not_search_for_mocks_because_a_library_has_imported_pytest(tmp_path):
    script = tmp_path / "job.py"
    script.write_text(PYTEST_ONLY_IMPORTED)
    assert "computed" in python_output(str(script), str(tmp_path / "cache"))

    assert python_output(str(script), str(tmp_path / "cache")) == "0\n"


FORK_DURING_FIRST_MISS = """
import os, signal, sys, threading, tiercluster

@tiercluster.local(sys.argv[1]).cached
def double(x):
    return 2 * x

parent, is_importing, has_forked = os.getpid(), threading.Event(), threading.Event()

def stall(event, arguments):
    if event == "import" and arguments[0].endswith(".recording") and os.getpid() == parent:
        is_importing.set()
        has_forked.wait()

sys.addaudithook(stall)
thread = threading.Thread(target=double, args=(1,))
thread.start()
assert is_importing.wait(30)
if not (child := os.fork()):
    signal.alarm(30)
    print(double(2), double.explain(2).reason, flush=True)
    os._exit(0)
has_forked.set()
thread.join()
print(os.waitpid(child, 0)[1])
"""


@pytest.mark.linux
def test_a_child_that_is_forked_during_the_first_miss_can_miss_too(tmp_path):
    script = tmp_path / "job.py"
    script.write_text(FORK_DURING_FIRST_MISS)

    assert python_output(str(script), str(tmp_path / "cache")).split() == ["4", "hit", "0"]


def test_the_project_file_is_read_although_open_is_mocked(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    with mock.patch("builtins.open", mock.mock_open(read_data="x")):
        assert "shop" in read_settings_file(tmp_path / "pyproject.toml")
