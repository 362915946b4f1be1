"""`tiercluster dev`: a whole local cluster in one command, with one process per node.

The nodes are started with ordinary `tiercluster start` flags. Each has its own session, so ctrl-c
reaches only us. Each stops when its pipe from us ends (`start --until-eof`), so also if we are
killed.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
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
from tiercluster.node.settings import DIRECT_PORT_OFFSET, NodeSettings
from tiercluster.node.workers.process import END_OF_INPUT
from tiercluster.tiermap import Tier
from tiercluster.tiermap.raft import JournalError, groups

from . import disk_size
from .children import Children, Ended, Lifeline, Ready, StopRequested, describe_exit
from .config import DEFAULT_ORIGIN, ConfigError, Effective, load, load_or_stop
from .setting_values import read_path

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
        return "".join(
            f"{flag.removeprefix('--')}={value} "
            for flag, value in pairwise(self.arguments)
            if flag in ("--host", "--zone")
        )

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
                    log = next(plan.log for plan in cluster if plan.id == node)
                    raise Stop(Code.FAILED, f"{node} {describe_exit(code)}: {_last_line(log)}")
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

        # Nodes that the user has restarted by hand read from named pipes instead.
        self.note_restarted()
        lifelines = self.lifelines
        self.lifelines = {}
        for lifeline in lifelines.values():
            lifeline.cut()

        deadline = None if has_no_deadline else awake_time() + STOP_S
        killed = [
            node for node, process in self.running.items() if not _wait_or_kill(process, deadline)
        ]

        def should_stop_waiting() -> bool:
            return self.is_hurried or (deadline is not None and awake_time() > deadline)

        for lifeline in lifelines.values():
            lifeline.remove(should_stop_waiting)
        return killed


def _wait_or_kill(process: subprocess.Popen[bytes], deadline: float | None) -> bool:
    """Wait for a process to exit, and kill it at the deadline. Return False if it was killed."""
    try:
        process.wait(None if deadline is None else max(0.0, deadline - awake_time()))
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        return False
    return True


def _last_line(log: Path) -> str:
    """Return the last non-blank line of a node's log; empty if there is none."""
    last_line = ""
    for line in _read_lines(log):
        if line.strip():
            last_line = line.strip()
    return last_line


def _read_lines(log: Path, start: int = 0) -> Iterator[str]:
    """Yield the lines of a log from the byte offset ``start``, ignoring read errors."""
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

    def flags(self, node_index: int) -> list[str]:
        """Return the --host and --zone arguments for a node, if hosts are simulated."""
        if not self.hosts:
            return []

        host_index = node_index % self.hosts
        flags = ["--host", f"h{host_index + 1}"]
        if self.zones:
            flags += ["--zone", f"z{host_index % self.zones + 1}"]
        return flags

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
        _plan_node(index, voters, port, data, extra=(*layout.flags(index), *extra))
        for index in range(nodes)
    )


def port_offsets(nodes: int, has_shards: bool = False) -> list[int]:
    """Return all ports that a local cluster may use, as offsets from its first port."""
    width = nodes * (SHARD_PORTS if has_shards else 1)
    return [offset + i for offset in (-DIRECT_PORT_OFFSET, *OFFSETS) for i in range(width)]


def _choose_layout(nodes: int, hosts: int | None, zones: int | None) -> Layout:
    """Validate --hosts and --zones. With --zones alone, each node gets a host of its own."""
    default_hosts = nodes if zones else 0
    layout = Layout(hosts=hosts or default_hosts, zones=zones or 0)
    if layout.hosts > nodes:
        raise Stop(Code.USAGE, f"{hosts} hosts require at least as many nodes: add --nodes {hosts}")
    if layout.zones > layout.hosts:
        flag = "--hosts" if hosts else "--nodes"
        raise Stop(
            Code.USAGE, f"{zones} zones require at least as many hosts: pass {flag} {zones} or more"
        )
    return layout


def _count_previous_voters(data: Path | None) -> int:
    """Return the number of voters in an earlier run with this data directory, or 0 if unknown."""
    if data is None:
        return 0

    try:
        peers = groups.peers_of(data / "n1", 0)
    except JournalError:  # The node will report the problem when it starts.
        return 0
    return 0 if peers is None else 1 + len(peers)


def _save_sizes(plan: NodePlan) -> None:
    """Save the chosen tier sizes, so that the next run does not shrink them to the defaults."""
    value_by_flag = dict(pairwise(plan.arguments))
    sizes = {tier: value_by_flag[f"--{tier}"] for tier in Tier if f"--{tier}" in value_by_flag}
    if not sizes:
        return

    toml_lines = [f'{tier} = "{size}"\n'.encode() for tier, size in sizes.items()]
    summary = ", ".join(f"{tier} {size}" for tier, size in sizes.items())
    try:
        replace_file(plan.data.parent / SIZES, *toml_lines)
    except OSError as error:
        print_note(
            f"cannot save the tier sizes in {SIZES} ({error.strerror}); pass them again on the "
            f"next run: {summary}"
        )
    else:
        print_note(f"tier sizes, kept for the next run: {summary}")


def _load_saved_sizes(data: Path) -> dict[str, str]:
    """Return the tier sizes that an earlier run saved in the data directory, by setting name."""
    try:
        return _chosen_sizes(load(data / SIZES, {})) if (data / SIZES).exists() else {}
    except ConfigError as error:
        raise Stop(Code.USAGE, str(error)) from error


def _chosen_sizes(effective: Effective) -> dict[str, str]:
    """Return the tier sizes that the user has set explicitly, by setting name."""
    return {
        row.name: str(row.value)
        for row in effective.rows()
        if row.origin != DEFAULT_ORIGIN and row.name.endswith(".size")
    }


def _plan_node(index: int, voters: range, port: int, data: Path, extra: Sequence[str]) -> NodePlan:
    """Work out the name, addresses and `tiercluster start` arguments of one node.

    ``voters`` holds the indexes of the Raft voters, and ``port`` is the first node's client port.
    """
    ports_per_node = SHARD_PORTS if "--shards" in extra else 1

    def address_of(node_index: int, offset: int = 0) -> str:
        return f"{HOST}:{port + offset + ports_per_node * node_index}"

    node = f"n{index + 1}"
    listen = address_of(index)
    http = address_of(index, HTTP_OFFSET)
    arguments = ["--id", node, "--listen", listen, "--http", http, "--data", str(data / node)]

    if index in voters:
        arguments += ["--raft", address_of(index, RAFT_OFFSET)]
        for peer in voters:
            if peer != index:
                arguments += ["--peer", f"n{peer + 1}={address_of(peer, RAFT_OFFSET)}"]
    else:
        arguments += ["--join", address_of(0)]

    return NodePlan(node, listen, http, data / node, arguments=(*arguments, UNTIL_EOF, *extra))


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
    help=(
        "Port of the first node; Raft uses this port + 100, and HTTP this port + 200. 0 chooses "
        "free ports."
    ),
)
@click.option(
    "--data",
    type=Location(file_okay=False),
    metavar="DIR",
    help=(
        "Data directory. It is kept on exit, and the next run reuses its tier sizes. [default: a "
        "temporary directory]"
    ),
)
@click.option(
    "--shards",
    type=click.IntRange(1, MAX_SHARDS),
    metavar="N",
    help=(
        "Processes per node; the tier sizes are divided among them. [default: one process, "
        "without shards]"
    ),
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

    The nodes are named n1, n2 and so on. n1 listens on PORT (clients), PORT+100 (Raft) and PORT+200
    (HTTP), and each further node adds 1 to these ports. The files and log of n1 are in DIR/n1. The
    first five nodes are voters, or only the first three if there are three or four hosts. If
    TIERCLUSTER_CREDENTIALS is set, the nodes use those credentials.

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
    credentials = invocation_of(ctx).credentials
    if credentials is not None:
        given["credentials"] = str(credentials)

    if shards is not None:
        max_nodes = MAX_NODES // SHARD_PORTS
        if nodes > max_nodes:
            raise Stop(
                Code.USAGE,
                f"with --shards, there are ports for at most {max_nodes} nodes: reduce --nodes",
            )
        given["shards"] = str(shards)
        hosts = hosts or nodes
    elif data is not None and any(data.glob("n*/shards/[1-9]")):
        # The old shards would run until their keys have moved, on the ports of other nodes.
        raise Stop(
            Code.USAGE,
            f"the nodes in {data} have shards from an earlier run: add --shards N (to go back to "
            "one process per node, use --shards 1)",
        )

    # Report invalid settings once, before any node starts.
    file = os.environ.get("TIERCLUSTER_CONFIG")  # which the nodes inherit
    effective = load_or_stop(read_path(file) if file else None, given | {"listen": DEFAULT_CLUSTER})
    if effective.settings.credentials is not None:
        given["credentials"] = str(effective.settings.credentials.absolute())
    layout = replace(_choose_layout(nodes, hosts, zones), kept_voters=_count_previous_voters(data))
    if not port and layout.kept_voters > 1:  # each voter remembers the others' addresses
        raise Stop(
            Code.USAGE,
            f"the cluster in {data} cannot change ports: instead of --port 0, pass the port that "
            "n1 had on its first run, or use a new --data directory",
        )
    if port == 0:
        offsets = port_offsets(nodes, has_shards=shards is not None)
        port = ctx.with_resource(reserved_ports(offsets))
    if data is not None:
        given |= _load_saved_sizes(data) | _chosen_sizes(effective)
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
        # Record the small default size, so that the node does not size itself by the free space.
        with suppress(OSError):  # The node itself reports an unusable directory.
            disk_size.record(NodeSettings(data=plan.data))

    nodes = Nodes()
    stop_signals = (signal.SIGTERM, signal.SIGINT)
    previous_handlers = {number: signal.getsignal(number) for number in stop_signals}
    for number in stop_signals:
        signal.signal(number, lambda *_: nodes.events.tell(StopRequested()))
    try:
        with nodes.events.woken_by_signals():
            _run_until_stopped(nodes, cluster, is_kept)
    finally:
        for number in stop_signals:  # From now on, a signal cuts the shutdown short.
            signal.signal(number, lambda *_: nodes.terminate())
        print_note("stopping; a second ctrl-c discards unsaved entries" if is_kept else "stopping")
        for node in nodes.stop_all(has_no_deadline=is_kept):
            print_note(f"{node} did not stop in time and was killed")
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
    if is_kept:
        for line in describe_saved_data(cluster, nodes):
            print_note(line)
    return Code.DONE


def describe_saved_data(cluster: Sequence[NodePlan], nodes: Nodes) -> list[str]:
    """Describe what the stopped nodes have saved, judging by their exit codes and logs."""
    saved = _summarize_saves(cluster, nodes)
    directory = cluster[0].data.parent
    restart_notes = [
        f"{node} was started again by hand; see its own log for what it saved"
        for node in sorted(nodes.restarted)
    ]

    if saved.problems:
        lines = [*saved.problems, *restart_notes]
        if saved.entries:
            lines.append(f"{saved.entries:,} entries were saved, replicas included")
        return [*lines, "values that no other node saved are lost"]
    if restart_notes:
        return [*restart_notes, f"what the nodes have saved is in {directory}"]

    count = f": {saved.entries:,} entries, replicas included," if saved.is_count_complete else ""
    return [f"data is kept{count} in {directory}"]


@dataclass(slots=True)
class _SaveSummary:
    """What the nodes saved at shutdown. A node that never opened its disk reports no count."""

    entries: int = 0
    is_count_complete: bool = True
    problems: list[str] = field(default_factory=list)


def _summarize_saves(cluster: Sequence[NodePlan], nodes: Nodes) -> _SaveSummary:
    """Add up what the nodes saved at shutdown, except for nodes that the user restarted."""
    summary = _SaveSummary()
    for plan in cluster:
        if plan.id in nodes.restarted:
            continue

        exit_code = nodes.running[plan.id].returncode
        reports = _read_save_reports(plan, nodes) if exit_code == 0 else {}
        if exit_code == -END_OF_INPUT:  # The node was stopped before it had opened its disk.
            reports = {plan.id: NOT_OPENED}
        if not reports:
            summary.problems.append(f"{plan.id} {describe_exit(exit_code)} and saved nothing")

        for member, report in reports.items():
            summary.entries += report.get("entries", 0)
            if report is NOT_OPENED:
                summary.is_count_complete = False
            elif not report:
                summary.problems.append(f"{member} saved nothing")
            elif report["lost"]:
                summary.problems.append(f"{member} could not save {report['lost']:,} entries")
    return summary


def _read_save_reports(plan: NodePlan, nodes: Nodes) -> dict[str, dict[str, int]]:
    """Read from a node's log what each of its shards has saved at the end of this run.

    Returns:
        The fields of the ``saved`` log line, by member ID. A shard that has died since has no
        fields. A shard that stopped before opening its disk has NOT_OPENED. Removed shards are left
        out.
    """
    saved: dict[str, dict[str, int]] = {}
    removed: set[str] = set()
    for log_fields in _parse_log_events(_read_lines(plan.log, nodes.logged_before[plan.id])):
        member = log_fields.get("shard", plan.id)
        match log_fields.get("event"):
            case "saved":
                saved[member] = log_fields
            case "shard_started":
                saved.setdefault(member, NOT_OPENED)
                removed.discard(member)
            case "shard_died":
                saved[member] = {}
                removed.discard(member)
            case "shard_removed" | "shard_dismissed":
                removed.add(member)

    return {member: log_fields for member, log_fields in saved.items() if member not in removed}


def _parse_log_events(lines: Iterator[str]) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects among the lines of a log, and skip all other lines."""
    for line in lines:
        with suppress(ValueError):
            event = json.loads(line)
            if isinstance(event, dict):
                yield event


def _run_until_stopped(nodes: Nodes, cluster: Sequence[NodePlan], is_kept: bool) -> None:
    """Start the nodes, tell the user once they are serving, and watch them until a stop."""
    for plan in cluster:
        pid = nodes.start(plan)
        addresses = f"listen={plan.listen} http={plan.http}"
        print_note(f"{plan.id} pid={pid} {plan.domains}{addresses} log={plan.log}")
    if not nodes.wait_until_ready(cluster, READY_S):
        return

    first_node = cluster[0]
    if is_kept:
        _save_sizes(first_node)

    click.echo(_ready_line(cluster))
    sys.stdout.flush()
    print_note(f"dashboard: http://{first_node.http}/")
    print_note("data is saved on exit" if is_kept else "data is temporary and is removed on exit")
    print_note(
        f"ctrl-c stops the cluster; in another terminal, try {_next_command(first_node.listen)}"
    )

    _watch(nodes, cluster)


def _next_command(listen: str) -> str:
    """Suggest a `status` command, with the cluster's address unless that is the default."""
    export = "" if listen == DEFAULT_CLUSTER else f"export TIERCLUSTER_CLUSTER={listen}; "
    return f"`{export}tiercluster status`"


def _ready_line(cluster: Sequence[NodePlan]) -> str:
    ids = ",".join(plan.id for plan in cluster)
    addresses = ",".join(plan.listen for plan in cluster)
    return f"ready nodes={ids} cluster={addresses} data={cluster[0].data.parent}"


def _check_ports(cluster: Sequence[NodePlan]) -> None:
    """End the command with an error if a node's client port or HTTP port is unavailable."""
    for plan in cluster:
        for where in (plan.listen, plan.http):
            problem = port_problem(where)
            if problem:
                raise Stop(Code.FAILED, f"{where}: {problem} Try another --port")


def _watch(nodes: Nodes, cluster: Sequence[NodePlan]) -> None:
    """Report each node that exits, until a signal arrives or no node is left.

    Raises:
        Stop: All nodes have exited, and the last one failed.
    """
    alive = {plan.id: plan for plan in cluster}
    last_exit_failed = False
    while nodes.running_again or alive:
        nodes.note_restarted()
        # Nodes that the user restarts by hand send no events, so they have to be polled.
        timeout_s = WATCH_S if nodes.lifelines else None
        match nodes.events.receive(timeout_s):
            case Ended(node, code):
                plan = alive.pop(node)
                last_exit_failed = code != 0
                if last_exit_failed or not _was_stopped_with_cluster(plan, nodes):
                    is_last = not alive and not nodes.running_again
                    _report_exit(nodes, plan, code, is_last=is_last)
            case StopRequested():
                return

    if last_exit_failed:
        raise Stop(Code.FAILED, "all nodes have exited: run `tiercluster dev` again")


def _was_stopped_with_cluster(plan: NodePlan, nodes: Nodes) -> bool:
    """Return whether the node's log shows that `tiercluster stop` ended it."""
    return any(report.get("with_cluster") for report in _read_save_reports(plan, nodes).values())


def _report_exit(nodes: Nodes, plan: NodePlan, code: int, *, is_last: bool) -> None:
    others = "" if is_last else "; the others keep running"
    print_note(f"{plan.id} {describe_exit(code)}{others}. Its log: {plan.log}")
    if not is_last:
        print_note(f"to restart it: {nodes.restart_command(plan)}")
