"""A team follows the one-server guide. Each machine has its own home, port and host name."""

from __future__ import annotations

import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until
from tests.harness.pages import left_to
from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of
from tests.harness.samples import noise
from tiercluster import Client
from tiercluster.common.launcher import Process, spawn
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.testing.processes import wait_ready

pytestmark = pytest.mark.slow

REPORT = "an expensive report for 2026\n"
WITH_A_WORKER = """
import argparse, concurrent.futures, multiprocessing, tiercluster

cache = tiercluster.connect()

@cache.cached
def only_pickle_stores():
    print("computing")
    return argparse.ArgumentTypeError("a model")

def read(client):
    return client.get("sent")

if __name__ == "__main__":
    cache.set("sent", str(only_pickle_stores()))
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        print(pool.submit(read, cache).result())
"""


class Machines:
    def __init__(self, directory: Path, port: int, stack: ExitStack) -> None:
        self.directory, self._port, self._stack = directory, port, stack
        self.exports = ""  # the guide's commands that set a laptop's variables

    def here(self, code: str) -> str:
        """With this test's addresses."""
        return re.sub(r"10\.0\.0\.(\d):7701", lambda n: f"{HOST}:{self._port + int(n[1])}", code)

    def sh(self, machine: str, commands: str, **env: str) -> str:
        command, variables = self._command(machine, commands, env)
        return output_of(command, variables, 2 * WAIT_TIMEOUT_S)

    def python(self, machine: str, code: str, line: str) -> str:
        (self.directory / machine).mkdir(exist_ok=True)
        (self.directory / machine / "job.py").write_text(self.here(code))
        exports = self.exports.replace("TOKEN", line)
        return self.sh(machine, f"{exports}\npython job.py 2>log")

    def start(self, machine: str, command: str) -> Process:
        start = partial(spawn, *self._command(machine, f"exec {command}", {}))
        node = Process(self.directory / machine, start)
        self._stack.callback(node.kill)
        wait_ready([node])
        return node

    def _command(
        self, machine: str, commands: str, env: dict[str, str]
    ) -> tuple[list[str], dict[str, str]]:
        (home := self.directory / machine).mkdir(exist_ok=True)
        path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
        variables = environment(PATH=path, HOME=str(home), TIERCLUSTER_HOST=machine, **env)
        return ["bash", "-ec", f"cd {home}\n{self.here(commands)}"], variables


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with reserved_ports((-99, -98, -97, 1, 2, 3, 101, 102, 103)) as port, ExitStack() as stack:
        yield Machines(tmp_path, port, stack)


def test_the_guide_leads_to_a_hit_and_to_three_voters(machines: Machines, tmp_path: Path) -> None:
    blocks = left_to("test_the_guide_leads_to_a_hit_and_to_three_voters")
    begin, machines.exports, ping, job, first_output, second_output = blocks[:6]
    model, explain, export, join, wait, leave = blocks[6:]
    keygen, start = begin.splitlines()
    line = machines.sh("n1", f"{keygen} 2>log").strip()
    first = machines.start("n1", start)
    doctor = "tiercluster doctor --cluster 10.0.0.1:7701"

    exports = machines.exports.replace("TOKEN", line)
    machines.sh("mine", f"{exports}\n{ping}")

    assert machines.python("mine", job, line) == first_output == f"computing\n{REPORT}"
    assert machines.python("colleague", job, line) == second_output == REPORT
    assert "hit" in machines.python("colleague", job + explain, line)

    # Each person keeps the project in a different folder of a different home directory.
    outputs = []
    for machine, folder in (("mine", "work/prices"), ("colleague", "copy")):
        project = tmp_path / machine / folder
        project.mkdir(parents=True)
        (project / "pyproject.toml").write_text('[project]\nname = "prices"\n')
        (project / "model.py").write_text(model)
        outputs.append(machines.sh(machine, f"{exports}\npython {folder}/model.py"))
    assert outputs == ["fitting\n240\n", "240\n"]

    assert machines.python("fork", job, "") == f"computing\n{REPORT}"
    assert "requires credentials" in (tmp_path / "fork/log").read_text()
    assert machines.python("mine", WITH_A_WORKER, line) == "computing\na model\n"
    assert machines.python("colleague", WITH_A_WORKER, line) == "a model\n"
    assert "single point of failure" in machines.sh("mine", doctor, TIERCLUSTER_CREDENTIALS=line)

    old = line
    line = machines.sh("n1", f"exec 2>log\n{leave}").split()[-1]
    first.send(signal.SIGHUP)
    wait_until(lambda: "keys_renewed" in (tmp_path / "n1.err").read_text(), "the reload")
    assert machines.python("gone", job, old) == f"computing\n{REPORT}"
    assert machines.python("colleague", job, line) == REPORT
    assert machines.python("colleague", WITH_A_WORKER, line) == "computing\na model\n"

    values = {f"small {n}": b"%d" % n for n in range(200)} | {"large": noise(0, 20 * 2**20)}
    nodes = machines.here("10.0.0.1:7701,10.0.0.2:7701,10.0.0.3:7701")
    with Client(nodes, credentials=line, timeout=WAIT_TIMEOUT_S) as client:
        assert not client.set_many(values)
    machines.sh("n1", export)
    for node in ("n2", "n3"):
        shutil.copytree(tmp_path / "n1/nodes" / node, tmp_path / node / "credentials")
        machines.start(node, join.replace("n2", node).replace("0.0.2", f"0.0.{node[1]}"))
    machines.sh("n1", wait)
    first.kill()

    with Client(nodes, credentials=line, timeout=WAIT_TIMEOUT_S) as client:
        assert client.get_many(values) == values
    machines.exports = machines.exports.replace("10.0.0.1:7701", nodes)
    assert machines.python("colleague", job, line) == REPORT
    assert not any(line[20:40] in log.read_text() for log in tmp_path.glob("n?.err"))


@pytest.mark.parametrize("flags", ["", "--shards 2"])
def test_a_colleague_is_added_with_one_command(machines: Machines, flags: str) -> None:
    keygen, start = left_to("test_the_guide_leads_to_a_hit_and_to_three_voters")[0].splitlines()
    add, connect = left_to("test_a_colleague_is_added_with_one_command")
    team = machines.sh("n1", f"{keygen} 2>log").strip()
    machines.start("n1", f"{start} {flags}")
    machines.exports = connect
    assert machines.python("mine", WITH_A_WORKER, team).endswith("computing\na model\n")

    ada = machines.sh("n1", f"{add.strip()} 2>log").strip()
    assert ada != team
    output = machines.python("ada", WITH_A_WORKER, ada)
    assert output.endswith("a model\n")
    assert "computing" not in output


def with_helpers(machines: Machines, flags: str) -> list[Process]:
    """A server that two others have joined."""
    start = "tiercluster start --id n{0} --listen 10.0.0.{0}:7701 --data data"
    machines.start("n1", start.format(1))
    join = f"{start} --join 10.0.0.1:7701 {flags}"
    return [machines.start(f"n{number}", join.format(number)) for number in (2, 3)]


def operate(machines: Machines, *commands: str) -> str:
    script = "\n".join(f"tiercluster {command}" for command in commands)
    return machines.sh("n1", script, TIERCLUSTER_CLUSTER=machines.here("10.0.0.1:7701"))


@pytest.mark.parametrize(
    ("flags", "before", "after"),
    [
        ("--no-vote", [], []),
        ("", ["voter remove n2", "voter remove n3"], []),
        ("", [], ["get k 2>&1 | grep 'voter recover'", "voter recover n1 --force"]),
    ],
    ids=["no vote", "votes removed", "recovered"],
)
def test_the_server_goes_on_when_its_helpers_have_stopped(
    machines: Machines, flags: str, before: list[str], after: list[str]
) -> None:
    helpers = with_helpers(machines, flags)
    operate(machines, "set k kept", "status --wait", *before)
    for helper in helpers:
        helper.send(signal.SIGTERM)
        assert helper.wait(2 * WAIT_TIMEOUT_S) == 0
    removals = "node remove n2", "node remove n3"
    assert operate(machines, *after, *removals, "get k --timeout 30").endswith("kept\n")
