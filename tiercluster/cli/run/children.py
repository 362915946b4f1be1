"""The processes that `dev` and `start --shards` start, and what they report.

Each reads a pipe from us, and stops when that ends: none outlives us, even if we are killed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tiercluster.node.workers.inbox import Inbox

MAX_EVENTS = 1000  # unread; threads then wait, and the reader has as much room again for its own
AGAIN_S = 0.05


@dataclass(frozen=True, slots=True)
class Ready:
    """The node serves. ``text``: the rest of that line."""

    node: str
    text: str = ""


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
                self.report(Ready(node, text) if word == "ready" else Said(node, word, text))
        self.report(Ended(node, process.wait()))


class Lifeline:
    """A named pipe from us, as the input of a node that somebody else starts. Like our children,
    that node stops when the pipe ends. OSError if it cannot be made."""

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="tiercluster-")) / "dev"
        os.mkfifo(self.path)
        reader = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK)  # or the next line would wait
        self._writer = os.open(self.path, os.O_WRONLY)
        os.close(reader)

    @property
    def is_held(self) -> bool:
        """Whether a process has it as its input."""
        try:
            os.close(os.open(self.path, os.O_WRONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    def cut(self) -> None:
        os.close(self._writer)

    def remove(self, is_over: Callable[[], bool]) -> None:
        """After `cut`: first wait until its process has ended, or the wait ``is_over``."""
        while self.is_held and not is_over():
            time.sleep(AGAIN_S)
        shutil.rmtree(self.path.parent, ignore_errors=True)


def how_it_ended(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
