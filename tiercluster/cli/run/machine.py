"""Runs the supervisor of `start --shards`, which keeps one node process (a shard) per core or disk.

This module handles the processes, signals, files and threads. `layout.py` works out which shards
should run, and `supervision.py` decides what to do about them.
"""

from __future__ import annotations

import json
import os
import pickle
import shutil
import signal
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import assert_never

import structlog

from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.client.admin import Admin
from tiercluster.common.addresses import split
from tiercluster.common.clock import monotonic
from tiercluster.common.files import replace_file
from tiercluster.common.formats import check_formats, record_formats
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.errors import TierclusterError
from tiercluster.node.access.security import load_node_keys
from tiercluster.node.control.actions import Log
from tiercluster.node.monitoring.page.life import Life
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers import member
from tiercluster.node.workers.http import HttpPort
from tiercluster.node.workers.inbox import Inbox
from tiercluster.node.workers.logs import log_to_stderr
from tiercluster.node.workers.machine_http import machine_handler
from tiercluster.node.workers.process import END_OF_INPUT
from tiercluster.node.workers.resources import raise_limit
from tiercluster.node.workers.supervisor import Supervisor
from tiercluster.platforms.signals import accept_reloads, blocked
from tiercluster.tiermap import TIERS, Command, RemoveNode, Restore
from tiercluster.tiermap.raft import lock_directory

from . import supervision
from .children import Children, Ended, StopRequested
from .layout import BELOW_DATA, MAX_SHARDS, Layout, Record, lay_out
from .lost_record import find_record
from .supervision import Action, AskingFailed, CheckDue, Deleted, MapSeen, Supervision

RECORD = "shards/record.json"
MAX_RECORD_BYTES = 2**20
HEALTH_CHECK_INTERVAL_S = 5.0  # between two health checks of the nodes
POLL_INTERVAL_S = 0.25  # between two polls of the tier map, while the shards are changing
IDLE_POLL_INTERVAL_S = 30.0  # between two polls at other times
SYSTEMD_VARIABLES = (
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
)  # meant for the supervisor only

log = structlog.get_logger("tiercluster.machine")


def read_layout(settings: NodeSettings) -> Layout | None:
    """Work out the shards of this machine and their disks, without writing anything.

    Returns:
        The layout, or None if the machine has never had --shards or --cold-dir.

    Raises:
        Stop: The data directory is unusable, or the settings cannot be divided among the shards.
    """
    try:
        is_configured = bool(settings.shards or settings.cold_dirs)
        if not is_configured and not os.path.exists(settings.data / RECORD):
            return None
        check_formats(settings.data)
        return lay_out(settings, _read_record(settings))
    except OSError as error:
        raise _unusable_data_error(settings.data, error) from error
    except ValueError as error:
        raise Stop(Code.USAGE, str(error)) from error


def open_machine(settings: NodeSettings) -> Layout | None:
    """Lock the directory that records this machine's shards, and return the shards to run.

    Each shard is a node process that serves a part of the machine's keys.

    Returns:
        None if a single process will do: there is no --shards, and no shard is left to retire.

    Raises:
        Stop: The data directory is unusable, or another node is using it.
    """
    if read_layout(settings) is None:
        return None

    try:
        lock_directory((settings.data / RECORD).parent)  # Held until this process ends.
        # Read again, because the previous holder of the lock may have changed the record.
        layout = read_layout(settings)
        assert layout is not None
        record_formats(settings.data)
        if not layout.is_supervised:
            _write_record(settings.data, layout.record)
    except BlockingIOError as error:
        text = f"another node is using --data {settings.data}: give this node a separate directory"
        raise Stop(Code.FAILED, text) from error
    except OSError as error:
        raise _unusable_data_error(settings.data, error) from error

    for warning in layout.warnings():
        print_note(f"warning: {warning}")
    return layout if layout.is_supervised else None


def _unusable_data_error(data: Path, error: OSError) -> Stop:
    return Stop(Code.FAILED, f"cannot use --data {data}: {error.strerror or error}")


def _read_record(settings: NodeSettings) -> Record:
    """Load what the previous run recorded about its shards.

    Raises:
        Stop: The record is corrupt, and the disks do not show what it said.
    """
    data = settings.data
    try:
        with (data / RECORD).open("rb") as file:
            document = json.loads(file.read(MAX_RECORD_BYTES))

        disks = {int(number): os.fspath(disk) for number, disk in document["disks"].items()}
        if not all(0 <= number < MAX_SHARDS for number in disks):
            raise ValueError
        # `split` raises an error if an address is malformed.
        seeds = tuple(seed for seed in document["seeds"] if split(seed))
        return Record(disks=disks, kept=max(1, int(document["kept"])), seeds=seeds)
    except FileNotFoundError:
        has_run_without_shards = (data / "cold").exists()
        return Record(disks={0: BELOW_DATA} if has_run_without_shards else {})
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        found_record = find_record(settings)
        if found_record is not None:
            return found_record
        remedy = "remove it, and start with the original --shards and --cold-dir"
        raise Stop(Code.FAILED, f"{data / RECORD} is corrupt: {remedy}") from error


def _write_record(data: Path, record: Record) -> None:
    """Save the record, unless it is unchanged: a full disk must not prevent a restart."""
    content = json.dumps(asdict(record)).encode()
    with suppress(FileNotFoundError):
        if (data / RECORD).read_bytes() == content:
            return
    replace_file(data / RECORD, content)


def supervise(layout: Layout, announce: Callable[[bool], None]) -> int:
    """Run a process for each shard until all have ended, and return the exit code.

    Args:
        layout: The shards to run.
        announce: Called once all shards serve, with whether the first shard is a voter.

    Raises:
        Stop: A shard has failed to start or to stop, or all shards were removed from the cluster.
    """
    settings = layout.settings
    try:
        _write_record(settings.data, layout.record)
    except OSError as error:
        raise _unusable_data_error(settings.data, error) from error

    raise_limit()
    log_to_stderr()
    core = Supervision(layout, monotonic())
    Machine(layout, core, announce).run()
    if core.error:
        raise Stop(core.code, core.error)
    return Code.DONE


class Machine:
    """Feeds events to `Supervision`, and carries out its actions on real processes and files.

    Only the main thread changes the attributes. The other threads read them, and send events.
    """

    def __init__(self, layout: Layout, core: Supervision, announce: Callable[[bool], None]) -> None:
        self._layout = layout
        self._settings = layout.settings
        self._supervision = core
        self._announce = announce
        self._children = Children()
        self._events = self._children.events

        # The main thread updates this state after each event, and the other threads read it.
        self._view = core.view()
        self._life = Life(monotonic(), "starting")
        self._seeds = core.seeds
        self._is_changing = True

        # Commands for the thread that polls the tier map. None only wakes that thread.
        self._commands: Inbox[Command | None] = Inbox(2 * MAX_SHARDS)
        self._systemd = Supervisor(os.environ, lambda: self._life)
        self._is_asked_to_stop = False

    def run(self) -> None:
        """Start the background threads, and then handle events until all shards have exited."""
        self._handle_signals()
        if self._settings.http:
            handler = partial(machine_handler, lambda: self._view)
            HttpPort(self._settings.http, handler, is_private=self._settings.is_private).start()
        threading.Thread(target=self._watch_map, daemon=True).start()
        self._systemd.start()

        next_check_at = monotonic() + HEALTH_CHECK_INTERVAL_S
        with self._events.woken_by_signals():
            while not self._supervision.is_over:
                wake_at = min(next_check_at, self._supervision.due)
                event = self._events.receive(max(0.0, wake_at - monotonic()))
                self._handle_event(event, monotonic())

                now = monotonic()
                if now >= next_check_at:
                    next_check_at = now + HEALTH_CHECK_INTERVAL_S
                    self._handle_event(CheckDue(), now)

    def _handle_event(self, event: object, now: float) -> None:
        """Pass an event to the state machine, and carry out the actions that it returns."""
        if isinstance(event, Ended):
            process = self._children.running.pop(event.node, None)
            if process is not None and process.stdin is not None:
                process.stdin.close()

        for action in self._supervision.handle(event, now):
            self._carry_out(action)

        # Publish the new state for the other threads.
        was_changing = self._is_changing
        self._is_changing = self._supervision.is_changing
        self._view = self._supervision.view()
        self._seeds = self._supervision.seeds
        status = f"{len(self._children.running)} of {len(self._view.ports)} shards running"
        if self._supervision.is_stopping:
            status = f"stopping: {status}"
        self._life = Life(now, status)

        if self._is_changing and not was_changing:
            self._commands.tell(None)  # Wake the thread that polls the tier map.

    def _carry_out(self, action: Action) -> None:
        """Perform one action that the supervisor's state machine has requested."""
        match action:
            case supervision.Spawn(settings, lent_bytes):
                self._spawn(settings, lent_bytes)
            case supervision.Signal(node, number):
                process = self._children.running.get(node)
                if process is not None:
                    process.send_signal(number)
            case supervision.AskIfAlive(node):
                self._write_to_shard(node, member.IS_ALIVE)
            case supervision.EndLoan(node):
                self._write_to_shard(node, member.END_LOAN)
            case supervision.Remove(node, force):
                self._propose(partial(RemoveNode, node=node, force=force))
            case supervision.TakeBack(node):
                self._propose(partial(Restore, node=node, tiers=TIERS))
            case supervision.Delete(number):
                threading.Thread(
                    target=self._delete_shard_files, args=(number,), daemon=True
                ).start()
            case supervision.Save(record):
                try:
                    _write_record(self._settings.data, record)
                except OSError as error:  # a restart from the older record has the same result
                    log.error(
                        "shards_not_recorded",
                        error=str(error),
                        remedy="check that the --data directory is writable and has free space",
                    )
            case supervision.Announce(is_voter):
                self._announce(is_voter)
                self._systemd.notify("READY=1")
            case Log(level, event, facts):
                getattr(log, level)(event, **dict(facts))
            case _:
                assert_never(action)

    # --- processes ------------------------------------------------------------------------------

    def _spawn(self, settings: NodeSettings, lent_bytes: int) -> None:
        """Start a shard's process, and send it its settings through standard input.

        ``lent_bytes`` is the size to which the shard's cold tier may grow while keys are moving
        between shards.
        """
        command = python_command("-m", member.__name__, settings.id)
        inherited = {
            name: value for name, value in os.environ.items() if name not in SYSTEMD_VARIABLES
        }
        environment = python_environment(inherited)
        try:
            # Ctrl-C or a reload would kill a process that Python is still loading.
            with blocked(signal.SIGINT, signal.SIGHUP):
                pid = self._children.spawn(settings.id, command, env=environment, bufsize=0)
        except OSError as error:
            log.error(
                "shard_not_started",
                shard=settings.id,
                error=str(error),
                remedy="check this machine's limits on memory, processes and open files",
            )
            self._events.tell(Ended(settings.id, member.Exit.CANNOT_START))
            return

        self._write_to_shard(settings.id, pickle.dumps((settings, lent_bytes)))
        cold = str(settings.cold_directory)
        log.info("shard_started", shard=settings.id, pid=pid, listen=settings.listen, cold=cold)

    def _write_to_shard(self, node: str, data: bytes) -> None:
        """Write to the standard input of a shard's process, if the process is running."""
        process = self._children.running.get(node)
        if process is not None and process.stdin is not None:
            with suppress(OSError):  # The process has exited; an `Ended` event will follow.
                process.stdin.write(data)

    def _handle_signals(self) -> None:
        """Install handlers, so that a first signal stops the shards cleanly and a second kills."""

        def forward_signal(number: int, frame: object = None) -> None:
            for process in list(self._children.running.values()):
                process.send_signal(number)

        def stop(number: int, frame: object) -> None:
            if self._is_asked_to_stop:
                if number == END_OF_INPUT:  # A closed stdin does not count as a second signal.
                    return
                forward_signal(signal.SIGKILL)
                os._exit(128 + number)  # The shell's exit code for a death by this signal.
            self._is_asked_to_stop = True
            self._systemd.notify("STOPPING=1")
            self._events.tell(StopRequested())

        for number in (signal.SIGTERM, signal.SIGINT, END_OF_INPUT):
            signal.signal(number, stop)
        signal.signal(signal.SIGHUP, forward_signal)
        accept_reloads()

    # --- threads, for what may block ------------------------------------------------------------

    def _propose(self, make_command: Callable[..., Command]) -> None:
        """Queue a change to the tier map, which a background thread will propose."""
        author = f"the supervisor of {self._settings.id}"
        self._commands.tell(make_command(id=uuid.uuid4().hex, by=author, time=time.time()))

    def _watch_map(self) -> None:
        """Propose queued commands and poll the tier map, forever, in a thread of its own.

        A failed command is dropped. `Supervision` requests it again until the map shows its effect.
        """
        while True:
            timeout_s = POLL_INTERVAL_S if self._is_changing else IDLE_POLL_INTERVAL_S
            queued = [self._commands.receive(timeout_s), *self._commands.drain()]
            commands = [command for command in queued if command is not None]
            if not self._seeds:  # No shard is serving, so there is nobody to ask.
                continue
            try:
                with self._connect() as admin:
                    self._poll_while_changing(admin, commands)
            except (TierclusterError, ValueError) as error:  # ValueError: unusable credentials
                self._children.report(AskingFailed(str(error)))

    def _poll_while_changing(self, admin: Admin, commands: list[Command]) -> None:
        """Propose the commands and report the tier map, repeating while shards join or leave."""
        while True:
            for command in commands:
                admin.propose(command)
            self._children.report(MapSeen(admin.hello()))
            if not self._is_changing:
                return
            time.sleep(POLL_INTERVAL_S)
            commands = [command for command in self._commands.drain() if command is not None]

    def _connect(self) -> Admin:
        """Connect to the shards, after rereading the credentials, which may have been rotated."""
        directory = self._settings.credentials
        keys = load_node_keys(directory, self._settings.id).for_links if directory else None
        return Admin(self._seeds, credentials=keys or "")

    def _delete_shard_files(self, number: int) -> None:
        """Delete the directories of a removed shard, and then notify the main thread."""
        settings = self._layout.nodes[number]
        for directory in (settings.cold_directory, settings.data):
            shutil.rmtree(directory, ignore_errors=True)
            if os.path.exists(directory):
                log.warning(
                    "directory_not_removed",
                    shard=settings.id,
                    directory=str(directory),
                    remedy="the shard has been removed, so delete this directory yourself to free "
                    "its space",
                )
        self._children.report(Deleted(number))
