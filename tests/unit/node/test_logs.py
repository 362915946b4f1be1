"""A log whose disk hangs costs lines, and holds up nobody."""

from __future__ import annotations

import io
import json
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
    monkeypatch.setattr(logs, "TIMEOUT_S", FOREVER_S)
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_every_line_is_json_whoever_logs_it() -> None:
    program = """
import logging, structlog, threading, warnings
from tiercluster.node.workers.logs import log_to_stderr
log_to_stderr("n1.2")
structlog.get_logger().info("own")
logging.getLogger("library").error("two %s", "\\nlines")
warnings.warn("old")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start(); thread.join()
type("Dropped", (), {"__del__": lambda _: [][0]})()
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    own, library, warned, thread, dropped = lines = [*map(json.loads, ran.stderr.splitlines())]
    assert all(line["shard"] == "n1.2" and line["timestamp"] for line in lines)
    assert (own["event"], library["event"], library["level"]) == ("own", "two \nlines", "error")
    assert (library["logger"], warned["logger"]) == ("library", "py.warnings")
    assert "ZeroDivisionError" in thread["exception"]
    assert "IndexError" in dropped["exception"]


@pytest.mark.slow
def test_the_traceback_of_the_cold_process_is_a_line_of_json() -> None:
    program = (
        "from tiercluster.node.cold.__main__ import log_crash\n"
        "try: 1 / 0\nexcept Exception: log_crash()"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert "ZeroDivisionError" in json.loads(ran.stderr)["exception"]
