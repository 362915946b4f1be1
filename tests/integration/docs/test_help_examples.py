"""Types every example of the help texts, as the reference lists them, into a terminal.

They run in a sandbox, where the ports, addresses and paths that they name are free. An example
runs on the shared cluster, in the order of the page, and must exit with 0, unless `CASES` says
otherwise.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.lab.sandbox import missing, run, run_inside, settle_in
from tests.harness.pages import DOCS, blocks_of
from tests.harness.process import WAIT_TIMEOUT_S, environment
from tiercluster.node.control.quorum import LONG_QUORUM_LOSS_S
from tiercluster.testing.nodes import NodePorts

TIMEOUT_S = 1800.0  # for the shared cluster on a busy machine
CTRL_C = "\x03"
# This machine is 10.0.0.1 to 10.0.0.3, with two large disks and an /etc of its own. n9 is another.
MACHINE = f"""
mkdir /run/etc /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
printf '127.0.0.1 localhost\n10.0.0.1 n1.example\n10.0.0.9 n9.example\n' > /etc/hosts
mount -t tmpfs tmpfs /mnt
for disk in a b; do mkdir /mnt/$disk; mount -t tmpfs -o size=2T tmpfs /mnt/$disk; done
ip netns add n9
ip link add eth0 up type veth peer name eth0 netns n9
for n in 1 2 3; do ip address add 10.0.0.$n/24 dev eth0; done
ip -n n9 address add 10.0.0.9/24 dev eth0
for device in lo eth0; do ip -n n9 link set $device up; done
echo 'data = "node-data"' | tee node.toml /etc/tiercluster.toml
cp {ROOT}/docs/images/page.png picture.png
cp {ROOT}/tiercluster/cli/lab/demo/traces/web07.keys.gz .
"""


class DefaultPorts(ClusterUnderTest):
    """On the ports of `tiercluster dev`, or, once secured, on the default ports of 10.0.0.N."""

    is_secured = False

    def _choose_ports(self, nodes: Sequence[str]) -> dict[str, NodePorts]:
        numbers = {node: 1 if self.is_secured else int(node[1:]) for node in nodes}
        return {node: NodePorts(7700 + n, 7800 + n, 7900 + n) for node, n in numbers.items()}

    def host(self, node: str) -> str:
        return f"10.0.0.{node[1:]}" if self.is_secured else super().host(node)

    def secure(self) -> None:
        nodes = [f"--node={node}" for node in (*self.ids, "n9")]
        assert self.cli("keygen", "--out=credentials", "--client=nagios", *nodes).code == 0
        self._env["TIERCLUSTER_CREDENTIALS"] = str(Path("credentials").absolute())
        self.is_secured = True
        self.ports = self._choose_ports(self.ids)

    def do(self, command: str) -> None:
        done = self.order(*command.split())
        assert done.code == 0, f"{command}: {done.err}"


# --- what an example presupposes ------------------------------------------------------------------


def nothing(cluster: DefaultPorts) -> None:
    pass


def healthy(cluster: DefaultPorts) -> None:
    cluster.start_all()
    cluster.wait_until_stable()


def shared(cluster: DefaultPorts) -> None:
    healthy(cluster)
    with cluster.client() as client:
        client.set_many({"greeting": "hi", "user:42": "Ada", "picture": bytes(range(256))})


def secured(cluster: DefaultPorts) -> None:
    cluster.secure()
    healthy(cluster)


def peers_of_n1(cluster: DefaultPorts) -> None:
    cluster.secure()
    cluster.launch("n2", "n3")


def n4_joined(cluster: DefaultPorts) -> None:
    healthy(cluster)
    cluster.join("n4")


def n3_dead(cluster: DefaultPorts) -> None:
    n4_joined(cluster)
    cluster.kill("n3")
    cluster.wait_state("n3", "DOWN")


def n3_dead_without_vote(cluster: DefaultPorts) -> None:
    n3_dead(cluster)
    cluster.do("voter replace n3 n4")


def five_voters(cluster: DefaultPorts) -> None:
    healthy(cluster)
    for node in ("n4", "n5"):
        cluster.join(node)
        cluster.do(f"voter add {node}")


def only_n1_left(cluster: DefaultPorts) -> None:
    healthy(cluster)
    cluster.kill("n2", "n3")
    wait_until(lambda: not cluster.status("n1")["quorum"], "the quorum is lost")
    time.sleep(LONG_QUORUM_LOSS_S)  # until then, a recovery is refused


@dataclass(frozen=True, slots=True)
class Case:
    """``stage``: any but `shared` is set up anew. ``before``: commands for the same shell.
    ``keys`` are pressed once the example ``shows`` a text or, if it ``stays``, after the last
    example. ``launcher``: a prefix that runs it on another machine."""

    stage: Callable[[DefaultPorts], None] = shared
    before: str = ""
    shows: str = ""
    keys: str = ""
    stays: bool = False
    launcher: tuple[str, ...] = ()
    code: int = 0


N1 = "start --id n1 --listen 10.0.0.1:7701 --credentials"
ON_N9 = ("ip", "netns", "exec", "n9")
CREDENTIALS = "export TIERCLUSTER_CREDENTIALS=credentials"
FOR_NAGIOS = "mkdir -p /etc/nagios; cp -rT credentials/clients/nagios /etc/nagios/tiercluster"
LOCAL_REPORT = """export XDG_CACHE_HOME=$PWD/cache
python -c 'import tiercluster
def report(): pass
tiercluster.local().cached(report)()'"""
# By the first words of an example; the longest that fit count.
CASES = {
    "": Case(),
    "start": Case(nothing, shows="ready id=", keys=CTRL_C),
    f"{N1} nodes/n1": Case(shows="ready id=n1", keys=CTRL_C, stays=True),
    f"{N1} credentials --peer": Case(peers_of_n1, shows="ready id=n1", keys=CTRL_C),
    "start --id n9": Case(secured, shows="ready id=n9", keys=CTRL_C, launcher=ON_N9),
    "dev": Case(nothing, shows="ready", keys=CTRL_C),
    "gateway": Case(shows="ready", keys=CTRL_C),
    "stop": Case(healthy, shows="[y/N]", keys="y\n"),
    "stop --yes": Case(healthy),
    "demo": Case(nothing),
    "clear": Case(before=LOCAL_REPORT),
    "top": Case(shows="n3/cold", keys=CTRL_C),
    "top --interval": Case(),
    "tier drain": Case(before="tiercluster tier restore n2/cold --wait"),
    "tier probe": Case(before="tiercluster tier restore n2/cold --wait"),
    "tier restore": Case(before="tiercluster tier drain n2/cold --wait"),
    "node restore": Case(before="tiercluster node drain n2 --wait"),
    "node join": Case(n4_joined),
    "node remove": Case(n3_dead_without_vote),
    "node replace": Case(n3_dead),
    "voter": Case(n4_joined),
    "voter recover": Case(only_n1_left, code=6),
    "voter recover n1 --force": Case(only_n1_left),
    "voter remove": Case(five_voters),
    "events --follow": Case(shows="n2/cold", keys=CTRL_C, code=130),
    "import": Case(before="tiercluster export results.zip"),
    "ttl": Case(before="tiercluster set greeting hello --ttl 60"),
    "ping": Case(secured, before=CREDENTIALS),
    "doctor": Case(healthy),
    "doctor --config": Case(secured, before=CREDENTIALS),
    "check": Case(healthy),
    "check --cluster": Case(secured, before=FOR_NAGIOS),
}

EXAMPLES = [
    *dict.fromkeys(
        example
        for block in blocks_of(DOCS / "reference/cluster/cli.md")
        for example in re.split(r"(?<!\\)\n", block.code.strip())
    )
]


def words_of(example: str) -> str:
    """What follows `tiercluster`, on one line and without a comment."""
    arguments = example.partition("tiercluster ")[2].partition(" #")[0]
    return " ".join(arguments.replace("\\\n", "").split())


def key_of(example: str) -> str:
    return max(filter(words_of(example).startswith, CASES), key=len)


def run_of(example: str) -> str:
    """The name of the sandbox in which it runs."""
    return "shared" if CASES[key_of(example)].stage is shared else words_of(example)


def test_every_case_belongs_to_an_example() -> None:
    assert set(map(key_of, EXAMPLES)) == set(CASES)


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("name", [*dict.fromkeys(map(run_of, EXAMPLES))], ids=str)
def test_the_examples_of_the_help_work(name: str, tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    if not all(map(shutil.which, ("script", "jq"))):
        pytest.skip("needs script and jq")
    command = [sys.executable, "-m", __name__, name, str(tmp_path)]
    code = run_inside(command, tmp_path / "sandbox", TIMEOUT_S)
    assert code == 0, (tmp_path / "sandbox.err").read_text()[-4000:]


# --- inside the sandbox ---------------------------------------------------------------------------


def main(name: str, directory: str) -> None:
    settle_in()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a job in the background would ignore Ctrl-C
    os.chdir(directory)
    run("sh", "-ec", MACHINE)
    cases = {example: CASES[key_of(example)] for example in EXAMPLES if run_of(example) == name}
    with closing(DefaultPorts(Path(directory))) as cluster, ExitStack() as staying:
        next(iter(cases.values())).stage(cluster)
        for number, (example, case) in enumerate(cases.items()):
            with ExitStack() as ending:
                terminal = typed(example, case, Path(f"screen-{number}.txt"))
                (staying if case.stays else ending).enter_context(terminal)


@contextmanager
def typed(example: str, case: Case, screen: Path) -> Iterator[None]:
    """Enters once the example shows its text. Leaving presses the keys and checks the exit code."""
    script = f"set -eo pipefail; stty rows 40 columns 120\n{case.before}\n{example}"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with screen.open("w") as output:
        terminal = subprocess.Popen(
            [*case.launcher, "script", "--quiet", "--return", "--command", script, os.devnull],
            env=environment(PATH=path, SHELL="/bin/bash", TERM="xterm-256color"),
            stdin=subprocess.PIPE,
            stdout=output,
            text=True,
        )

    def shown() -> str:
        return screen.read_text(errors="replace")

    print(example, flush=True)
    wait_until(lambda: case.shows in shown() or terminal.poll() is not None, example)
    assert case.shows in shown(), f"{example}\n{shown()[-3000:]}"
    yield
    print(case.keys, end="", file=terminal.stdin, flush=True)
    assert terminal.wait(3 * WAIT_TIMEOUT_S) == case.code, f"{example}\n{shown()[-3000:]}"


if __name__ == "__main__":
    main(*sys.argv[1:])
