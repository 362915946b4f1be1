"""`tiercluster dev`: a whole local cluster in one command, with one process per node.

The nodes are started with ordinary `tiercluster start` flags. Each has its own session, so ctrl-c
reaches only us. Each stops when its pipe from us ends (`start --until-eof`), so also if we are
killed.
"""

from __future__ import annotations

import json
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

from tiercluster.cli.addresses import DEFAULT_CLUSTER
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, replicas_flag
from tiercluster.common.addresses import port_problem
from tiercluster.common.clock import awake_time
from tiercluster.common.files import replace_file
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.process import END_OF_INPUT
from tiercluster.tiermap import Tier
from tiercluster.tiermap.raft import JournalError, groups

from . import disk_size
from .children import Children, Ended, Lifeline, Ready, StopRequested, how_it_ended
from .config import DEFAULT_ORIGIN, ConfigError, Effective, load, load_or_stop, read_path

MAX_NODES = 100  # with more, client ports would overlap the Raft ports
FEW_VOTERS = 3
MAX_VOTERS = 5
MAX_SHARDS = 9
SHARD_PORTS = 10  # between two nodes with shards, whatever their number
READY_S = 60.0
RAFT_OFFSET = 100
HTTP_OFFSET = 200
OFFSETS = 0, RAFT_OFFSET, HTTP_OFFSET
STOP_S = 15.0  # for a clean stop of temporary data; then the process is killed
WATCH_S = 1.0  # between looks at nodes that are not our children
LOG = "log"
SIZES = "sizes.toml"
MAX_LINE_BYTES = 64 * 1024  # a longer line of a log is read in pieces
UNTIL_EOF = "--until-eof"
# Stands for the `saved` log line of a node that stopped before opening its disk, and lost nothing.
NOT_OPENED = {"lost": 0}
COMMAND = python_command("-m", "tiercluster", "start")


@dataclass(frozen=True, slots=True)
class NodePlan:
    """One node to start. ``arguments`` are those of `tiercluster start`."""

    id: str
    listen: str
    http: str
    data: Path
    arguments: tuple[str, ...]

    @property
    def log(self) -> Path:
        return self.data / LOG

    @property
    def domains(self) -> str:
        """The node's simulated host and zone as text, such as ``host=h1 zone=z1 ``, if any."""
        flags = pairwise(self.arguments)
        return "".join(f"{a[2:]}={b} " for a, b in flags if a in ("--host", "--zone"))

    @property
    def command(self) -> str:
        """The shell command that runs this node alone; ctrl-c stops it."""
        arguments = [argument for argument in self.arguments if argument != UNTIL_EOF]
        return shlex.join(("tiercluster", "start", *arguments))


@dataclass(slots=True)
class Nodes(Children):
    """The node processes of a development cluster.

    Attributes:
        command: The command that starts a node; empty for COMMAND.
        environ: The nodes' environment; None for that of this process.
        logged_before: For each node, the offset in its log at which this run begins.
        lifelines: A pipe for each node that has exited, in case the user restarts the node by hand.
        restarted: The nodes that were seen running after such a restart.
        is_hurried: Whether a second signal has cut the shutdown short.
    """

    command: Sequence[str] = ()
    environ: Mapping[str, str] | None = None
    logged_before: dict[str, int] = field(default_factory=dict)
    lifelines: dict[str, Lifeline] = field(default_factory=dict)
    restarted: set[str] = field(default_factory=set)
    is_hurried: bool = False

    def start(self, plan: NodePlan) -> int:
        """Start the node's process and return its id; OSError if that fails."""
        plan.data.mkdir(parents=True, exist_ok=True)
        with plan.log.open("ab") as log:
            self.logged_before[plan.id] = log.tell()
            command = [*(self.command or COMMAND), *plan.arguments]
            env = python_environment(os.environ if self.environ is None else self.environ)
            return self.spawn(plan.id, command, stderr=log, env=env, start_new_session=True)

    def wait_until_ready(self, cluster: Sequence[NodePlan], timeout_s: float) -> bool:
        """Wait until all these nodes are serving.

        Returns:
            True once they serve, or False if a signal has asked this process to stop.

        Raises:
            Stop: A node has exited, or the time has run out.
        """
        waiting = {plan.id: plan for plan in cluster}
        deadline = awake_time() + timeout_s
        while waiting:
            match self.events.receive(deadline - awake_time()):
                case Ready(node):
                    waiting.pop(node, None)
                case Ended(node, code):
                    log = next(p.log for p in cluster if p.id == node)
                    raise Stop(Code.FAILED, f"{node} {how_it_ended(code)}: {_last_line(log)}")
                case StopRequested():
                    return False
                case None:
                    late = ", ".join(f"{plan.id} (see {plan.log})" for plan in waiting.values())
                    raise Stop(Code.FAILED, f"not ready after {timeout_s:g} s: {late}")
        return True

    def restart_command(self, plan: NodePlan) -> str:
        """Return a shell command that restarts a node, so that it still stops with the others."""
        try:
            lifeline = self.lifelines[plan.id] = Lifeline()
        except OSError:
            return plan.command
        return f"{plan.command} {UNTIL_EOF} < {shlex.quote(str(lifeline.path))}"

    def note_restarted(self) -> None:
        self.restarted.update(self.running_again)

    @property
    def running_again(self) -> list[str]:
        """The running nodes that the user has restarted with `restart_command`."""
        return [node for node, lifeline in self.lifelines.items() if lifeline.is_held]

    def terminate(self) -> None:
        """Make nodes that are shutting down exit at once, without saving further entries."""
        self.is_hurried = True
        for process in self.running.values():
            process.terminate()

    def stop_all(self, has_no_deadline: bool = False) -> list[str]:
        """Stop all nodes, and kill those that take longer than STOP_S.

        Args:
            has_no_deadline: Wait without a limit instead. A node gives up by itself when its
                shutdown makes no progress.

        Returns:
            The IDs of the killed nodes.
        """
        # Close the pipes instead of sending a signal. When the machine shuts down, the nodes get a
        # signal anyway, and a second signal would end them before they have saved anything.
        for process in self.running.values():
            if process.stdin is not None:
                process.stdin.close()
        self.note_restarted()
        lifelines, self.lifelines = self.lifelines, {}
        for lifeline in lifelines.values():
            lifeline.cut()
        deadline = None if has_no_deadline else awake_time() + STOP_S
        late = [n for n, p in self.running.items() if not _ended_by(p, deadline)]
        for lifeline in lifelines.values():
            lifeline.remove(lambda: self.is_hurried or awake_time() > (deadline or math.inf))
        return late


def _ended_by(process: subprocess.Popen[bytes], deadline: float | None) -> bool:
    try:
        process.wait(None if deadline is None else max(0.0, deadline - awake_time()))
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        return False
    return True


def _last_line(log: Path) -> str:
    """Return the last non-blank line of a node's log; empty if there is none."""
    last = deque(filter(None, map(str.strip, _lines(log))), maxlen=1)
    return "".join(last)


def _lines(log: Path, start: int = 0) -> Iterator[str]:
    with suppress(OSError), log.open("rb") as stream:
        stream.seek(start)
        while line := stream.readline(MAX_LINE_BYTES):
            yield line.decode(errors="replace")


@dataclass(frozen=True, slots=True)
class Layout:
    """The simulated hosts and zones of a development cluster.

    Nodes are assigned to hosts round-robin, and so are hosts to zones. That spreads the first
    nodes, which are the voters, as widely as possible.

    Attributes:
        hosts: The number of hosts; 0 to simulate none.
        zones: The number of zones; 0 to simulate none.
        kept_voters: The number of voters in an earlier run whose data is reused, or else 0.
    """

    hosts: int = 0
    zones: int = 0
    kept_voters: int = 0

    def flags(self, i: int) -> list[str]:
        if not self.hosts:
            return []
        host = i % self.hosts
        zone = ["--zone", f"z{host % self.zones + 1}"] if self.zones else []
        return ["--host", f"h{host + 1}", *zone]

    def voters(self, nodes: int) -> int:
        """Return how many nodes vote. With three or more hosts, each voter has its own host."""
        if self.kept_voters:
            return min(nodes, self.kept_voters)
        if self.hosts < FEW_VOTERS:
            return min(nodes, MAX_VOTERS)
        return MAX_VOTERS if self.hosts >= MAX_VOTERS else FEW_VOTERS


ONE_MACHINE = Layout()


def plans(
    nodes: int, port: int, data: Path, extra: Sequence[str] = (), layout: Layout = ONE_MACHINE
) -> tuple[NodePlan, ...]:
    """Plan the nodes of a local cluster, of which the first few are voters.

    Args:
        nodes: The number of nodes.
        port: The client port of the first node, from which all other ports follow.
        data: The directory that gets a subdirectory for each node.
        extra: Further arguments for each node's `tiercluster start`.
        layout: The simulated hosts and zones.
    """
    voters = range(layout.voters(nodes))
    return tuple(
        _plan(i, i in voters, voters, port, data, (*layout.flags(i), *extra)) for i in range(nodes)
    )


def port_offsets(nodes: int, has_shards: bool = False) -> list[int]:
    """Return all ports that a local cluster may use, as offsets from its first port."""
    width = nodes * (SHARD_PORTS if has_shards else 1)
    return [offset + i for offset in OFFSETS for i in range(width)]


def _layout(nodes: int, hosts: int | None, zones: int | None) -> Layout:
    layout = Layout(hosts or (nodes if zones else 0), zones or 0)
    if layout.hosts > nodes:
        raise Stop(Code.USAGE, f"{hosts} hosts require at least as many nodes: add --nodes {hosts}")
    if layout.zones > layout.hosts:
        flag = "--hosts" if hosts else "--nodes"
        raise Stop(
            Code.USAGE, f"{zones} zones require at least as many hosts: pass {flag} {zones} or more"
        )
    return layout


def _kept_voters(data: Path | None) -> int:
    try:
        peers = groups.peers_of(data / "n1", 0) if data else None
    except JournalError:  # the node says what is wrong
        return 0
    return 0 if peers is None else 1 + len(peers)


def _keep_sizes(plan: NodePlan) -> None:
    """Save the chosen tier sizes for the next run, where the defaults could evict values."""
    flags = dict(pairwise(plan.arguments))
    if sizes := {tier: flags[f"--{tier}"] for tier in Tier if f"--{tier}" in flags}:
        lines = (f'{tier} = "{size}"\n'.encode() for tier, size in sizes.items())
        named = ", ".join(map(" ".join, sizes.items()))
        try:
            replace_file(plan.data.parent / SIZES, *lines)
        except OSError as error:
            print_note(f"cannot write {SIZES} ({error.strerror}); the next run needs: {named}")
        else:
            print_note(f"sizes, kept for the next run: {named}")


def _kept_sizes(data: Path) -> dict[str, str]:
    try:
        return _chosen_sizes(load(data / SIZES, {})) if (data / SIZES).exists() else {}
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def _chosen_sizes(effective: Effective) -> dict[str, str]:
    chosen = ((name, value) for name, value, origin in effective.rows() if origin != DEFAULT_ORIGIN)
    return {name: str(value) for name, value in chosen if name.endswith(".size")}


def _plan(
    i: int, votes: bool, voters: range, port: int, data: Path, extra: Sequence[str]
) -> NodePlan:
    node = f"n{i + 1}"
    step = SHARD_PORTS if "--shards" in extra else 1
    listen, http = (f"{HOST}:{port + offset + step * i}" for offset in (0, HTTP_OFFSET))
    arguments = ["--id", node, "--listen", listen, "--http", http]
    arguments += ["--data", str(data / node)]
    if votes:
        arguments += ["--raft", f"{HOST}:{port + RAFT_OFFSET + step * i}"]
        for other in voters:
            if other != i:
                raft = port + RAFT_OFFSET + step * other
                arguments += ["--peer", f"n{other + 1}={HOST}:{raft}"]
    else:
        arguments += ["--join", f"{HOST}:{port}"]
    return NodePlan(node, listen, http, data / node, (*arguments, UNTIL_EOF, *extra))


@click.command()
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_NODES),
    default=3,
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--hosts",
    type=click.IntRange(1, MAX_NODES),
    metavar="N",
    help="Simulate N hosts (h1, h2, ...), with nodes assigned round-robin.",
)
@click.option(
    "--zones",
    type=click.IntRange(1, MAX_NODES),
    metavar="N",
    help="Simulate N zones (z1, z2, ...), with hosts or nodes assigned round-robin.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535 - HTTP_OFFSET - MAX_NODES),
    default=7701,
    show_default=True,
    help="Port of the first node; Raft is at +100, HTTP at +200. 0 chooses free ports.",
)
@click.option(
    "--data",
    type=Location(file_okay=False),
    metavar="DIR",
    help="Data directory, kept on exit with its tier sizes. [default: a temporary directory]",
)
@click.option(
    "--shards",
    type=click.IntRange(1, MAX_SHARDS),
    metavar="N",
    help="Processes per node; the tier sizes are divided among them. [default: none]",
)
@click.option("--hot", metavar="SIZE", help="Size of each hot tier (memory). [default: 64MiB]")
@click.option("--warm", metavar="SIZE", help="Size of each warm tier (memory). [default: 64MiB]")
@click.option("--cold", metavar="SIZE", help="Size of each cold tier (disk). [default: 256MiB]")
@replicas_flag
@click.option("--allow-faults", is_flag=True, help="Allow `fault inject`.")
@click.pass_context
def dev(
    ctx: click.Context,
    nodes: int,
    hosts: int | None,
    zones: int | None,
    port: int,
    data: Path | None,
    shards: int | None,
    hot: str | None,
    warm: str | None,
    cold: str | None,
    replicas: str | None,
    allow_faults: bool,
) -> None:
    """Run a local cluster for development, with one process per node. Ctrl-C stops it.

    Node i is named ni and listens on PORT+i-1 (clients), PORT+99+i (Raft) and PORT+199+i (HTTP).
    Its files and log are in DIR/ni. The first five nodes are voters (three, with three or four
    hosts) and the rest are non-voters. If TIERCLUSTER_CREDENTIALS is set, the nodes use those
    credentials.

    If a node dies, it is reported and the others keep running. Try kill -9 on one node, or on all
    nodes of a host or zone.

    With --shards, the nodes' ports are ten apart, and each node is on a separate simulated host
    unless you pass --hosts.

    \b
    Example:
      tiercluster dev
      tiercluster dev --nodes 6 --zones 3
      tiercluster dev --nodes 5 --data ./cluster --cold 1GiB --allow-faults
    """
    flags = {"hot.size": hot, "warm.size": warm, "cold.size": cold, "replicas": replicas}
    given = {name: value for name, value in flags.items() if value is not None}
    if (credentials := invocation_of(ctx).credentials) is not None:
        given["credentials"] = str(credentials)
    if shards is not None:
        if nodes > (most := MAX_NODES // SHARD_PORTS):
            raise Stop(Code.USAGE, f"--shards leaves ports for at most {most} nodes")
        given["shards"] = str(shards)
        hosts = hosts or nodes
    elif data is not None and any(data.glob("n*/shards/[1-9]")):
        # They would run until their keys have moved, at the ports of the next nodes.
        raise Stop(Code.USAGE, f"the nodes in {data} have shards: add --shards N, which may be 1")
    # Report invalid settings once, before any node starts.
    file = os.environ.get("TIERCLUSTER_CONFIG")  # which the nodes inherit
    effective = load_or_stop(read_path(file) if file else None, given | {"listen": DEFAULT_CLUSTER})
    if (credentials := effective.settings.credentials) is not None:
        given["credentials"] = str(credentials.absolute())
    layout = replace(_layout(nodes, hosts, zones), kept_voters=_kept_voters(data))
    if not port and layout.kept_voters > 1:  # each voter remembers the others' addresses
        raise Stop(
            Code.USAGE, f"the cluster in {data} cannot change ports: use the port of its first run"
        )
    port = port or ctx.with_resource(reserved_ports(port_offsets(nodes, shards is not None)))
    if data is not None:
        given |= _kept_sizes(data) | _chosen_sizes(effective)
    extra = ["--allow-faults"] if allow_faults else []
    for name, value in given.items():
        extra += [f"--{name.removesuffix('.size')}", value]
    directory = data or Path(tempfile.mkdtemp(prefix="tiercluster-dev-"))
    try:
        cluster = plans(nodes, port, directory.resolve(), extra, layout)
        ctx.exit(run(cluster, is_kept=data is not None))
    finally:
        if data is None:
            shutil.rmtree(directory, ignore_errors=True)


def run(cluster: Sequence[NodePlan], *, is_kept: bool) -> int:
    """Run a development cluster until a signal stops it, and return the exit code.

    A message says when all nodes are serving. ``is_kept`` means that the data directory outlasts
    the run (--data), so the nodes get as long as they need to save their entries.
    """
    _check_ports(cluster)
    for plan in cluster:
        with suppress(OSError):  # the node reports what is wrong with its directory
            disk_size.record(NodeSettings(data=plan.data))  # small, whatever space is free
    nodes = Nodes()
    previous = {s: signal.getsignal(s) for s in (signal.SIGTERM, signal.SIGINT)}
    for number in previous:
        signal.signal(number, lambda *_: nodes.events.tell(StopRequested()))
    try:
        with nodes.events.woken_by_signals():
            _run_until_stopped(nodes, cluster, is_kept)
    finally:
        for number in previous:
            signal.signal(number, lambda *_: nodes.terminate())
        print_note("stopping; a second ctrl-c discards unsaved entries" if is_kept else "stopping")
        for node in nodes.stop_all(has_no_deadline=is_kept):
            print_note(f"{node} did not stop in time and was killed")
        for number, handler in previous.items():
            signal.signal(number, handler)
    if is_kept:
        for line in what_is_kept(cluster, nodes):
            print_note(line)
    return Code.DONE


def what_is_kept(cluster: Sequence[NodePlan], nodes: Nodes) -> list[str]:
    """Describe what the stopped nodes have saved, judging by their exit codes and logs."""
    problems = []
    entries = 0
    is_counted = True
    unknown = [
        f"{node} was started again by hand; its own log says what it has saved"
        for node in sorted(nodes.restarted)
    ]
    for plan in [plan for plan in cluster if plan.id not in nodes.restarted]:
        code = nodes.running[plan.id].returncode
        members = _saved(plan, nodes) if code == 0 else {}
        if code == -END_OF_INPUT:
            members = {plan.id: NOT_OPENED}
        if not members:
            problems.append(f"{plan.id} {how_it_ended(code)} and saved nothing")
        for member, saved in members.items():
            entries += saved.get("entries", 0)
            if saved is NOT_OPENED:
                is_counted = False
            if not saved:
                problems.append(f"{member} saved nothing")
            elif saved["lost"]:
                problems.append(f"{member} could not save {saved['lost']:,} entries")
    if problems:
        rest = [f"{entries:,} entries were saved, replicas included"] if entries else []
        return [*problems, *unknown, *rest, "values that no other node saved are lost"]
    if unknown:
        return [*unknown, f"what the nodes have saved is in {cluster[0].data.parent}"]
    count = f": {entries:,} entries, replicas included," if is_counted else ""
    return [f"data is kept{count} in {cluster[0].data.parent}"]


def _saved(plan: NodePlan, nodes: Nodes) -> dict[str, dict[str, int]]:
    """Read from a node's log what each of its shards has saved at the end of this run.

    Returns:
        The fields of the ``saved`` log line, by member ID. A shard that has died since has no
        fields. A shard that stopped before opening its disk has NOT_OPENED. Removed shards are left
        out.
    """
    saved: dict[str, dict[str, int]] = {}
    removed: set[str] = set()
    for facts in _events(_lines(plan.log, nodes.logged_before[plan.id])):
        member = facts.get("shard", plan.id)
        match facts.get("event"):
            case "saved":
                saved[member] = facts
            case "shard_started":
                saved.setdefault(member, NOT_OPENED)
                removed.discard(member)
            case "shard_died":
                saved[member] = {}
                removed.discard(member)
            case "shard_removed" | "shard_dismissed":
                removed.add(member)
    return {member: facts for member, facts in saved.items() if member not in removed}


def _events(lines: Iterator[str]) -> Iterator[dict[str, Any]]:
    for line in lines:
        with suppress(ValueError):
            if isinstance(facts := json.loads(line), dict):
                yield facts


def _run_until_stopped(nodes: Nodes, cluster: Sequence[NodePlan], is_kept: bool) -> None:
    for plan in cluster:
        pid = nodes.start(plan)
        where = f"listen={plan.listen} http={plan.http}"
        print_note(f"{plan.id} pid={pid} {plan.domains}{where} log={plan.log}")
    if nodes.wait_until_ready(cluster, READY_S):
        if is_kept:
            _keep_sizes(cluster[0])
        click.echo(_ready_line(cluster))
        sys.stdout.flush()
        print_note(f"dashboard: http://{cluster[0].http}/")
        print_note(
            "data is saved on exit" if is_kept else "data is temporary and is removed on exit"
        )
        print_note(
            f"ctrl-c stops the cluster; in another terminal, try {_next_command(cluster[0].listen)}"
        )
        _watch(nodes, cluster)


def _next_command(listen: str) -> str:
    """Suggest a `status` command, with the cluster's address unless that is the default."""
    export = "" if listen == DEFAULT_CLUSTER else f"export TIERCLUSTER_CLUSTER={listen}; "
    return f"`{export}tiercluster status`"


def _ready_line(cluster: Sequence[NodePlan]) -> str:
    ids = ",".join(p.id for p in cluster)
    addresses = ",".join(p.listen for p in cluster)
    return f"ready nodes={ids} cluster={addresses} data={cluster[0].data.parent}"


def _check_ports(cluster: Sequence[NodePlan]) -> None:
    for plan in cluster:
        for where in (plan.listen, plan.http):
            problem = port_problem(where)
            if problem:
                raise Stop(Code.FAILED, f"{where}: {problem} Try another --port")


def _watch(nodes: Nodes, cluster: Sequence[NodePlan]) -> None:
    alive = {plan.id: plan for plan in cluster}
    has_failed = False
    while nodes.running_again or alive:
        nodes.note_restarted()
        match nodes.events.receive(WATCH_S if nodes.lifelines else None):
            case Ended(node, code):
                plan = alive.pop(node)
                has_failed = code != 0
                if not has_failed and any(
                    s.get("with_cluster") for s in _saved(plan, nodes).values()
                ):
                    continue  # `tiercluster stop`
                _report_end(nodes, plan, code, is_last=not alive and not nodes.running_again)
            case StopRequested():
                return
    if has_failed:
        raise Stop(Code.FAILED, "all nodes have exited: run `tiercluster dev` again")


def _report_end(nodes: Nodes, plan: NodePlan, code: int, *, is_last: bool) -> None:
    others = "" if is_last else "; the others keep running"
    print_note(f"{plan.id} {how_it_ended(code)}{others}. Its log: {plan.log}")
    if not is_last:
        print_note(f"to restart it: {nodes.restart_command(plan)}")
