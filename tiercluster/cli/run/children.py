"""The processes that `dev` and `start --shards` start, and what they report.

Each reads a pipe from us, and stops when that ends: none outlives us, even if we are killed.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tiercluster.node.inbox import Inbox

MAX_EVENTS = 1000  # unread; threads then wait, and the reader has as much room again for its own
AGAIN_S = 0.05


@dataclass(frozen=True, slots=True)
class Ready:
    """The node serves."""

    node: str


@dataclass(frozen=True, slots=True)
class Said:
    """Any other line of the node's output: its first word, and the rest."""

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
    """``events`` has what they report, and whatever else their parent waits for."""

    events: Inbox[object] = field(default_factory=lambda: Inbox(2 * MAX_EVENTS))
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def spawn(self, node: str, command: Sequence[str], **options: Any) -> int:
        """Start a process and return its id; OSError if that fails. ``options``: of `Popen`."""
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options
        )
        self.running[node] = process
        threading.Thread(target=self._read_output, args=(node, process), daemon=True).start()
        return process.pid

    def report(self, event: object) -> None:
        """Tell the parent from another thread. Waits while that is behind."""
        while len(self.events) >= MAX_EVENTS:
            time.sleep(AGAIN_S)
        self.events.tell(event)

    def _read_output(self, node: str, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        with process.stdout as lines:
            for line in lines:
                word, _, text = line.decode(errors="replace").strip().partition(" ")
                self.report(Ready(node) if word == "ready" else Said(node, word, text))
        self.report(Ended(node, process.wait()))


def how_it_ended(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"
