"""`tiercluster.testing` as users meet it: in a pytest run of their own, or without pytest."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.machines import is_running
from tests.harness.process import WAIT_TIMEOUT_S, NodeProcess, environment, python_output
from tiercluster import Client
from tiercluster.common.ports import is_free, reserved_ports
from tiercluster.testing import Cluster, ClusterError

SLOW = pytest.mark.slow
PYTEST = (sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider")
DJANGO = "from django.conf import settings\nsettings.configure()\n"
# Each of these would stop a node, or make it another one.
HOSTILE = {"TIERCLUSTER_CONFIG": "/nowhere.toml", "TIERCLUSTER_JOIN": "h:1", "TIERCLUSTER_X": "1"}


def project(directory: Path, tests: str, conftest: str = "") -> dict[str, str]:
    """Write a user's project, in which our entry point is installed; return its environment."""
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    ((name, module),) = declared["pytest11"].items()
    installed = directory / "site/installed-1.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Name: installed\nVersion: 1\n")
    (installed / "entry_points.txt").write_text(f"[pytest11]\n{name} = {module}\n")
    (directory / "tmp").mkdir()
    (directory / "conftest.py").write_text(conftest)
    (directory / "test_theirs.py").write_text(tests)
    return environment(PYTHONPATH=str(installed.parent), TMPDIR=str(directory / "tmp"), **HOSTILE)


def passed(directory: Path, env: dict[str, str], *arguments: str) -> int:
    done = subprocess.run(
        [*PYTEST, "--basetemp=pytests", *arguments],
        cwd=directory,
        env=env,
        capture_output=True,
        text=True,
        timeout=4 * WAIT_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert list((directory / "tmp").iterdir()) == []
    return int(re.findall(r"(\d+) passed", done.stdout)[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "count"),
    [
        pytest.param(("-k", "not (failures or outage or RateTest)"), 3, id="shared node"),
        pytest.param((), 6, id="all", marks=SLOW),
        pytest.param(("-n", "2"), 6, id="xdist", marks=SLOW),
    ],
)
def test_the_examples_of_the_testing_page_pass(
    tmp_path: Path, arguments: tuple[str, ...], count: int
) -> None:
    page = (ROOT / "docs/functions/testing.md").read_text()
    code = "\n\n".join(
        re.findall(r"^```python\n(?!# \w+\.py)(.*?)^```", page, re.DOTALL | re.MULTILINE)
    )
    (tmp_path / "prometheus_client.py").write_text("raise ImportError('not for the nodes')")
    assert passed(tmp_path, project(tmp_path, code, DJANGO), *arguments) == count


@SLOW
@pytest.mark.parametrize("made_by", ["local", "Client"])
def test_a_cached_function_of_a_module_leaves_the_real_cache_alone(
    tmp_path: Path, made_by: str
) -> None:
    page = (ROOT / "docs/functions/testing.md").read_text()
    section = page.partition("## Test a cached function")[2].partition("\n## ")[0]
    module, conftest, tests, for_client = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    if made_by == "Client":
        [line] = re.findall(r"`(cache = .*?)`", section)
        module, conftest = re.sub(r"cache = .*", line, module), for_client
    (tmp_path / "pipeline.py").write_text(module)
    assert passed(tmp_path, project(tmp_path, tests, conftest)) == 2
    assert not (tmp_path / "pipeline-cache").exists()


UNRELATED = """
import sys

def test_only_the_fixtures_are_loaded(pytestconfig):
    ours = sorted(name for name in sys.modules if name.startswith(("tiercluster.", "zmq")))
    assert ours == [
        "tiercluster.errors", "tiercluster.testing", "tiercluster.testing.fixtures",
    ]
    names = [name for name, _ in pytestconfig.pluginmanager.list_name_plugin()]
    assert sorted(name for name in names if name.startswith("tiercluster")) == ours[-2:]
"""


@pytest.mark.slow
def test_a_run_without_the_fixtures_loads_the_plugin_once_and_nothing_else(tmp_path: Path) -> None:
    env = project(tmp_path, UNRELATED, 'pytest_plugins = ["tiercluster.testing"]')
    assert passed(tmp_path, env, "-p", "tiercluster.testing") == 1


def test_a_cluster_needs_no_pytest_and_is_launched_before_the_client_is_imported() -> None:
    code = "import sys; from tiercluster.testing import Cluster; Cluster(); print(*sys.modules)"
    assert {"pytest", "zmq"}.isdisjoint(python_output("-c", code).split())


@pytest.mark.parametrize("run", range(2))
def test_no_test_sees_the_keys_of_another(tiercluster_client: Client, run: int) -> None:
    assert tiercluster_client.add("first", run)


@pytest.mark.slow
def test_a_node_that_cannot_start_is_reported_with_its_log_and_leaves_nothing() -> None:
    cluster = Cluster(1, flags=["--no-such-flag"])
    with pytest.raises(ClusterError, match=r"(?s)n1 exited with code 2 .*--no-such-flag"), cluster:
        pass
    assert not cluster.directory.exists()


def test_a_call_that_cannot_work_says_what_to_do(tiercluster_node: Cluster) -> None:
    with pytest.raises(ValueError, match="no node 'n2'; the nodes are n1"):
        tiercluster_node.kill_node("n2")
    with pytest.raises(ValueError, match="expected NODE/hot, NODE/warm or NODE/cold"):
        tiercluster_node.fail_tier("n1")
    with pytest.raises(ValueError, match=r"call kill_node\('n1'\) first"):
        tiercluster_node.restart_node("n1")
    with pytest.raises(ValueError, match=r"with restart_node\('n1', 'n2', 'n3'\)"):
        Cluster(3).restart_node("n1")
    for call in (Cluster.kill_node, Cluster.restart_node, Cluster.log):
        with pytest.raises(RuntimeError, match="use it in a `with` block"):
            call(Cluster(1), "n1")
    with pytest.raises(ValueError, match="use more nodes"):
        Cluster(flags=["--shards=2"])
    (closed := Cluster(1)).close()
    with pytest.raises(RuntimeError, match="create another"), closed:
        pass


def test_a_reserved_port_is_left_to_its_node_and_given_to_nobody_else(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with reserved_ports([0]) as port:
        assert is_free(port)
        monkeypatch.setattr("random.SystemRandom.sample", lambda *_: [port])
        with pytest.raises(OSError, match="no free ports"), reserved_ports([0]):
            pass


# A frozen member of the group, and a forked worker that lives on and has inherited our files.
DOOMED = """
import os, signal, subprocess, tempfile
from pathlib import Path
from tiercluster.testing.processes import doomed_group

with doomed_group(Path(tempfile.mkdtemp())) as group:
    member = subprocess.Popen(["sleep", "300"], process_group=group)
    member.send_signal(signal.SIGSTOP)
    if not (worker := os.fork()):
        signal.alarm(300)
        signal.pause()
    print("ready", member.pid, worker, flush=True)
    signal.pause()
"""
HANGS = """
import signal

def test_hangs(tiercluster_cluster, tiercluster_node):
    nodes = [*tiercluster_cluster.processes.values(), *tiercluster_node.processes.values()]
    print("\\nready", *(node.pid for node in nodes), flush=True)
    signal.pause()
"""


def killed(command: list[str], directory: Path, env: dict[str, str]) -> list[int]:
    """Kill the command once it is ready; return the process ids that it has printed."""
    process = NodeProcess(command, directory / "run", env)
    process.wait_ready()
    assert list((directory / "tmp").iterdir())
    process.send(signal.SIGKILL)
    process.wait()
    return [int(word) for word in process.said().partition("ready")[2].split()]


def wait_swept(directory: Path, pids: list[int]) -> None:
    wait_until(lambda: not any(map(is_running, pids)), "the processes are gone")
    wait_until(lambda: not list((directory / "tmp").iterdir()), "the directory is gone")


def test_a_group_and_its_directory_end_with_a_process_that_is_killed(tmp_path: Path) -> None:
    member, worker = killed([sys.executable, "-c", DOOMED], tmp_path, project(tmp_path, ""))
    try:
        wait_swept(tmp_path, [member])
    finally:
        os.kill(worker, signal.SIGKILL)


@SLOW
def test_nothing_is_left_of_a_pytest_run_that_is_killed(tmp_path: Path) -> None:
    pids = killed([*PYTEST, "-s", str(tmp_path)], tmp_path, project(tmp_path, HANGS))
    assert len(pids) == 4
    wait_swept(tmp_path, pids)


@SLOW
def test_every_call_returns_whatever_else_is_broken(tiercluster_cluster: Cluster) -> None:
    cluster, values = tiercluster_cluster, {f"k{i}": i for i in range(200)}
    with cluster.client() as client:
        client.set_many(values)
        cluster.fail_tier("n1/cold")
        cluster.fail_tier("n2/cold")  # the guard leaves it UP, and suspect
        cluster.heal_tier("n1/cold")
        cluster.kill_node("n2")
        cluster.restart_node("n2")  # its fault has ended with its process
        cluster.kill_node("n1")
        assert client.get_many(list(values)) == values
        cluster.kill_node("n3")
        cluster.fail_tier("n2/warm")
        cluster.kill_node("n2")
        cluster.restart_node("n1", "n2")
        assert client.set("again", 1)
