"""A log whose disk hangs costs lines, and holds up nobody."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import threading

import pytest

from tiercluster.node.workers import logs

FOREVER_S = 60.0


class Disk(io.StringIO):
    def __init__(self) -> None:
        super().__init__()
        self.works, self.is_asked = threading.Event(), threading.Event()
        self.flushes = threading.Semaphore(0)

    def write(self, text: str) -> int:
        self.is_asked.set()
        assert self.works.wait(FOREVER_S)
        return super().write(text)

    def flush(self) -> None:
        self.flushes.release()


def test_flush_returns_once_the_line_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "PATIENCE_S", FOREVER_S)
    disk = Disk()
    disk.works.set()
    print("one", file=logs.NonBlockingStream(disk), flush=True)
    assert disk.getvalue() == "one\n"


def test_lines_wait_for_a_disk_that_hangs_and_too_many_are_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logs, "MAX_WAITING", 2)
    disk = Disk()
    stream = logs.NonBlockingStream(disk)
    for line in ("a\n", "b\n", "c\n", "d\n", "e\n"):
        stream.write(line)
        stream.flush()
        assert disk.is_asked.wait(FOREVER_S)
    disk.works.set()
    assert all(disk.flushes.acquire(timeout=FOREVER_S) for _ in range(2))
    assert disk.getvalue() == 'a\nb\nc\n{"event": "log_lines_dropped", "count": 2}\n'


def test_a_process_ends_although_nobody_reads_its_log() -> None:
    program = (
        "import logging; from tiercluster.node.workers.logs import log_to_stderr; "
        "log_to_stderr(); logging.error('x' * 2**21)"
    )
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(
        [sys.executable, "-c", program], stderr=subprocess.PIPE, env=buffered
    ) as process:
        assert process.wait(FOREVER_S) == 0
