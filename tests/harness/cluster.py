"""The `Cluster` of `tiercluster.testing`, with more faults and with calls that do not wait.

with ClusterUnderTest(tmp_path) as cluster:
    cluster.kill("n2")
    cluster.restart("n2")
    assert cluster.cli("status", "--json").json["quorum"]
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from tiercluster import Client
from tiercluster.cli.admin.documents import state_of
from tiercluster.cli.main import cli
from tiercluster.client.admin import Admin
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.testing import Cluster
from tiercluster.testing.nodes import ALONE
from tiercluster.tiermap import Member

from .forked import PROGRAM
from .process import WAIT_TIMEOUT_S, NodeProcess, environment

CALM_S = 1.5  # longer than a node that reported another waits before it takes that back
NOBODY = 3  # the exit code when no member, or no quorum, answers
SIZES = {"hot": "8MiB", "warm": "8MiB", "cold": "64MiB"}


@dataclass(frozen=True, slots=True)
class CliResult:
    """The output and exit code of one command."""

    code: int
    out: str
    err: str
    seconds: float

    @property
    def json(self) -> Any:
        """The JSON document; AssertionError with the command's output if there is none."""
        assert self.out, f"exit {self.code}: {self.err}"
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


class ClusterUnderTest(Cluster):
    """Nodes n1..nN, all voters. ``sizes`` by tier; ``flags`` and ``env`` go to each."""

    processes: dict[str, NodeProcess]

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        sizes: Mapping[str, str] = SIZES,
        faults: bool = True,
        flags: Sequence[str] = (),
        env: dict[str, str] | None = None,
        program: Sequence[str] = PROGRAM,
    ) -> None:
        super().__init__(nodes, directory=directory)
        limits = [f"--{tier}={size}" for tier, size in {**SIZES, **sizes}.items()]
        self._flags = (*limits, *(self._flags if faults else ()), *flags)
        self._program = tuple(program)
        self._env = environment(**ALONE | (env or {}))
        self._non_voters: set[str] = set()

    # --- where a node runs: on this host, unless a laboratory says otherwise ----------------------

    def launcher(self, node: str) -> list[str]:
        """Return a prefix for the node's command. The prefix must keep the pid."""
        return []

    def environment(self, node: str) -> dict[str, str]:
        return self._env

    def _joining(self, node: str, voters: Sequence[str]) -> list[str]:
        first = [n for n in voters if n not in self._non_voters]
        if node in self._non_voters:
            return [f"--join={self.address(next(n for n in first if self.is_alive(n)))}"]
        return super()._joining(node, first)

    def _spawn(self, node: str) -> NodeProcess:
        command = [*self.launcher(node), *self.command(node)]
        return NodeProcess(command, self.directory / node, self.environment(node))

    # --- lifetime -------------------------------------------------------------------------------

    def _start(self) -> None:
        self.start_all()

    def start_all(self) -> None:
        """Start all nodes and wait until they are ready, even if the cluster is not healthy."""
        self.launch(*self.ids)
        self.wait_ready(*self.ids)

    def join(self, node: str) -> None:
        """Start one more node, which has no vote yet, and wait until it is ready."""
        self.ids.append(node)
        self.ports |= self._choose_ports([node])
        self._non_voters.add(node)
        self.restart(node)

    def move(self, node: str) -> None:
        """Give a stopped node other ports, and --join in place of --peer."""
        self.ports |= self._choose_ports([node])
        self._non_voters.add(node)

    # --- faults ---------------------------------------------------------------------------------

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL to all these nodes, and only then wait for them to end."""
        for node in nodes:
            self.processes[node].send(signal.SIGKILL)
        for node in nodes:
            self.processes[node].wait()

    def stop(self, node: str) -> int:
        return self.processes[node].stop()

    def freeze(self, node: str) -> None:
        self.processes[node].freeze()

    def thaw(self, node: str) -> None:
        self.processes[node].send(signal.SIGCONT)

    def restart(self, node: str) -> None:
        """Start a node that is not running and wait until it is ready."""
        self.launch(node)
        self.wait_ready(node)

    def wipe(self, node: str) -> None:
        """Empty the data directory of a node that is not running."""
        shutil.rmtree(self.data(node))

    # --- inspection -----------------------------------------------------------------------------

    def admin(self, *nodes: str, timeout_s: float = 2.0) -> Admin:
        """Return an `Admin` that asks only these members, or all by default."""
        chosen = nodes or self.ids
        return Admin(
            map(self.address, chosen),
            timeout_s,
            credentials=self._env.get("TIERCLUSTER_CREDENTIALS"),
        )

    def _known(self, node: str) -> str:
        """Accept any name, because tests add processes of their own to ``processes``."""
        return node

    def _admin(self, nodes: Sequence[str]) -> Admin:
        return self.admin(*nodes, timeout_s=WAIT_TIMEOUT_S)

    def client(self, *nodes: str, **options: Any) -> Client:
        """Like `admin`, with time-outs long enough for a busy machine."""
        addresses = map(self.address, nodes or self.ids)
        return Client(addresses, **{"timeout": WAIT_TIMEOUT_S, **options})

    def cli(self, *arguments: str, at: str | None = None) -> CliResult:
        """Run a CLI command against all members, or the one named. This is not thread-safe."""
        where = ["--cluster", self.address(at) if at else self.addresses]
        if keys := self._env.get("TIERCLUSTER_CREDENTIALS"):
            where += ["--credentials", keys]
        began = time.monotonic()
        done = CliRunner().invoke(cli, [*where, *arguments], prog_name="tiercluster")
        return CliResult(done.exit_code, done.stdout, done.stderr, time.monotonic() - began)

    def program(self, *arguments: str, timeout_s: float = WAIT_TIMEOUT_S) -> CliResult:
        """Like `cli`, in a separate process."""
        began = time.monotonic()
        done = subprocess.run(
            [*self._program, *arguments],
            env=self._env | {"TIERCLUSTER_CLUSTER": self.addresses},
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        return CliResult(done.returncode, done.stdout, done.stderr, time.monotonic() - began)

    def order(self, *arguments: str, at: str | None = None) -> CliResult:
        """Like `cli`, retried while no member answers in time."""
        tries: list[CliResult] = []

        def is_answered() -> bool:
            tries.append(self.cli(*arguments, at=at))
            if tries[-1].code == NOBODY:  # a later try may fail because this one was half done
                print(*arguments, tries[-1].err)
            return tries[-1].code != NOBODY

        wait_until(is_answered, " ".join(arguments))
        return tries[-1]

    def status(self, at: str | None = None) -> Any:
        """Return the status, with or without a quorum. A busy machine may need several tries."""
        tries: list[CliResult] = []

        def is_answered() -> bool:
            tries.append(self.cli("status", "--json", at=at))
            return bool(tries[-1].out) or tries[-1].code != NOBODY

        wait_until(is_answered, "a member sends its status")
        return tries[-1].json

    def wait_until_stable(self) -> Any:
        """Return the status once nothing has been decided for CALM_S.

        Nodes that start together on few cores may report each other as silent, and withdraw that
        only after they are ready.
        """
        with self.admin() as admin:
            version = 0
            since = time.monotonic()

            def is_calm() -> bool:
                nonlocal version, since
                now = admin.hello()
                if now.version != version or any(_is_in_doubt(m) for m in now.members):
                    version = now.version
                    since = time.monotonic()
                return time.monotonic() - since > CALM_S

            wait_until(is_calm, "nothing more is decided")
        return self.status()

    def states(self, at: str | None = None) -> dict[str, str]:
        """Return the state of each node and tier, by node id or tier ref."""
        with self.admin(*([at] if at else [])) as admin:
            members = admin.hello().members
        return {m.id: str(m.state) for m in members} | {
            f"{m.id}/{record.tier}": str(state_of(m, record)) for m in members for record in m.tiers
        }

    def leader(self) -> str:
        leader = self.status()["leader"]
        assert isinstance(leader, str), "no leader"
        return leader

    def wait_state(self, ref: str, state: str, at: str | None = None) -> float:
        """Wait until a node or tier shows this state; return the seconds it took."""
        return wait_until(lambda: self.states(at).get(ref) == state, f"{ref} {state}")


@contextmanager
def with_keys(
    directory: Path,
    nodes: int = 3,
    applications: Sequence[str] = ("web",),
    program: Sequence[str] = PROGRAM,
    sizes: Mapping[str, str] = SIZES,
    env: dict[str, str] | None = None,
) -> Iterator[ClusterUnderTest]:
    """Run a cluster with keys for its nodes and these applications in ``directory``/keys."""
    keys = directory / "keys"
    env = {"TIERCLUSTER_CREDENTIALS": str(keys)} | (env or {})
    cluster = ClusterUnderTest(directory, nodes=nodes, sizes=sizes, env=env, program=program)
    flags = [flag for name in applications for flag in ("--client", name)]
    assert cluster.cli("keygen", "--out", str(keys), *flags).code == 0
    with cluster:
        yield cluster


def _is_in_doubt(member: Member) -> bool:
    return member.backfilling or bool(member.out_of_sync or member.unreachable_by)


def wait_until(
    condition: Callable[[], bool],
    what: str,
    timeout_s: float = WAIT_TIMEOUT_S,
    poll_s: float = 0.05,
) -> float:
    """Poll until the condition holds, and return the seconds that it took.

    Raises AssertionError on a timeout. Pass a timeout only if the product promises it: a busy
    machine is not a failure.
    """
    began = time.monotonic()
    while not _holds(condition):
        assert time.monotonic() - began < timeout_s, f"not within {timeout_s} s: {what}"
        time.sleep(poll_s)
    return time.monotonic() - began


def _holds(condition: Callable[[], bool]) -> bool:
    """Retry a call that timed out."""
    try:
        return condition()
    except Unavailable, DeadlineExceeded:
        return False
