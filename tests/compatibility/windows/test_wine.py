"""A Windows Python under Wine, alone and as a client of a real node on Linux."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.process import environment
from tiercluster.common.launcher import Process, spawn
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.testing import Cluster
from tiercluster.testing.processes import wait_ready

pytestmark = [pytest.mark.slow, pytest.mark.linux]

HERE = Path(__file__).parent
TIMEOUT_S = 3600
OUR_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"  # which is part of each key
HELPER = 'def title(year):\n    return f"""Größe\n{year}"""\n'
LOCKED_INPUT = """
import _winapi, pathlib, tiercluster

runs = []
work = tiercluster.local("cache").cached(lambda path: runs.append(1), untracked=["runs"])
(path := pathlib.Path("data.db")).write_text("rows")
_winapi.CreateFile("data.db", _winapi.GENERIC_WRITE, 0, 0, _winapi.OPEN_EXISTING, 0, 0)
work(path), work(path)
print(len(runs))
"""


def run(*command: str | Path, cwd: Path, code: int = 0, **env: str) -> str:
    """Return all that a command prints. Under Wine, Python needs pipes as its standard streams."""
    done = subprocess.run(
        command,
        cwd=cwd,
        env=environment(**env),
        input="",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=TIMEOUT_S,
    )
    assert done.returncode == code, done.stdout
    return done.stdout


def install(version: str) -> Path:
    if not all(map(shutil.which, ("wine", "micromamba"))):
        pytest.skip("needs wine and micromamba")
    folder = ROOT / "build" / "windows" / version
    run(HERE / "setup.sh", folder, version, cwd=ROOT)
    return folder / "run"


@pytest.fixture(scope="module")
def windows() -> Path:
    return install(OUR_VERSION)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Start a node with credentials, and yield the environment of its clients."""
    folder = tmp_path_factory.mktemp("server")
    program = [sys.executable, "-m", "tiercluster"]
    keygen = [*program, "keygen", "--out", f"{folder}/keys", "--client", "team", "--line"]
    token = subprocess.check_output(keygen, env=environment(), text=True).strip()
    with reserved_ports((0, 100)) as port:
        address = f"{HOST}:{port}"
        flags = [f"--listen={address}", f"--credentials={folder}/keys", f"--data={folder}/data"]
        node = Process(folder / "node", partial(spawn, [*program, "start", *flags], environment()))
        try:
            wait_ready([node])
            yield {"TIERCLUSTER_CLUSTER": address, "TIERCLUSTER_CREDENTIALS": token}
        finally:
            node.kill()


def test_the_suite_passes(windows: Path) -> None:
    with Cluster(3) as nodes:
        command = windows, "-m", "pytest", "@tests/compatibility/windows/suite.txt"
        print(run(*command, cwd=ROOT, TIERCLUSTER_TEST_CLUSTER=nodes.addresses))


def test_a_second_run_hits_also_after_an_export_and_import(windows: Path, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(
        "import tiercluster\n"
        "@tiercluster.local().cached(ttl=3600)\n"
        "def report(year):\n"
        "    print('ran')\n"
        "    return f'the report for {year}'\n"
        "report(2026)\n"
    )
    python = partial(run, windows, cwd=tmp_path)
    command = partial(python, "-m", "tiercluster")
    assert [python("job.py"), python("job.py")] == ["ran\n", ""]
    assert "report" in command("functions", "--local")
    command("export", "results.zip", "--local")
    command("clear", "--all", "--yes", "--local")
    command("import", "results.zip", "--local")
    assert python("job.py") == ""
    command("doctor", "--local")
    command("clear", "--all", "--yes", "--local")


def test_commands_reach_a_server(windows: Path, server: dict[str, str]) -> None:
    command = partial(run, windows, "-m", "tiercluster", cwd=ROOT, **server)
    command("set", "*", "東京")
    assert command("get", "*").strip() == "東京"
    command("status")
    command("doctor")


@pytest.mark.parametrize("name", ["start", "dev", "demo"])
def test_a_command_that_runs_nodes_names_other_ways(windows: Path, name: str) -> None:
    assert re.search("WSL.*Compose", run(windows, "-m", "tiercluster", name, cwd=ROOT, code=2))


def test_a_call_with_a_locked_input_is_not_cached(windows: Path, tmp_path: Path) -> None:
    output = run(windows, "-c", LOCKED_INPUT, cwd=tmp_path)
    assert "data.db cannot be checked" in output
    assert output.endswith("\n2\n")


def check_out(folder: Path, project: str, newline: str) -> None:
    (folder / "data" / "old").mkdir(parents=True)
    (folder / "steps").mkdir()
    (folder / "pyproject.toml").write_text(f'[project]\nname = "{project}"\n', newline=newline)
    (folder / "job.py").write_text((HERE / "job.py").read_text(), newline=newline)
    (folder / "steps" / "text.py").write_text(HELPER, "utf-8", newline=newline)
    (folder / "data" / "old" / "sales.csv").write_text("amount\n1\n")
    (folder / "data" / "sales.csv").write_text("amount\n2\n")


@pytest.mark.parametrize(("first", "second"), [("linux", "windows"), ("windows", "linux")])
def test_each_system_has_results_of_its_own(
    windows: Path, server: dict[str, str], tmp_path: Path, first: str, second: str
) -> None:
    def job(system: str) -> str:
        python = windows if system == "windows" else sys.executable
        return run(python, "job.py", cwd=tmp_path / system, **server)

    check_out(tmp_path / "linux", first, "\n")
    check_out(tmp_path / "windows", first, "\r\n")
    results, runs = re.subn(r"ran \w+\n", "", job(first))
    assert runs == 8
    assert re.subn(r"ran \w+\n", "", job(second)) == (results, 8)
    assert job(first) == job(second) == results
    (tmp_path / second / "data" / "sales.csv").write_text("amount\n3\n")
    readers = ["from_path_in_global", "from_text_in_global", "from_listings"]
    assert re.findall(r"ran (\w+)", job(second)) == [*readers, "from_path", "from_path"]
