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

from .directory import IDENTITY_FILE

REPORT_S = 0.25  # between two reports


class Activity(NamedTuple):
    """What the cold process is doing at one moment.

    Attributes:
        commands: The number of commands that are not answered yet.
        commands_at_network: How many of those wait for the other end of a channel, and not for the
            disk.
        operations: Identifies each read, write or flush of bulk data that is at the disk.
    """

    commands: int
    commands_at_network: int
    operations: frozenset[object]

    @property
    def is_idle(self) -> bool:
        return self.commands == 0 and not self.operations

    @property
    def is_waiting_for_disk(self) -> bool:
        """Whether any work needs the disk. A command waits either for that or for the network."""
        return bool(self.operations) or self.commands > self.commands_at_network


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
        self._get_activity = work
        self._stall_s = stall_s
        self._send = send
        self._command_arrived = threading.Event()
        self._age_s_by_operation: dict[object, float] = {}
        self.reports = 0
        threading.Thread(target=self._run, name="activity", daemon=True).start()

    def wake(self) -> None:
        """Begin to report, because a command has come."""
        if not self._command_arrived.is_set():
            self._command_arrived.set()

    def _run(self) -> None:
        while self._command_arrived.wait():
            while self._report():
                pass

    def _report(self) -> bool:
        """Watch the disk for one interval, and send a report; return False if there was no work."""
        self._command_arrived.clear()
        started_at = monotonic()
        traffic_before = disk_traffic(self._directory)
        time.sleep(REPORT_S)

        activity = self._get_activity()  # the unanswered commands, and the running disk operations

        # Add one interval to the age of each running operation, and forget the others. The clock is
        # not used, or a pause of the whole process would make an operation look slow.
        self._age_s_by_operation = {
            operation: self._age_s_by_operation.get(operation, 0.0) + REPORT_S
            for operation in activity.operations
        }

        # A busy node sends many short commands, so this process may look idle at any single moment.
        # Commands that came and went during the interval therefore count as work too.
        if activity.is_idle and not self._command_arrived.is_set():
            return False

        self._read_from_disk()  # If the disk hangs, this blocks, and the reports stop.
        traffic = disk_traffic(self._directory).since(traffic_before)

        self.reports += 1
        report = ColdActivity(
            took_s=monotonic() - started_at,
            reads=traffic.reads,
            moved_bytes=traffic.moved_bytes,
            is_awaited=activity.is_waiting_for_disk,
            longest_s=max(self._age_s_by_operation.values(), default=0.0),
        )
        self._send(report)
        return True

    def _wait_for_simulated_delay(self) -> None:
        """Wait for any delay that a test has injected, in steps, as it may change meanwhile."""
        started_at = monotonic()
        while True:
            remaining_s = started_at + self._stall_s() - monotonic()
            if remaining_s <= 0:
                return
            time.sleep(min(remaining_s, REPORT_S))

    def _read_from_disk(self) -> None:
        """Read a small file past the page cache, which blocks for as long as the disk hangs.

        An error is ignored here: it shows that the disk responds, and the real commands report it.
        """
        self._wait_for_simulated_delay()

        path = os.path.join(self._directory, IDENTITY_FILE)
        with suppress(OSError), open(path, "rb", buffering=0) as identity:
            drop_cached(identity.fileno())
            identity.read()
