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
from structlog.typing import Processor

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
        self._waiting: deque[str] = deque()
        self._dropped = 0
        self._is_writing = self._is_late = False
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def write(self, text: str) -> int:
        with self._changed:
            if len(self._waiting) < MAX_WAITING:
                self._waiting.append(text)
            else:
                self._dropped += text.count("\n")
        return len(text)

    def flush(self) -> None:
        with self._changed:
            self._changed.notify_all()
            if not self._is_late:
                self._is_late = not self._changed.wait_for(self._is_written, TIMEOUT_S)

    def _is_written(self) -> bool:
        return not self._waiting and not self._is_writing

    def _run(self) -> None:
        while True:
            text = self._next_text()
            with suppress(OSError, ValueError):  # ValueError: the stream is closed
                self._stream.write(text)
                self._stream.flush()

    def _next_text(self) -> str:
        with self._changed:
            self._is_writing = False
            self._is_late &= bool(self._waiting)
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._waiting)
            text = "".join(self._waiting)
            dropped = self._dropped
            self._waiting.clear()
            self._is_writing = True
            self._dropped = 0
        return text + (f'{{"event": "log_lines_dropped", "count": {dropped}}}\n' if dropped else "")


def log_to_stderr(node: str = "") -> None:
    """Log to stderr, because stdout is for `ready`. Each line names the ``node``, if any."""
    own: TextIO = sys.stderr
    with suppress(OSError):  # if it is no file
        # A write that hangs would hold the lock of sys.stderr, for which the exit waits.
        own = os.fdopen(own.fileno(), "w", errors="backslashreplace", closefd=False)
    is_terminal = sys.stderr.isatty()
    stream = cast(TextIO, NonBlockingStream(own))
    renderer = (
        structlog.dev.ConsoleRenderer() if is_terminal else structlog.processors.JSONRenderer()
    )
    processors: list[Processor] = [
        *([lambda _logger, _level, line: {"shard": node, **line}] if node else []),
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso"),
        structlog.processors.format_exc_info,
    ]
    # It writes a line and its end at once, so no line of `logging` can get in between.
    factory = structlog.WriteLoggerFactory(stream)
    structlog.configure(processors=[*processors, renderer], logger_factory=factory)
    handler = logging.StreamHandler(stream)
    named = [structlog.stdlib.add_logger_name, *processors]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(renderer, foreign_pre_chain=named))
    logging.basicConfig(handlers=[handler], level=logging.WARNING)
    logging.captureWarnings(capture=True)
    threading.excepthook = sys.unraisablehook = _log_uncaught


def _log_uncaught(raised: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
    """Log an uncaught exception as a structured line, instead of Python's plain traceback."""
    if raised.exc_type is not SystemExit:
        thread = threading.current_thread().name
        structlog.get_logger().error("uncaught_exception", thread=thread, exc_info=raised.exc_value)
