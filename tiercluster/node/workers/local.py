"""The process of a local node, which the clients of `tiercluster.local` start.

    waits for its predecessor to end --> starts --> serves --no client for the linger--> stops
                                                           --SIGTERM, SIGINT, SIGHUP--> stops
    any --its directory is removed or moved--> exits at once: clients cannot find it any more

It is a cluster of one with keys, on free loopback ports, without an HTTP or a Redis port.
`cluster/local_directory.py` describes the files.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

import structlog

from tiercluster import __version__
from tiercluster.cluster.local_directory import (
    NODE_ID,
    START_S,
    LocalDirectory,
    LockFile,
    Serving,
)
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.common.clock import awake_time, monotonic
from tiercluster.common.codec import PROTOCOL
from tiercluster.common.files import sync_directory
from tiercluster.common.formats import check_formats
from tiercluster.common.links import cut_off, ways_out
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.errors import Unavailable
from tiercluster.node.access.security import NODES
from tiercluster.node.settings import DetectorSettings, MiB, NodeSettings, RecoverySettings
from tiercluster.platforms import file_locks
from tiercluster.platforms.files import sync_file
from tiercluster.platforms.proc import this_network

from .process import Node, StartError, run_node, unusable_directory
from .resources import default_disk_bytes
from .saved_map import examine

MEMORY_BYTES = 128 * MiB  # of hot, and of warm; the page cache holds more, and gives it back
# There is no other node to fail over to, so a disk that a laptop keeps busy is better waited for.
DISK_DEADLINE_S, STOP_GRACE_S = 5.0, 30.0
# Nor is there an operator, and new values are lost if the node stops while its disk is out. So the
# disk returns as soon as it works, however often it has failed.
RECOVERY = RecoverySettings(hold_down_max_s=1.0, latch_window_s=1.0)
MAX_LOG_BYTES = MiB  # of the log, and of the one before it
POLL_S = 0.2
COMPACT_ENTRIES = 32  # each start replays the Raft log, and each run adds about six entries

log = structlog.get_logger("tiercluster.local")


def main(parent: str, sizes: str) -> int:
    """Run the node, and return its exit code. ``sizes``: bytes by tier, in JSON. Our stderr is the
    file ``starting``, which the client has locked for us."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.environ.pop("NOTIFY_SOCKET", None)  # that of the client's service
    start, directory = _Start(), LocalDirectory(Path(parent))
    try:
        directory = directory.enter()
        return _run(directory, json.loads(sizes), start)
    except (StartError, OSError, Unavailable) as error:
        text = str(error).replace(str(directory.path), str(directory.name))
        start.end(text)
        log.error("local_node_failed", error=text)
        return 1
    finally:
        start.end("it exited before it was ready; see its log")


def _run(directory: LocalDirectory, sizes: Mapping[str, int], start: _Start) -> int:
    running = LockFile(directory.running)
    file_locks.wait_for(running.descriptor, file_locks.EXCLUSIVE)
    keys = LockFile(directory.keys, os.O_RDONLY)
    # From now on, clients replace none of our files.
    file_locks.wait_for(keys.descriptor, file_locks.EXCLUSIVE)
    with directory.log.open("ab") as file:
        os.dup2(file.fileno(), 2)
    for path in ways_out(directory.data):
        cut_off(path)
    if not (directory.keys / NODES).exists():
        _make_own_key(directory)
    # Not ports that the kernel chooses. Any connection could get the Raft port before the node
    # listens there, and the node would wait for that port instead of becoming ready.
    with reserved_ports((0, 1)) as port:
        return _run_with(_settings(directory, sizes, port), directory, running, start)


def _make_own_key(directory: LocalDirectory) -> None:
    """Fully or not at all: no later node could start with half a key."""
    scratch = directory.path / f"{NODES}.new"
    shutil.rmtree(scratch, ignore_errors=True)
    make_keys(scratch, NODE_ID)
    sync_directory(scratch)
    scratch.rename(directory.keys / NODES)


def _run_with(
    settings: NodeSettings, directory: LocalDirectory, running: LockFile, start: _Start
) -> int:
    _remove_if_beyond_repair(settings.data)
    attendant = _Attendant(directory, running, _serving(settings), start)
    return run_node(settings, attendant.announce, attendant.attend)


def _remove_if_beyond_repair(data: Path) -> None:
    try:
        check_formats(data)  # first: a newer format would look like damage
        if (found := examine(data)).damage and found.peers is None:
            log.warning("begins_empty", because=found.damage)  # there is no member to learn from
            shutil.rmtree(data)
    except OSError as error:
        raise unusable_directory(data, error) from error


def _settings(directory: LocalDirectory, given: Mapping[str, int], port: int) -> NodeSettings:
    """A size that is not given stays as it was: a smaller disk would lose entries."""
    disk_bytes = default_disk_bytes(shutil.disk_usage(directory.path).free)
    last = directory.last_serving()
    first = {"hot": MEMORY_BYTES, "warm": MEMORY_BYTES, "cold": disk_bytes}
    sizes = {**first, **(last[1].sizes if last else {}), **given}
    usual = NodeSettings()
    return NodeSettings(
        id=NODE_ID,
        cluster=NODE_ID,
        listen=f"{HOST}:{port}",
        raft=f"{HOST}:{port + 1}",
        data=directory.data,
        shares_files=True,
        waits_for_ledger=True,  # it stops with its program, and a void ledger would cost everything
        compact_entries=COMPACT_ENTRIES,
        credentials=directory.keys,
        stop_grace_s=STOP_GRACE_S,
        discovery_wait_s=0.0,  # no other member has its address
        hot=replace(usual.hot, capacity_bytes=sizes["hot"]),
        warm=replace(usual.warm, capacity_bytes=sizes["warm"]),
        cold=replace(usual.cold, capacity_bytes=sizes["cold"], deadline_s=DISK_DEADLINE_S),
        recovery=RECOVERY,
        detector=DetectorSettings(rejoin_max_s=0.0),  # its return costs no other member anything
    )


def _serving(settings: NodeSettings) -> Serving:
    tiers = {"hot": settings.hot, "warm": settings.warm, "cold": settings.cold}
    return Serving(
        address=settings.listen,
        pid=os.getpid(),
        version=__version__,
        protocol=PROTOCOL,
        host=socket.gethostname(),
        network=this_network(),
        sizes={name: tier.capacity_bytes for name, tier in tiers.items()},
    )


class _Start:
    """The lock of ``starting``, for which the clients wait."""

    def __init__(self) -> None:
        self._descriptors = [os.dup(2)]

    def end(self, failure: str = "") -> None:
        """Only the first call counts, from whatever thread."""
        with suppress(IndexError):
            descriptor = self._descriptors.pop()
            with suppress(OSError):  # the disk is full
                text = failure.encode(errors="replace")
                os.ftruncate(descriptor, os.pwrite(descriptor, text, 0))
            file_locks.release(descriptor)
            os.close(descriptor)


class _Attendant:
    """The thread that tells the clients of the node, and stops it when they are gone."""

    def __init__(
        self, directory: LocalDirectory, running: LockFile, serving: Serving, start: _Start
    ) -> None:
        self._directory, self._serving, self._start = directory, serving, start
        self._users = LockFile(directory.users)
        itself = LockFile(directory.path, os.O_RDONLY)
        itself.path = directory.name
        self._needed = [itself, running, self._users, LockFile(directory.keys, os.O_RDONLY)]
        self._is_ready = threading.Event()
        self._signal = ""
        self._used_at, self._joined_ns = 0.0, 0

    def announce(self, is_voter: bool) -> None:
        self._is_ready.set()

    def attend(self, node: Node) -> None:
        """A second signal does not end this node at once: it may come from a machine that shuts
        down just after the last client has gone, and would cost the whole cache."""

        def note(number: int, frame: object) -> None:
            self._signal = signal.Signals(number).name

        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, note)
        threading.Thread(target=self._run, args=(node,), name="local", daemon=True).start()

    def _run(self, node: Node) -> None:
        # No stop begins before the node is ready: its store is open then, and no longer marked as
        # cleanly closed, but the entries are not adopted yet. They would all be lost.
        until = awake_time() + START_S
        while not self._is_ready.wait(POLL_S):
            self._look_around()
            if awake_time() > until:
                named = LocalDirectory(self._directory.parent)
                self._start.end(f"it did not become ready; see {named.log}")
                os._exit(1)
        try:
            self._serve()
        except OSError as error:
            log.error("local_node_failed", error=str(error))
            self._start.end(str(error))
        node.stop()
        while True:
            self._look_around()
            time.sleep(POLL_S)

    def _serve(self) -> None:
        """Each node has a new file, so that the lock on the old one tells a client of its end."""
        path = self._directory.serving
        serving = LockFile(path.with_suffix(".new"))
        try:
            file_locks.wait_for(serving.descriptor, file_locks.EXCLUSIVE)
            serving.write(json.dumps(asdict(self._serving)))
            sync_file(serving.descriptor)  # the next node takes its sizes from it
            serving.path = serving.path.replace(path)
            sync_directory(self._directory.path)
            self._start.end()
            while not self._signal and serving.is_in_place and not self._retire_if_unused(serving):
                time.sleep(POLL_S)
                self._look_around()
        finally:
            serving.close()
        log.info("local_node_stops", because=self._signal or "it has no clients")

    def _retire_if_unused(self, serving: LockFile) -> bool:
        """A client that came and went between two looks has left the time of its write."""
        with self._directory.unused(self._users) as is_unused:
            now, joined_ns = monotonic(), self._users.stat().st_mtime_ns
            if is_unused is False or joined_ns != self._joined_ns:
                self._used_at, self._joined_ns = now, joined_ns
            if not is_unused or now < self._used_at + self._linger_s():
                return False
            serving.release()
            return True

    def _linger_s(self) -> float:
        try:
            return float(self._users.read())
        except ValueError:
            return 0.0

    def _look_around(self) -> None:
        if not all(file.is_in_place for file in self._needed):
            os._exit(1)
        with suppress(OSError):
            self._trim_log()

    def _trim_log(self) -> None:
        """It is cut in place, because the cold process has it open, too."""
        if os.fstat(2).st_size > MAX_LOG_BYTES:
            path = self._directory.log
            try:
                with path.open("rb") as full:
                    full.seek(-MAX_LOG_BYTES, os.SEEK_END)
                    path.with_suffix(".1").write_bytes(full.read(MAX_LOG_BYTES))
            finally:
                os.ftruncate(2, 0)
