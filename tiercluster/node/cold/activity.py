"""Tells the node that its disk is alive, and how much it does, while work is under way.

A late operation does not show whether the disk hangs or has a long queue. So a thread of its own
reads a small file past the page cache. A disk that answers that read is working.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.node.common.cold_messages import ColdActivity
from tiercluster.platforms.disks import disk_traffic
from tiercluster.platforms.files import drop_cached

from .directory import NAME

REPORT_S = 0.25  # between two reports


class Activity(NamedTuple):
    """What the cold process is doing at one moment.

    Attributes:
        commands: The number of commands that are not answered yet.
        at_network: How many of those wait for the other end of a channel, and not for the disk.
        operations: Identifies each read, write or flush of bulk data that is at the disk.
    """

    commands: int
    at_network: int
    operations: frozenset[object]


class ActivityReporter:
    """Sends a `ColdActivity` every REPORT_S while there is work, unless the disk hangs.

    Args:
        work: Returns the present work. Like ``send``, it is called from the reporter's thread.
        stall_s: Returns the delay that an injected fault adds to each read.

    Attributes:
        reports: Counts the reports, each of which is a sign of life.
    """

    def __init__(
        self,
        directory: str,
        work: Callable[[], Activity],
        stall_s: Callable[[], float],
        send: Callable[[ColdActivity], None],
    ) -> None:
        self._directory = directory
        self._work = work
        self._stall_s = stall_s
        self._send = send
        self._has_begun = threading.Event()
        self._ages_s: dict[object, float] = {}  # by operation
        self.reports = 0
        threading.Thread(target=self._run, name="activity", daemon=True).start()

    def wake(self) -> None:
        """Begin to report, because a command has come."""
        if not self._has_begun.is_set():
            self._has_begun.set()

    def _run(self) -> None:
        while self._has_begun.wait():
            while self._report():
                pass

    def _report(self) -> bool:
        """Watch the disk for one interval, and return whether it has had work."""
        self._has_begun.clear()
        began = monotonic()
        before = disk_traffic(self._directory)
        time.sleep(REPORT_S)
        work = self._work()
        # Intervals are counted, not the time, so a pause of the process makes no operation old.
        self._ages_s = {key: self._ages_s.get(key, 0.0) + REPORT_S for key in work.operations}
        # A busy shard always awaits some answer, although this process is idle at most moments.
        if not (work.commands or work.operations or self._has_begun.is_set()):
            return False
        self._read_from_disk()
        traffic = disk_traffic(self._directory).since(before)
        self.reports += 1
        report = ColdActivity(
            took_s=monotonic() - began,
            reads=traffic.reads,
            moved_bytes=traffic.moved_bytes,
            is_awaited=bool(work.operations) or work.commands > work.at_network,
            longest_s=max(self._ages_s.values(), default=0.0),
        )
        self._send(report)
        return True

    def _read_from_disk(self) -> None:
        """Wait for the disk to answer. An error is an answer too, which the commands report."""
        began = monotonic()
        while (left_s := began + self._stall_s() - monotonic()) > 0:
            time.sleep(min(left_s, REPORT_S))
        with suppress(OSError), open(os.path.join(self._directory, NAME), "rb", 0) as identity:
            drop_cached(identity.fileno())
            identity.read()
