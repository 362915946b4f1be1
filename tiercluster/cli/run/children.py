"""Starts the node processes of `start --shards`, and turns their output into events.

Each child stops when its stdin, a pipe from the parent, is closed. So no child outlives the parent,
even if the parent is killed.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tiercluster.node.workers.inbox import Inbox

# Reporting threads wait once this many events are unread. The inbox holds twice as many, so that
# the parent can always add events of its own.
MAX_EVENTS = 1000
POLL_INTERVAL_S = 0.05


@dataclass(frozen=True, slots=True)
class Ready:
    """The node has printed "ready", so it is serving. ``text`` is the rest of that line."""

    node: str
    text: str = ""


@dataclass(frozen=True, slots=True)
class Said:
    """The node has printed a line other than "ready", here split after its first word."""

    node: str
    word: str
    text: str


@dataclass(frozen=True, slots=True)
class Ended:
    """The node's process has ended; a negative code is the signal that killed it."""

    node: str
    code: int


@dataclass(frozen=True, slots=True)
class StopRequested:
    """A signal asked us to stop."""


@dataclass(slots=True)
class Children:
    """The node processes that this process has started.

    Attributes:
        events: The children's output and exits, and any other event that the parent waits for.
        running: The processes by node ID.
    """

    events: Inbox[object] = field(default_factory=lambda: Inbox(2 * MAX_EVENTS))
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def spawn(self, node: str, command: Sequence[str], **options: Any) -> int:
        """Start a node's process, with further options for `Popen`, and return its process ID.

        Raises:
            OSError: The process cannot be started.
        """
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options
        )
        self.running[node] = process
        threading.Thread(target=self._read_output, args=(node, process), daemon=True).start()
        return process.pid

    def report(self, event: object) -> None:
        """Queue an event for the main thread, and wait first if too many events are unread."""
        while len(self.events) >= MAX_EVENTS:
            time.sleep(POLL_INTERVAL_S)
        self.events.tell(event)

    def _read_output(self, node: str, process: subprocess.Popen[bytes]) -> None:
        """Report each line that a child prints as an event, and finally report the child's exit."""
        assert process.stdout is not None
        with process.stdout as lines:
            for line in lines:
                first_word, _, rest = line.decode(errors="replace").strip().partition(" ")
                if first_word == "ready":
                    self.report(Ready(node, rest))
                else:
                    self.report(Said(node, first_word, rest))

        self.report(Ended(node, process.wait()))


def describe_exit(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
