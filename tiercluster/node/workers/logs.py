"""A node's log on stderr: a line for each decision, coloured on a terminal, JSON elsewhere."""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import TextIO, cast

import structlog
from structlog.typing import EventDict, Processor

TIMEOUT_S = 0.1  # for a line to be written; after that nobody waits until the stream has caught up
MAX_WAITING = 10_000  # pieces of text; more are dropped, and the log says how many


class NonBlockingStream:
    """A text stream that drops lines rather than block on a hung disk or an unread pipe.

    A background thread writes the lines. While that thread keeps up, `flush` waits for it, so that
    a process that is killed has logged what it did.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._changed = threading.Condition()
        self._pending: deque[str] = deque()
        self._dropped_lines = 0
        self._is_writing = self._is_lagging = False
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def write(self, text: str) -> int:
        """Queue text for the background thread, or drop it if the queue is full."""
        with self._changed:
            if len(self._pending) < MAX_WAITING:
                self._pending.append(text)
            else:
                self._dropped_lines += text.count("\n")
        return len(text)

    def flush(self) -> None:
        """Wait briefly for the queued text to be written, unless the stream is already lagging."""
        with self._changed:
            self._changed.notify_all()
            if not self._is_lagging:
                is_written = self._changed.wait_for(self._is_all_written, TIMEOUT_S)
                self._is_lagging = not is_written

    def _is_all_written(self) -> bool:
        return not self._pending and not self._is_writing

    def _run(self) -> None:
        while True:
            text = self._take_pending_text()
            with suppress(OSError, ValueError):  # ValueError: the stream is closed
                self._stream.write(text)
                self._stream.flush()

    def _take_pending_text(self) -> str:
        """Wait until log lines are queued, and return them all. The writing thread calls this.

        If lines were dropped because the queue was full, a last line says how many.
        """
        with self._changed:
            # The previous write has finished. Wake any thread that is waiting for that.
            self._is_writing = False
            if not self._pending:
                self._is_lagging = False  # The writer has caught up.
            self._changed.notify_all()

            self._changed.wait_for(lambda: self._pending)
            text = "".join(self._pending)
            dropped_lines = self._dropped_lines
            self._pending.clear()
            self._dropped_lines = 0
            self._is_writing = True

        if dropped_lines:
            text += f'{{"event": "log_lines_dropped", "count": {dropped_lines}}}\n'
        return text


def log_to_stderr(node: str = "") -> None:
    """Send all logs, warnings and uncaught exceptions to stderr, as structured lines.

    Stdout is reserved for the ``ready`` line. If ``node`` is given, every line names it.
    """
    # Use a separate file object. A write that hangs would otherwise hold the lock of sys.stderr,
    # which Python needs in order to exit.
    stderr: TextIO = sys.stderr
    with suppress(OSError):  # sys.stderr may not be a real file.
        stderr = os.fdopen(stderr.fileno(), "w", errors="backslashreplace", closefd=False)
    stream = cast(TextIO, NonBlockingStream(stderr))

    def add_node(_logger: object, _level: str, line: EventDict) -> EventDict:
        return {"shard": node, **line}

    processors: list[Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso"),
        structlog.processors.format_exc_info,
    ]
    if node:
        processors.insert(0, add_node)

    renderer: Processor
    if sys.stderr.isatty():
        renderer = structlog.dev.ConsoleRenderer()
    else:
        renderer = structlog.processors.JSONRenderer()

    # This logger writes a line together with its newline, so lines cannot be interleaved.
    factory = structlog.WriteLoggerFactory(stream)
    structlog.configure(processors=[*processors, renderer], logger_factory=factory)

    # Give the standard library's logging the same format.
    stdlib_processors = [structlog.stdlib.add_logger_name, *processors]
    formatter = structlog.stdlib.ProcessorFormatter(renderer, foreign_pre_chain=stdlib_processors)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    logging.basicConfig(handlers=[handler], level=logging.WARNING)

    logging.captureWarnings(capture=True)
    threading.excepthook = sys.unraisablehook = _log_uncaught


def _log_uncaught(raised: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
    """Log an uncaught exception as a structured line, instead of Python's plain traceback."""
    if raised.exc_type is not SystemExit:
        thread = threading.current_thread().name
        structlog.get_logger().error(
            "uncaught_exception",
            thread=thread,
            exc_info=raised.exc_value,
            remedy="please report this as a bug",
        )
