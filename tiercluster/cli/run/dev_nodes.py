"""Starts and stops the nodes of a development cluster, and reads from their logs what they saved.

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
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import IO, Any

from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.common.clock import awake_time
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.common.launcher import POLL_S, Process, spawn, wait_for_startup
from tiercluster.node.workers.process import END_OF_INPUT

from .children import describe_exit
from .dev_plans import UNTIL_EOF, NodePlan

STOP_S = 15.0  # for a clean stop of temporary data; then the process is killed
MAX_LINE_BYTES = 64 * 1024  # a longer line of a log is read in pieces
# Stands for the `saved` log line of a node that stopped before opening its disk, and lost nothing.
NOT_OPENED = {"lost": 0}
COMMAND = python_command("-m", "tiercluster", "start")


class Lifeline:
    """A named pipe that ties a node which the user starts by hand to this process.

    The node reads the pipe as its stdin, and stops when this process closes the pipe or dies. The
    constructor raises OSError if the pipe cannot be created.
    """

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="tiercluster-")) / "dev"
        os.mkfifo(self.path)

        # Opening a pipe for writing blocks until the pipe has a reader.
        reader = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK)
        self._writer = os.open(self.path, os.O_WRONLY)
        os.close(reader)

    @property
    def is_held(self) -> bool:
        """Whether some process has the pipe open for reading."""
        try:
            os.close(os.open(self.path, os.O_WRONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    def cut(self) -> None:
        os.close(self._writer)

    def remove(self, is_over: Callable[[], bool]) -> None:
        """Wait until the node that reads the pipe has exited, and then delete the pipe.

        The wait also ends when ``is_over()`` is true. Call `cut` first, which closes the pipe and
        so tells the node to stop.
        """
        while self.is_held and not is_over():
            time.sleep(POLL_S)
        shutil.rmtree(self.path.parent, ignore_errors=True)


@dataclass(slots=True)
class Nodes:
    """The node processes of a development cluster.

    Attributes:
        command: The command that starts a node; empty for COMMAND.
        environ: The nodes' environment; None for that of this process.
        processes: The process of each node, even after it has exited.
        inputs: Our ends of the pipes that the nodes read as stdin. Closing one stops its node.
        logged_before: For each node, the offset in its log at which this run begins.
        lifelines: A pipe for each node that has exited, in case the user restarts the node by hand.
        restarted: The nodes that were seen running after such a restart.
        is_stop_requested: Whether a signal has asked this process to stop.
        is_hurried: Whether a second signal has cut the shutdown short.
    """

    command: Sequence[str] = ()
    environ: Mapping[str, str] | None = None
    processes: dict[str, Process] = field(default_factory=dict)
    inputs: dict[str, IO[bytes]] = field(default_factory=dict)
    logged_before: dict[str, int] = field(default_factory=dict)
    lifelines: dict[str, Lifeline] = field(default_factory=dict)
    restarted: set[str] = field(default_factory=set)
    is_stop_requested: bool = False
    is_hurried: bool = False

    def start(self, plan: NodePlan) -> int:
        """Start the node's process and return its id; OSError if that fails."""
        command = [*(self.command or COMMAND), *plan.arguments]
        env = python_environment(os.environ if self.environ is None else self.environ)

        def start_process(out: Path, err: Path) -> subprocess.Popen[bytes]:
            self.logged_before[plan.id] = err.stat().st_size
            child = spawn(command, env, out, err, stdin=subprocess.PIPE, start_new_session=True)
            assert child.stdin is not None
            self.inputs[plan.id] = child.stdin
            return child

        plan.data.mkdir(parents=True, exist_ok=True)
        self.processes[plan.id] = Process(plan.data, start_process, err=plan.log)
        return self.processes[plan.id].pid

    def wait_until_ready(self, cluster: Sequence[NodePlan], timeout_s: float) -> bool:
        """Wait until all these nodes are serving.

        Returns:
            True once they serve, or False if a signal has asked this process to stop.

        Raises:
            Stop: A node has exited, or the time has run out.
        """
        processes = [self.processes[plan.id] for plan in cluster]

        def should_give_up() -> bool:
            return self.is_stop_requested or not all(process.is_alive for process in processes)

        starting = wait_for_startup(processes, timeout_s, should_give_up)
        if self.is_stop_requested:
            return False
        if not starting:
            return True

        for plan, process in zip(cluster, processes, strict=True):
            if process.code is not None:
                problem = f"{plan.id} {describe_exit(process.code)}: {_last_line(plan.log)}"
                raise Stop(Code.FAILED, problem)

        late = [plan for plan in cluster if self.processes[plan.id] in starting]
        logs = ", ".join(f"{plan.id} (see {plan.log})" for plan in late)
        raise Stop(Code.FAILED, f"not ready after {timeout_s:g} s: {logs}")

    def request_stop(self) -> None:
        self.is_stop_requested = True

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
        for process in self.processes.values():
            process.send(signal.SIGTERM)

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
        for pipe in self.inputs.values():
            pipe.close()

        # Nodes that the user has restarted by hand read from named pipes instead.
        self.note_restarted()
        lifelines = self.lifelines
        self.lifelines = {}
        for lifeline in lifelines.values():
            lifeline.cut()

        deadline = inf if has_no_deadline else awake_time() + STOP_S
        killed = [
            node for node, process in self.processes.items() if not _wait_or_kill(process, deadline)
        ]
        for lifeline in lifelines.values():
            lifeline.remove(is_over=lambda: self.is_hurried or awake_time() > deadline)

        for process in self.processes.values():
            with suppress(OSError):
                process.out.unlink()  # it has only told us when the node was ready
        return killed


def _wait_or_kill(process: Process, deadline: float) -> bool:
    """Wait for a process to exit, and kill it at the deadline. Return False if it was killed."""
    while process.is_alive:
        if awake_time() > deadline:
            process.kill()
            return False
        time.sleep(POLL_S)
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

        exit_code = nodes.processes[plan.id].wait()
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


def was_stopped_with_cluster(plan: NodePlan, nodes: Nodes) -> bool:
    """Return whether the node's log shows that `tiercluster stop` ended it."""
    return any(report.get("with_cluster") for report in _read_save_reports(plan, nodes).values())
