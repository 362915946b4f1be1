"""`start --shards`: the supervisor's processes, signals, files and threads.

`layout.py` says which nodes run, one for each shard, and `supervision.py` what to do about them.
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

from . import supervision as decided
from .children import Children, Ended, StopRequested
from .layout import BELOW_DATA, MAX_SHARDS, Layout, Record, lay_out
from .supervision import Action, AskingFailed, CheckDue, Deleted, MapSeen, Supervision

RECORD = "shards/record.json"
MAX_RECORD_BYTES = 2**20
CHECK_S = 5.0  # between two health checks of the nodes
LOOK_S = 0.25  # between two polls of the tier map, while the shards are changing
CALM_LOOK_S = 30.0  # between two polls at other times
SYSTEMD = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")  # meant for the supervisor only

log = structlog.get_logger("tiercluster.machine")


def read_layout(settings: NodeSettings) -> Layout | None:
    """Work out the shards of this machine and their disks, without writing anything.

    Returns:
        The layout, or None if the machine has never had --shards or --cold-dir.

    Raises:
        Stop: The data directory is unusable, or the settings cannot be divided among the shards.
    """
    try:
        if not (settings.shards or settings.cold_dirs or os.path.exists(settings.data / RECORD)):
            return None
        check_formats(settings.data)
        return lay_out(settings, _read_record(settings.data))
    except OSError as error:
        raise _unusable(settings.data, error) from error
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
        lock_directory((settings.data / RECORD).parent)  # until this process ends
        layout = read_layout(settings)  # the last holder of the lock may have changed the record
        assert layout is not None
        record_formats(settings.data)
        if not layout.is_supervised:
            _write_record(settings.data, layout.record)
    except BlockingIOError as error:
        text = f"another node is using --data {settings.data}: give this node a separate directory"
        raise Stop(Code.FAILED, text) from error
    except OSError as error:
        raise _unusable(settings.data, error) from error
    for warning in layout.warnings():
        print_note(f"warning: {warning}")
    return layout if layout.is_supervised else None


def _unusable(data: Path, error: OSError) -> Stop:
    return Stop(Code.FAILED, f"cannot use --data {data}: {error.strerror or error}")


def _read_record(data: Path) -> Record:
    try:
        with (data / RECORD).open("rb") as file:
            found = json.loads(file.read(MAX_RECORD_BYTES))
        disks = {int(number): os.fspath(disk) for number, disk in found["disks"].items()}
        if not all(0 <= number < MAX_SHARDS for number in disks):
            raise ValueError
        seeds = tuple(seed for seed in found["seeds"] if split(seed))
        return Record(disks, max(1, int(found["kept"])), seeds)
    except FileNotFoundError:
        return Record({0: BELOW_DATA} if (data / "cold").exists() else {})
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        remedy = "remove it, and start with the original --shards and --cold-dir"
        raise Stop(Code.FAILED, f"{data / RECORD} is corrupt: {remedy}") from error


def _write_record(data: Path, record: Record) -> None:
    replace_file(data / RECORD, json.dumps(asdict(record)).encode())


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
        raise _unusable(settings.data, error) from error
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
        self._core = core
        self._announce = announce
        self._children = Children()
        self._events = self._children.events
        self._view = core.view()
        self._life = Life(monotonic(), "starting")
        self._seeds = core.seeds
        self._is_changing = True
        self._commands: Inbox[Command | None] = Inbox(2 * MAX_SHARDS)  # None: look at the map
        self._systemd = Supervisor(os.environ, lambda: self._life)
        self._is_asked_to_stop = False

    def run(self) -> None:
        self._handle_signals()
        if self._settings.http:
            HttpPort(self._settings.http, partial(machine_handler, lambda: self._view)).start()
        threading.Thread(target=self._watch_map, daemon=True).start()
        self._systemd.start()
        check_at = monotonic() + CHECK_S
        with self._events.woken_by_signals():
            while not self._core.is_over:
                pause_s = max(0.0, min(check_at, self._core.due) - monotonic())
                self._turn(self._events.receive(pause_s), monotonic())
                if (now := monotonic()) >= check_at:
                    check_at = now + CHECK_S
                    self._turn(CheckDue(), now)

    def _turn(self, event: object, now: float) -> None:
        if isinstance(event, Ended):
            self._close_input(event.node)
        for action in self._core.handle(event, now):
            self._carry_out(action)
        was_changing = self._is_changing
        self._is_changing = self._core.is_changing
        self._view = self._core.view()
        self._seeds = self._core.seeds
        running = f"{len(self._children.running)} of {len(self._view.ports)} shards running"
        self._life = Life(now, f"stopping: {running}" if self._core.is_stopping else running)
        if self._is_changing and not was_changing:
            self._commands.tell(None)

    def _carry_out(self, action: Action) -> None:
        match action:
            case decided.Spawn(settings, lent_bytes):
                self._spawn(settings, lent_bytes)
            case decided.Signal(node, number):
                if process := self._children.running.get(node):
                    process.send_signal(number)
            case decided.AskIfAlive(node):
                self._write(node, member.IS_ALIVE)
            case decided.EndLoan(node):
                self._write(node, member.END_LOAN)
            case decided.Remove(node, force):
                self._propose(partial(RemoveNode, node=node, force=force))
            case decided.TakeBack(node):
                self._propose(partial(Restore, node=node, tiers=TIERS))
            case decided.Delete(number):
                threading.Thread(target=self._delete, args=(number,), daemon=True).start()
            case decided.Save(record):
                try:
                    _write_record(self._settings.data, record)
                except OSError as error:  # a restart from the older record has the same result
                    log.error("shards_not_recorded", error=str(error))
            case decided.Announce(is_voter):
                self._announce(is_voter)
                self._systemd.notify("READY=1")
            case Log(level, event, facts):
                getattr(log, level)(event, **dict(facts))
            case _:
                assert_never(action)

    # --- processes ------------------------------------------------------------------------------

    def _spawn(self, settings: NodeSettings, lent_bytes: int) -> None:
        command = python_command("-m", member.__name__, settings.id)
        inherited = {name: value for name, value in os.environ.items() if name not in SYSTEMD}
        environment = python_environment(inherited)
        try:
            # Ctrl-C or a reload would kill a process that Python is still loading.
            with blocked(signal.SIGINT, signal.SIGHUP):
                pid = self._children.spawn(settings.id, command, env=environment, bufsize=0)
        except OSError as error:
            log.error("shard_not_started", shard=settings.id, error=str(error))
            self._events.tell(Ended(settings.id, member.Exit.CANNOT_START))
            return
        self._write(settings.id, pickle.dumps((settings, lent_bytes)))
        cold = str(settings.cold_directory)
        log.info("shard_started", shard=settings.id, pid=pid, listen=settings.listen, cold=cold)

    def _write(self, node: str, data: bytes) -> None:
        process = self._children.running.get(node)
        if process is not None and process.stdin is not None:
            with suppress(OSError):  # it has ended, and `Ended` follows
                process.stdin.write(data)

    def _close_input(self, node: str) -> None:
        process = self._children.running.pop(node, None)
        if process is not None and process.stdin is not None:
            process.stdin.close()

    def _handle_signals(self) -> None:
        """Install handlers, so that a first signal stops the shards cleanly and a second kills."""

        def pass_on(number: int, frame: object = None) -> None:
            for process in list(self._children.running.values()):
                process.send_signal(number)

        def stop(number: int, frame: object) -> None:
            if self._is_asked_to_stop and number == END_OF_INPUT:
                return
            if self._is_asked_to_stop:
                pass_on(signal.SIGKILL)
                os._exit(128 + number)
            self._is_asked_to_stop = True
            self._systemd.notify("STOPPING=1")
            self._events.tell(StopRequested())

        for number in (signal.SIGTERM, signal.SIGINT, END_OF_INPUT):
            signal.signal(number, stop)
        signal.signal(signal.SIGHUP, pass_on)
        accept_reloads()

    # --- threads, for what may block ------------------------------------------------------------

    def _propose(self, make: Callable[..., Command]) -> None:
        by = f"the supervisor of {self._settings.id}"
        self._commands.tell(make(id=uuid.uuid4().hex, by=by, time=time.time()))

    def _watch_map(self) -> None:
        """Propose queued commands and poll the tier map, forever, in a thread of its own.

        A failed command is dropped. `Supervision` requests it again until the map shows its effect.
        """
        while True:
            first = self._commands.receive(LOOK_S if self._is_changing else CALM_LOOK_S)
            commands = [
                command for command in (first, *self._commands.drain()) if command is not None
            ]
            if not self._seeds:
                continue
            try:
                with self._admin() as admin:
                    self._follow(admin, commands)
            except (TierclusterError, ValueError) as error:  # ValueError: of the keys
                self._children.report(AskingFailed(str(error)))

    def _follow(self, admin: Admin, commands: list[Command]) -> None:
        while True:
            for command in commands:
                admin.propose(command)
            self._children.report(MapSeen(admin.hello()))
            if not self._is_changing:
                return
            time.sleep(LOOK_S)
            commands = [command for command in self._commands.drain() if command is not None]

    def _admin(self) -> Admin:
        """Connect to the shards, after rereading the credentials, which may have been rotated."""
        directory = self._settings.credentials
        keys = load_node_keys(directory, self._settings.id).for_links if directory else None
        return Admin(self._seeds, credentials=keys or "")

    def _delete(self, number: int) -> None:
        settings = self._layout.nodes[number]
        for directory in (settings.cold_directory, settings.data):
            shutil.rmtree(directory, ignore_errors=True)
            if os.path.exists(directory):
                log.warning("directory_not_removed", shard=settings.id, directory=str(directory))
        self._children.report(Deleted(number))
